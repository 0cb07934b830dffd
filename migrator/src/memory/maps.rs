//! Finds the mappings of a QEMU that may be its guest's memory, in the texts of `/proc`.

use std::ops::Range;

use super::BLOCK_BYTES_MIN;
use crate::process::Process;

/// The mapping of a RAM block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mapping {
    /// In the process.
    pub(super) addresses: Range<u64>,
    /// What it has where the process has not touched it; none: zeros.
    pub(super) file: Option<MappedFile>,
    /// The mapping is of hugetlbfs.
    pub(super) is_huge: bool,
    /// KSM may merge some of it.
    pub(super) is_mergeable: bool,
}

/// The file behind a mapping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MappedFile {
    /// Its name in `/proc/PID/map_files`.
    pub(super) link: String,
    pub(super) inode: u64,
    /// Where the mapping begins in it.
    pub(super) offset: u64,
    /// The file also has what the process has written.
    pub(super) is_shared: bool,
}

impl Mapping {
    pub(super) fn bytes(&self) -> u64 {
        self.addresses.end - self.addresses.start
    }

    /// From its first line in `smaps`.
    fn parse(line: &str) -> Option<Self> {
        let hex = |text| u64::from_str_radix(text, 16).ok();
        let mut fields = line.split_ascii_whitespace();
        let (start, end) = fields.next()?.split_once('-')?;
        let addresses = hex(start)?..hex(end)?;
        let is_shared = fields.next()?.ends_with('s');
        let offset = hex(fields.next()?)?;
        let inode = fields.nth(1)?.parse().ok()?;
        let link = format!("{:x}-{:x}", addresses.start, addresses.end);
        let file = (inode != 0).then_some(MappedFile { link, inode, offset, is_shared });
        Some(Self { addresses, file, is_huge: false, is_mergeable: false })
    }

    /// The kernel splits a mapping whose parts differ in advice or policy.
    fn continues_with(&self, next: &Self) -> bool {
        let place = |file: &MappedFile, more| (file.inode, file.offset + more);
        self.addresses.end == next.addresses.start
            && self.file.as_ref().map(|file| place(file, self.bytes()))
                == next.file.as_ref().map(|file| place(file, 0))
    }
}

/// The RAM blocks in `smaps`. QEMU marks each as not to be inherited by children (`dc`), and puts a
/// guard page behind it.
pub(super) fn ram_blocks(smaps: &str) -> Vec<Mapping> {
    let mut blocks = Vec::<Mapping>::new();
    let mut last = None;
    for line in smaps.lines() {
        let Some(flags) = line.strip_prefix("VmFlags:") else {
            last = Mapping::parse(line).or(last);
            continue;
        };
        let has = |flag| flags.split_ascii_whitespace().any(|known| known == flag);
        // Registers of a host's device are no memory.
        let is_ram = has("dc") && has("wr") && !has("io") && !has("pf");
        let Some(mapping) = last.take().filter(|_| is_ram) else { continue };
        match blocks.last_mut() {
            Some(block) if block.continues_with(&mapping) => {
                block.addresses.end = mapping.addresses.end;
                block.is_mergeable |= has("mg");
            }
            _ => blocks.push(Mapping { is_huge: has("ht"), is_mergeable: has("mg"), ..mapping }),
        }
    }
    blocks
}

/// The RAM blocks of a process, each with whether KSM may merge some of it. Blocks.
pub(crate) fn ram_addresses(pid: u32) -> std::io::Result<Vec<(Range<u64>, bool)>> {
    let blocks = ram_blocks(&Process::of(pid).text("smaps")?);
    Ok(blocks.into_iter().map(|block| (block.addresses, block.is_mergeable)).collect())
}

