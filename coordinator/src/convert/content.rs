//! Conversion and validation of agents' memory statistics (sketches).

use rackferry_dedup_index::disks::{HOST_IMAGES_MAX, HOST_SAMPLES_MAX};
use rackferry_dedup_index::{DirtyWindow, EncodedSketch, Sketch, VmContent};
use rackferry_fleet::VmName;
use rackferry_model::sample::WINDOWS_MAX;
use rackferry_proto::{
    convert::{Invalid, name},
    v1,
};

use crate::clock;

/// What a VM's memory holds.
pub fn vm_content(message: v1::VmContent) -> Result<(VmName, VmContent), Invalid> {
    if message.dirty_windows.len() > WINDOWS_MAX {
        return Err(Invalid("dirty_windows"));
    }
    let windows = message
        .dirty_windows
        .into_iter()
        .map(|window| DirtyWindow { milliseconds: window.milliseconds, pages: window.pages });
    let content = VmContent {
        // The agent's clock may be any; earlier agents say no more.
        taken_unix_ms: match message.age_ms {
            Some(age) => clock::unix_ms().saturating_sub(age),
            None => message.taken_unix_ms,
        },
        pages: message.pages,
        zero_pages: message.zero_pages,
        distinct_pages: message.distinct_pages,
        sketch: sketch(message.sketch)?,
        dirty_windows: windows.collect(),
    };
    let parts = content.zero_pages.checked_add(content.distinct_pages);
    if parts.is_none_or(|parts| parts > content.pages) {
        return Err(Invalid("pages"));
    }
    Ok((name(message.vm, "vm")?.as_str().into(), content))
}

/// The sketches of a host's images.
pub fn images(message: v1::ImageSketches) -> Result<Vec<Sketch>, Invalid> {
    let samples: usize = message.sketches.iter().map(|one| one.size_classes.len()).sum();
    if samples > HOST_SAMPLES_MAX || message.sketches.len() > HOST_IMAGES_MAX {
        return Err(Invalid("images"));
    }
    message.sketches.into_iter().map(Some).map(sketch).collect()
}

fn sketch(message: Option<v1::ContentSketch>) -> Result<Sketch, Invalid> {
    let v1::ContentSketch { epoch, threshold_bits, tokens, size_classes: sizes } =
        message.ok_or(Invalid("sketch"))?;
    let encoded = EncodedSketch { epoch, threshold_bits, tokens, sizes };
    Sketch::decode(encoded).map_err(|error| {
        tracing::warn!(%error, "a malformed sketch");
        Invalid("sketch")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message() -> v1::VmContent {
        let sketch = v1::ContentSketch {
            threshold_bits: 10,
            tokens: vec![5, 1],
            size_classes: vec![0, 255],
            ..Default::default()
        };
        v1::VmContent {
            vm: "web".to_owned(),
            pages: 10,
            zero_pages: 4,
            distinct_pages: 5,
            sketch: Some(sketch),
            ..Default::default()
        }
    }

    #[test]
    fn contents_are_taken_as_told() {
        let (vm, content) = vm_content(message()).unwrap();
        assert_eq!((vm.as_str(), content.duplicate_pages(), content.sketch.len()), ("web", 1, 2));
    }

    #[test]
    fn contents_are_as_old_as_their_agent_says_whatever_its_clock_shows() {
        let taken = |taken_unix_ms, age_ms| {
            let message = v1::VmContent { taken_unix_ms, age_ms, ..message() };
            vm_content(message).unwrap().1.taken_unix_ms
        };
        let before = clock::unix_ms();
        let then = taken(7, Some(60_000)) + 60_000;
        assert!((before..=clock::unix_ms()).contains(&then), "{then} is not after {before}");
        assert_eq!(taken(7, None), 7, "an earlier agent says no more");
    }

    #[test]
    fn malformed_contents_are_refused() {
        let refused = |change: fn(&mut v1::VmContent)| {
            let mut bad = message();
            change(&mut bad);
            vm_content(bad).unwrap_err()
        };
        assert_eq!(refused(|bad| bad.sketch = None), Invalid("sketch"));
        assert_eq!(refused(|bad| bad.vm.clear()), Invalid("vm"));
        assert_eq!(refused(|bad| bad.distinct_pages = 7), Invalid("pages"));
        assert_eq!(refused(|bad| bad.zero_pages = u64::MAX), Invalid("pages"));
        let windows = |bad: &mut v1::VmContent| {
            bad.dirty_windows = vec![v1::DirtyWindow::default(); WINDOWS_MAX + 1];
        };
        assert_eq!(refused(windows), Invalid("dirty_windows"));
        let cut = |bad: &mut v1::VmContent| bad.sketch.as_mut().unwrap().tokens.truncate(1);
        assert_eq!(refused(cut), Invalid("sketch"));
    }
}
