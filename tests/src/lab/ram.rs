//! The memory of a QEMU's guest, reached from outside without code of the product.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use anyhow::{Context, Result};

/// One RAM block.
#[derive(Debug)]
pub struct Ram {
    file: File,
    start: u64,
    /// Its size.
    pub bytes: u64,
}

/// A mapping that QEMU has marked as guest memory.
#[derive(Debug, PartialEq, Eq)]
pub struct Mapping {
    start: u64,
    /// Its size.
    pub bytes: u64,
    /// As the kernel names them: `mg` for KSM, `hg` for transparent huge pages, `sh` for shared
    /// memory.
    pub flags: Vec<String>,
}

impl Ram {
    /// Finds the memory of a QEMU with one block of this size.
    pub fn of(pid: u32, bytes: u64) -> Result<Self> {
        let found = Self::all(pid, bytes)?.pop();
        found.with_context(|| format!("QEMU {pid} has no memory of {bytes} bytes"))
    }

    /// All blocks of this size. Reading a hole of shared memory allocates it.
    pub fn all(pid: u32, bytes: u64) -> Result<Vec<Self>> {
        let open = |Mapping { start, .. }| {
            let file = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))?;
            Ok(Self { file, start, bytes })
        };
        mappings(pid)?.into_iter().filter(|mapping| mapping.bytes == bytes).map(open).collect()
    }

    /// The largest block.
    pub fn largest(pid: u32) -> Result<Self> {
        let bytes = mappings(pid)?.iter().map(|mapping| mapping.bytes).max();
        Self::of(pid, bytes.context("no guest memory")?)
    }

    /// Reads from an offset in the block.
    pub fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, self.start + offset)
    }

    /// Writes at an offset in the block. QEMU does not note the write.
    pub fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_all_at(data, self.start + offset)
    }

    /// Calls `visit` with all of it, a MiB at a time.
    pub fn each_chunk(&self, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        const CHUNK: usize = 1 << 20;
        let mut chunk = vec![0; CHUNK];
        for at in (0..self.bytes).step_by(CHUNK) {
            let size = CHUNK.min((self.bytes - at) as usize);
            self.read(at, &mut chunk[..size])?;
            visit(&chunk[..size])?;
        }
        Ok(())
    }
}

/// The RAM blocks of a QEMU.
pub fn mappings(pid: u32) -> Result<Vec<Mapping>> {
    Ok(marked(&fs::read_to_string(format!("/proc/{pid}/smaps"))?))
}

/// QEMU's children do not inherit guest memory.
fn marked(smaps: &str) -> Vec<Mapping> {
    let range = |line: &str| {
        let (start, end) = line.split(' ').next()?.split_once('-')?;
        u64::from_str_radix(start, 16).ok().zip(u64::from_str_radix(end, 16).ok())
    };
    let flags = smaps.lines().filter_map(|line| line.strip_prefix("VmFlags:"));
    let all = smaps.lines().filter_map(range).zip(flags).map(|((start, end), flags)| {
        let flags = flags.split_whitespace().map(str::to_owned).collect();
        Mapping { start, bytes: end - start, flags }
    });
    all.filter(|mapping| mapping.flags.iter().any(|flag| flag == "dc")).collect()
}

/// Bytes that a host spends on a process: its anonymous memory, and what its memfds hold.
pub fn resident(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let anonymous = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kib: u64 = anonymous.context("no RssAnon")?.trim_end_matches("kB").trim().parse()?;
    let is_memfd = |fd: &fs::DirEntry| {
        fs::read_link(fd.path()).is_ok_and(|to| to.to_string_lossy().starts_with("/memfd:"))
    };
    let memfds = fs::read_dir(format!("/proc/{pid}/fd"))?.flatten().filter(is_memfd);
    let blocks: u64 = memfds.filter_map(|fd| Some(fs::metadata(fd.path()).ok()?.blocks())).sum();
    Ok((kib << 10) + blocks * 512)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_guest_memory_is_found() {
        let smaps = "1000-3000 rw-p 00000000 00:00 0\nSize: 8 kB\nVmFlags: rd wr\n\
                     4000-7000 rw-p 00000000 00:00 0\nSize: 12 kB\nVmFlags: dc mg\n";
        let flags = vec!["dc".to_owned(), "mg".to_owned()];
        assert_eq!(marked(smaps), [Mapping { start: 0x4000, bytes: 0x3000, flags }]);
    }
}
