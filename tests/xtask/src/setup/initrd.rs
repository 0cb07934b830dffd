//! Writes a cpio archive as the kernel reads it ("newc"): the same input gives the same bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::run::quiet;

const FOLDER: u32 = 0o040_755;
const PROGRAM: u32 = 0o100_755;
const LINK: u32 = 0o120_777;
const CHARACTER_DEVICE: u32 = 0o020_600;

/// An archive being written.
#[derive(Default)]
pub struct Archive {
    bytes: Vec<u8>,
    entries: u32,
}

impl Archive {
    /// Adds a folder.
    pub fn folder(&mut self, name: &str) {
        self.entry(name, FOLDER, (0, 0), &[]);
    }

    /// Adds an executable file.
    pub fn program(&mut self, name: &str, content: &[u8]) {
        self.entry(name, PROGRAM, (0, 0), content);
    }

    /// Adds files by their whole paths, and programs of this machine with their libraries.
    pub fn add_with_libraries(
        &mut self,
        mut files: BTreeMap<PathBuf, Vec<u8>>,
        programs: &[&Path],
    ) -> Result<()> {
        let linked = quiet(Command::new("ldd").args(programs))?;
        let libraries =
            linked.split_whitespace().filter(|word| word.starts_with('/') && !word.ends_with(':'));
        for path in libraries.map(Path::new).chain(programs.iter().copied()) {
            let content =
                fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
            files.insert(path.into(), content);
        }
        let folders: BTreeSet<&Path> =
            files.keys().flat_map(|path| path.ancestors().skip(1)).collect();
        let name = |path: &Path| format!(".{}", path.display());
        folders.into_iter().for_each(|folder| self.folder(&name(folder)));
        files.iter().for_each(|(path, content)| self.program(&name(path), content));
        Ok(())
    }

    /// Adds a symbolic link.
    pub fn link(&mut self, name: &str, to: &str) {
        self.entry(name, LINK, (0, 0), to.as_bytes());
    }

    /// Adds the console device: the kernel opens it for PID 1 before anything is mounted.
    pub fn console(&mut self, name: &str) {
        self.entry(name, CHARACTER_DEVICE, (5, 1), &[]);
    }

    /// The whole archive.
    pub fn finish(mut self) -> Vec<u8> {
        self.entry("TRAILER!!!", 0, (0, 0), &[]);
        self.bytes
    }

    fn entry(&mut self, name: &str, mode: u32, device: (u32, u32), content: &[u8]) {
        self.entries += 1;
        let length = |n: usize| u32::try_from(n).expect("files of an initrd are small");
        let fields = [
            self.entries,
            mode,
            0, // owner
            0, // group
            1, // links
            0, // time
            length(content.len()),
            0, // device of the file system
            0,
            device.0,
            device.1,
            length(name.len() + 1),
            0, // check sum, not used in this format
        ];
        self.bytes.extend(b"070701");
        for field in fields {
            self.bytes.extend(format!("{field:08x}").into_bytes());
        }
        self.bytes.extend(name.as_bytes());
        self.bytes.push(0);
        self.align();
        self.bytes.extend(content);
        self.align();
    }

    fn align(&mut self) {
        self.bytes.resize(self.bytes.len().next_multiple_of(4), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_has_aligned_entries_and_an_end() {
        let mut archive = Archive::default();
        archive.folder("a");
        archive.program("a/odd", b"12345");
        let bytes = archive.finish();
        let starts: Vec<usize> =
            (0..bytes.len() - 5).filter(|&at| &bytes[at..at + 6] == b"070701").collect();
        assert_eq!(starts.len(), 3);
        assert!(starts.iter().all(|start| start % 4 == 0));
        assert!(bytes.windows(10).any(|window| window == b"TRAILER!!!"));
    }
}
