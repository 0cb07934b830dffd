//! How QEMU maps main memory, if post-copy can work with that: every access to a missing page must
//! go through QEMU's page tables.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;

use super::maps::{self, Mapping};
use super::{BLOCK_BYTES_MIN, GuestMemory, HugePages, PAGE_BYTES};
use crate::process::Process;

#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct Mapped {
    /// Where each block lies in QEMU.
    pub addresses: Vec<Range<u64>>,
    /// Size of the host's pages.
    pub page_bytes: u64,
    pub is_shared: bool,
}

impl Mapped {
    /// For the blocks that lie in these pages of `memory`. Blocks.
    pub fn of(pid: u32, memory: &GuestMemory, blocks: &[Range<u64>]) -> io::Result<Self> {
        let refuse = |why: &str| Err(io::Error::other(why.to_owned()));
        let status = text(pid, "status")?;
        if largest(&status, "VmLck:").max(largest(&status, "VmPin:")) >= BLOCK_BYTES_MIN {
            return refuse("the VM's memory is locked, or pinned for a device");
        }
        let smaps = text(pid, "smaps")?;
        if largest(&smaps, "KernelPageSize:") > HugePages::TwoMiB.bytes() {
            return refuse("the VM uses huge pages of 1 GiB; give it pages of 2 MiB");
        }
        let all = maps::ram_blocks(&smaps);
        let has_changed = |pages: &Range<u64>| {
            let bytes = (pages.end - pages.start) * PAGE_BYTES as u64;
            all.iter().filter(|it| it.bytes() == bytes).count() != memory.mappings_of(bytes).len()
        };
        if memory.file().is_none() && blocks.iter().any(has_changed) {
            return refuse(
                "the VM's RAM blocks have changed since the agent found them; restart the agent",
            );
        }
        let inode =
            memory.file().map(|file| file.file().metadata()).transpose()?.map(|it| it.ino());
        let find = |pages: &Range<u64>| {
            let mut sized =
                all.iter().filter(|it| it.bytes() == (pages.end - pages.start) * PAGE_BYTES as u64);
            sized.find(|it| match memory {
                GuestMemory::File(_) => it.file.as_ref().map(|file| file.inode) == inode,
                GuestMemory::Process(process) => {
                    process.address_of(pages.start) == Some(it.addresses.start)
                }
            })
        };
        let found: Vec<_> = blocks.iter().map(find).collect::<Option<_>>().unwrap_or_default();
        let kind = |it: &&Mapping| (it.is_huge, it.file.as_ref().map(|file| file.is_shared));
        let (is_huge, is_shared) = match found.first().map(kind) {
            None => return refuse("the agent cannot find main memory in QEMU's address space"),
            Some(first) if found.iter().any(|it| kind(it) != first) => {
                return refuse("the VM's memory backends differ in page size or sharing");
            }
            Some((false, Some(false))) => {
                return refuse("the VM's memory is a private mapping of a file");
            }
            Some((is_huge, is_shared)) => (is_huge, is_shared == Some(true)),
        };
        if is_shared && let Some(other) = other_user(pid, &smaps, &found)? {
            return refuse(&format!("process {other} maps the VM's memory, too (vhost-user)"));
        }
        if is_shared && !is_huge {
            let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
            if found.iter().any(|it| fills_holes(&release, &smaps, it.addresses.start)) {
                return refuse("shared memory with transparent huge pages needs Linux 6.4");
            }
        }
        let page_bytes = if is_huge { HugePages::TwoMiB.bytes() } else { PAGE_BYTES as u64 };
        let addresses = found.iter().map(|it| it.addresses.clone()).collect();
        Ok(Self { addresses, page_bytes, is_shared })
    }
}

impl GuestMemory {
    /// The pages of the block that QEMU maps at these addresses.
    pub(crate) fn block_at(&self, at: &Range<u64>) -> io::Result<Range<u64>> {
        let found = self.mappings_of(at.end - at.start).into_iter().find(|pages| match self {
            Self::File(_) => true,
            Self::Process(process) => process.address_of(pages.start) == Some(at.start),
        });
        found.ok_or_else(|| io::Error::other(format!("QEMU has no RAM block at {at:x?}")))
    }
}

/// Whether khugepaged may put zeros in place of the missing pages of this shared mapping.
fn fills_holes(release: &str, smaps: &str, address: u64) -> bool {
    let version = release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
    let head = format!("{address:08x}-");
    let mut fields = smaps.lines().skip_while(|line| !line.starts_with(&head));
    let eligible = fields.find_map(|line| line.strip_prefix("THPeligible:"));
    version.lt([6, 4]) && eligible.is_some_and(|it| it.trim() == "1")
}

fn text(pid: u32, name: &str) -> io::Result<String> {
    let process = Process::of(pid);
    process.text(name).map_err(|error| {
        let path = process.folder().join(name);
        io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
    })
}

/// The largest value of a field, in bytes.
fn largest(text: &str, field: &str) -> u64 {
    let kib = |line: &str| line.strip_prefix(field)?.split_whitespace().next()?.parse::<u64>().ok();
    text.lines().filter_map(kib).max().unwrap_or(0) << 10
}

/// A process besides QEMU and the agent that maps one of these files.
fn other_user(pid: u32, smaps: &str, mappings: &[&Mapping]) -> io::Result<Option<u32>> {
    fn device_and_inode(line: &str) -> Option<(&str, &str)> {
        let mut fields = line.split_ascii_whitespace().skip(3);
        fields.next().zip(fields.next())
    }
    let starts = Vec::from_iter(mappings.iter().map(|it| format!("{:08x}-", it.addresses.start)));
    let heads = smaps.lines().filter(|line| starts.iter().any(|start| line.starts_with(start)));
    let files = Vec::from_iter(heads.filter_map(device_and_inode));
    for other in Process::all()?.iter().map(Process::pid) {
        if other == pid || other == std::process::id() {
            continue;
        }
        match text(other, "maps") {
            Ok(maps) if maps.lines().filter_map(device_and_inode).any(|it| files.contains(&it)) => {
                return Ok(Some(other));
            }
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Err(error),
            // Otherwise the process has ended.
            _ => {}
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_older_kernels_fill_holes_for_huge_pages() {
        let smaps =
            "00001000-00002000 rw-s\nTHPeligible:  0\n00003000-00004000 rw-s\nTHPeligible:  1";
        assert!(fills_holes("6.1.0-37-amd64", smaps, 0x3000));
        assert!(!fills_holes("6.1.0-37-amd64", smaps, 0x1000));
        assert!(!fills_holes("6.12.38+deb13-amd64", smaps, 0x3000));
    }
}
