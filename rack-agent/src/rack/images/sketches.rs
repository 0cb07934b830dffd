//! The sketches of images, for forecasts (decision 88). Each is stored beside its digest file.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use std::{fs, io};

use prost::Message;
use rackferry_dedup_index::{EncodedSketch, Sketch, VmContent, disks};
use rackferry_proto::v1;
use tokio::time::{Instant, sleep};

use super::Images;
use super::scan::IMAGE_BYTES_MIN;
use crate::rack::Memories;
use crate::rack::contents::{Contents, message};
use crate::vm::VmManager;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The links in a disk's path are followed again after this time.
const RESOLVE_EVERY: Duration = Duration::from_secs(300);

/// Where the paths of disks led, and when.
type Resolved = HashMap<PathBuf, (Option<PathBuf>, Instant)>;

pub(super) fn path(digest_file: &Path) -> PathBuf {
    digest_file.with_extension("sketch")
}

/// Blocks.
pub(super) fn store(path: &Path, content: &VmContent) -> io::Result<()> {
    fs::write(path, message("", content, Duration::ZERO).encode_to_vec())
}

/// None if a crash has cut the file short: its image is then read again. Blocks.
pub(super) fn load(path: &Path) -> io::Result<Option<Arc<VmContent>>> {
    Ok(decode(&fs::read(path)?).map(Arc::new))
}

fn decode(bytes: &[u8]) -> Option<VmContent> {
    let v1::VmContent { pages, zero_pages, sketch, .. } = Message::decode(bytes).ok()?;
    let v1::ContentSketch { epoch, threshold_bits, tokens, size_classes: sizes } = sketch?;
    let sketch = Sketch::decode(EncodedSketch { epoch, threshold_bits, tokens, sizes }).ok()?;
    (zero_pages <= pages).then(|| VmContent { pages, zero_pages, sketch, ..VmContent::default() })
}

fn are_same(old: &[Arc<VmContent>], new: &[Arc<VmContent>]) -> bool {
    old.iter().map(Arc::as_ptr).eq(new.iter().map(Arc::as_ptr))
}

impl Images {
    /// Keeps the sketches in `contents` up to date, until the agent ends.
    pub async fn report(
        self: Arc<Self>,
        vms: VmManager,
        memories: Arc<Memories>,
        contents: Arc<Contents>,
    ) {
        let mut of_host = Vec::new();
        let mut of_vms: HashMap<String, Vec<_>> = HashMap::new();
        let mut resolved = Resolved::new();
        loop {
            resolved.retain(|_, (_, at)| at.elapsed() < RESOLVE_EVERY);
            // Before the sketches, so that no plan misses the last one.
            let is_quick = self.is_quick.load(Relaxed) && !memories.traffic.is_moving();
            let mut before = std::mem::take(&mut of_vms);
            let mut unread: HashMap<(PathBuf, u64), Vec<String>> = HashMap::new();
            for (vm, copied) in vms.copied_disks() {
                let mut images = Vec::new();
                let mut are_disks_read = true;
                for (path, takes) in &copied.disks {
                    let content = self.content(path, &mut resolved).await;
                    // A fresh overlay is too small for the scanner.
                    are_disks_read &=
                        *takes < IMAGE_BYTES_MIN || content.as_ref().is_some_and(|it| it.pages > 0);
                    images.extend(content);
                }
                for (path, takes) in copied.bases {
                    match self.content(&path, &mut resolved).await {
                        // Not sooner: the pages of a base would pass for those of an unread disk.
                        Some(base) if are_disks_read && base.pages > 0 => images.push(base),
                        // The VM's size includes it.
                        _ if copied.merged_bytes > 0 => {}
                        _ => unread.entry((path, takes)).or_default().push(vm.clone()),
                    }
                }
                if !are_same(&before.remove(&vm).unwrap_or_default(), &images) {
                    contents.put_disks(&vm, disks::united(images.iter().map(Arc::as_ref)));
                }
                of_vms.insert(vm, images);
            }
            let unread =
                unread.into_iter().map(|((_, bytes), vms)| v1::UnreadBase { bytes, vms }).collect();
            contents.put_unread_bases(unread);
            before.keys().for_each(|vm| contents.put_disks(vm, None));
            let images: Vec<_> =
                self.known.lock().values().filter_map(|known| known.content.clone()).collect();
            if !are_same(&of_host, &images) {
                let sketches = images.iter().map(|image| image.sketch.clone());
                contents.put_images(disks::reported(sketches.collect()));
                of_host = images;
            }
            contents.set_awaits_images(is_quick);
            sleep(LOOK_EVERY).await;
        }
    }

    async fn content(&self, disk: &Path, resolved: &mut Resolved) -> Option<Arc<VmContent>> {
        if let Some(known) = self.known.lock().get(disk) {
            return known.content.clone();
        }
        if !resolved.contains_key(disk) {
            // The scanner reports storage that fails.
            let real = self.storage.real(disk).await.ok().flatten();
            resolved.insert(disk.to_owned(), (real, Instant::now()));
        }
        self.known.lock().get(resolved[disk].0.as_ref()?)?.content.clone()
    }
}

#[cfg(test)]
mod tests {
    use rackferry_dedup_index::{DomainKey, PAGE_SIZE};
    use rackferry_migrator::rack::Rack;

    use super::*;
    use crate::rack::contents::{Collector, Hashed};

    #[test]
    fn a_released_sketch_counts_the_blocks_of_its_image() {
        use rackferry_tests::released::agents::{IMAGE_BLOCKS, stored};
        for path in stored("digests", ".sketch").unwrap() {
            let content = load(&path).unwrap().unwrap();
            assert_eq!(content.pages - content.zero_pages, IMAGE_BLOCKS as u64);
        }
    }

    /// The sketch of an image that takes ten blocks on its storage.
    fn read(bytes: &[u8]) -> VmContent {
        let rack = Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None);
        let image = tempfile::NamedTempFile::new().unwrap();
        fs::write(&image, bytes).unwrap();
        let mut collector = Collector::new(rack.sketch(10), 10).unwrap();
        let next = Hashed::default().read_image(image.path(), 0, &rack.hasher, &mut collector);
        collector.finish_image(next.unwrap().is_none())
    }

    #[test]
    fn a_sketch_is_loaded_unless_it_is_cut_short() {
        let content = read(&[1, 0, 2, 1].map(|byte| [byte; PAGE_SIZE]).concat());
        assert_eq!((content.pages, content.zero_pages, content.sketch.len()), (10, 7, 2));
        let file = tempfile::NamedTempFile::new().unwrap();
        store(file.path(), &content).unwrap();
        assert_eq!(load(file.path()).unwrap().as_deref(), Some(&content));
        file.as_file().set_len(9).unwrap();
        assert_eq!(load(file.path()).unwrap(), None);
    }

    #[test]
    fn an_encrypted_image_stays_unread() {
        assert_eq!(read(&b"LUKS\xba\xbe".repeat(PAGE_SIZE)).pages, 0);
    }
}
