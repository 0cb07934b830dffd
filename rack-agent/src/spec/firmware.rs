//! Firmware in a spec's `extra_args`: `-bios FILE`, and flash by `-drive if=pflash,file=FILE`. The
//! agent opens it for QEMU; a path could lead to another file by then.

use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::VmSpec;
use super::arguments::{is_flag, option_name};

/// A file of firmware.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Firmware<'a> {
    /// Which of the further arguments names it.
    pub(super) argument: usize,
    /// What that has around the name.
    around: [&'a str; 2],
    /// Its path, absolute.
    pub(crate) path: PathBuf,
    /// The guest may write to it.
    pub(crate) is_flash: bool,
}

impl Firmware<'_> {
    /// The argument with another name, which has no comma.
    pub(super) fn renamed(&self, name: &Path) -> OsString {
        let [before, behind] = self.around;
        [before.as_ref(), name.as_os_str(), behind.as_ref()].into_iter().collect()
    }
}

impl VmSpec {
    /// Firmware that further arguments name by an absolute path. Other names are looked up in the
    /// folders of firmware.
    pub(crate) fn firmware(&self) -> Vec<Firmware<'_>> {
        let mut found = Vec::new();
        let mut words = self.extra_args().iter().enumerate();
        while let Some((_, word)) = words.next() {
            let Some(name) = option_name(word).filter(|name| !is_flag(name)) else { continue };
            let Some((argument, text)) = words.next() else { break };
            let (is_flash, at) = match name {
                "bios" => (false, Some(0..text.len())),
                "drive" => (true, flash(text)),
                _ => continue,
            };
            let Some(at) = at.filter(|at| text[at.clone()].starts_with('/')) else { continue };
            let around = [&text[..at.start], &text[at.end..]];
            let path = if is_flash { text[at].replace(",,", ",") } else { text[at].to_owned() };
            found.push(Firmware { argument, around, path: path.into(), is_flash });
        }
        found
    }
}

/// Where the argument of `-drive` has its file, if that is flash.
fn flash(text: &str) -> Option<Range<usize>> {
    let parts = parts(text);
    parts.iter().find(|part| &text[(*part).clone()] == "if=pflash")?;
    let key = "file=";
    let mut files = parts.into_iter().filter(|part| text[part.clone()].starts_with(key));
    let file = files.next()?;
    // QEMU takes the last of several: that is nothing to guess at.
    files.next().is_none().then_some(file.start + key.len()..file.end)
}

/// The parts of an argument, between single commas.
fn parts(text: &str) -> Vec<Range<usize>> {
    let mut parts = Vec::new();
    let mut begin = 0;
    let mut at = 0;
    while let Some(comma) = text[at..].find(',') {
        at += comma + 1;
        if text[at..].starts_with(',') {
            at += 1;
        } else {
            parts.push(begin..at - 1);
            begin = at;
        }
    }
    parts.push(begin..text.len());
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firmware_is_found_among_further_arguments_and_gets_another_name() {
        let text = "name = 'a'\nmemory = '64MiB'\nextra_args = ['-no-reboot', '--bios', '/fw/a,b.bin', \
            '-drive', 'if=pflash,file=/fw/a,,b.fd,readonly=on', '-drive', 'file=/fw/c.fd,format=raw,if=pflash', \
            '-drive', 'file=/disk.img,if=virtio', '-drive', 'if=pflash,file=/a,file=/b', '-bios', 'bios.bin', \
            '-device', 'if=pflash,file=/x']";
        let spec = VmSpec::parse(text).unwrap();
        let renamed = |one: &Firmware<'_>| one.renamed("/new".as_ref()).into_string().unwrap();
        let found: Vec<_> = spec
            .firmware()
            .iter()
            .map(|one| (one.argument, one.path.display().to_string(), one.is_flash, renamed(one)))
            .collect();
        let expected = [
            (2, "/fw/a,b.bin", false, "/new"),
            (4, "/fw/a,b.fd", true, "if=pflash,file=/new,readonly=on"),
            (6, "/fw/c.fd", true, "file=/new,format=raw,if=pflash"),
        ];
        let expected =
            expected.map(|(n, path, flash, new)| (n, path.to_owned(), flash, new.to_owned()));
        assert_eq!(found, expected);
    }
}