/// Those that may be main memory of `guest_bytes`, or a part of it.
pub(super) fn of_guest(mut blocks: Vec<Mapping>, guest_bytes: u64) -> Vec<Mapping> {
    let sizes = BLOCK_BYTES_MIN.min(guest_bytes)..=guest_bytes;
    blocks.retain(|block| sizes.contains(&block.bytes()));
    let is_whole = |block: &Mapping| block.bytes() == guest_bytes;
    let parts: u64 = blocks.iter().filter(|block| !is_whole(block)).map(Mapping::bytes).sum();
    if parts < guest_bytes && blocks.iter().any(is_whole) {
        blocks.retain(is_whole);
    }
    blocks
}

/// The NUMA nodes that a process's cpuset allows, from its `status`.
pub(super) fn allowed_nodes(status: &str) -> Option<&str> {
    status.lines().find_map(|line| line.strip_prefix("Mems_allowed_list:")).map(str::trim)
}

/// Whether the mapping at this address has a NUMA policy, by `numa_maps`.
pub(super) fn has_policy(numa_maps: &str, address: u64) -> bool {
    let start = format!("{address:08x} ");
    let line = numa_maps.lines().find_map(|line| line.strip_prefix(&start));
    line.is_some_and(|line| !line.starts_with("default"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMAPS: &str = "\
10000000-14000000 rw-p 00000000 00:00 0 \nSize: 65536 kB\nVmFlags: rd wr mr mw me nr
14000000-15000000 rw-p 00000000 00:00 0 \nKernelPageSize: 4 kB\nVmFlags: rd wr dc ac hg mg
15000000-18000000 rw-p 00000000 00:00 0 \nVmFlags: rd wr dc ac nh mg
18000000-18001000 ---p 00000000 00:00 0 \nVmFlags: mr mw me
20000000-21000000 rw-s 00200000 00:0f 7 /dev/hugepages/a b (deleted)\nVmFlags: rd wr sh dc ht
30000000-31000000 rw-s 00000000 00:0e 9 anon_inode:[vfio-device]\nVmFlags: rd wr sh pf io dc
40000000-40040000 rw-p 00000000 00:00 0 \nVmFlags: rd wr dc ac hg mg
";

    #[test]
    fn ram_blocks_are_found_whole_and_nothing_else_is() {
        let blocks = ram_blocks(SMAPS);
        let addresses: Vec<_> = blocks.iter().map(|block| block.addresses.clone()).collect();
        let expected =
            [0x1400_0000..0x1800_0000, 0x2000_0000..0x2100_0000, 0x4000_0000..0x4004_0000];
        assert_eq!(addresses, expected);
        let file = MappedFile {
            link: "20000000-21000000".into(),
            inode: 7,
            offset: 2 << 20,
            is_shared: true,
        };
        assert_eq!((&blocks[0].file, blocks[0].is_huge), (&None, false));
        assert_eq!((&blocks[1].file, blocks[1].is_huge), (&Some(file), true));
    }

    #[test]
    fn a_mapping_is_left_out_only_if_it_cannot_be_main_memory() {
        let chosen = |sizes: &[u64], guest_mib: u64| {
            let mapping = |mib: &u64| Mapping {
                addresses: 0..mib << 20,
                file: None,
                is_huge: false,
                is_mergeable: false,
            };
            let chosen = of_guest(sizes.iter().map(mapping).collect(), guest_mib << 20);
            chosen.iter().map(|mapping| mapping.bytes() >> 20).collect::<Vec<_>>()
        };
        assert_eq!(chosen(&[2, 16, 64, 128], 64), [64]);
        assert_eq!(chosen(&[64, 16, 64], 64), [64, 64]);
        assert_eq!(chosen(&[32, 64, 32, 2], 64), [32, 64, 32]);
    }

    #[test]
    fn nodes_and_policies_are_read() {
        assert_eq!(allowed_nodes("Mems_allowed:\t3\nMems_allowed_list:\t0-1\n"), Some("0-1"));
        let maps = "7f00000000 default anon=1\n7f10000000 bind:1 anon=1\n";
        assert!(!has_policy(maps, 0x7f_0000_0000) && has_policy(maps, 0x7f_1000_0000));
    }
}
