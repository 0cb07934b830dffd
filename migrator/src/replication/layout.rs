//! Where QEMU's RAM blocks lie in its address space: main memory, video memory, ROMs and tables.

use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_text::unit;

use crate::process::Process;

const PAGE: u64 = PAGE_SIZE as u64;

/// A row of `info ramblock`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RamBlock {
    pub name: String,
    pub used: u64,
    /// Size of its pages on the host.
    pub page_bytes: u64,
    offset: u64,
    total: u64,
    /// Older QEMUs, such as 7.2, do not report it.
    address: Option<u64>,
}

/// The blocks that migrate: others have no name. None if the table has an unknown form.
pub(super) fn parse(table: &str) -> Option<Vec<RamBlock>> {
    let row = |line: &str| {
        let (label, numbers) = line.split_at(line.find("  0x")?);
        // A page size such as `4 KiB` follows the name.
        let name = label.rsplitn(3, ' ').nth(2)?;
        let page_bytes = unit::size(&label[name.len()..].replace(' ', "")).ok()?;
        let name = name.trim().to_owned();
        let hex = |word: &str| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok();
        let mut numbers = numbers.split_whitespace().map_while(hex);
        let offset = numbers.next()?;
        let used = numbers.next()?;
        let total = numbers.next()?;
        Some(RamBlock { name, used, page_bytes, offset, total, address: numbers.next() })
    };
    let mut blocks: Vec<_> = table.lines().skip(1).map(row).collect::<Option<_>>()?;
    blocks.retain(|block| !block.name.is_empty() && block.used > 0);
    (!blocks.is_empty()).then_some(blocks)
}

/// The addresses that each block uses. Blocks.
pub(super) fn locate(pid: u32, blocks: &[RamBlock]) -> io::Result<Vec<Range<u64>>> {
    let mut blocks = blocks.to_vec();
    if blocks.iter().any(|block| block.address.is_none()) {
        search(heap(pid)?, &mut blocks)?;
    }
    let used = |RamBlock { name, address, used, .. }| {
        let range = address.and_then(|start| Some(start..start.checked_add(used)?));
        range.ok_or_else(|| io::Error::other(format!("no address of {name}; use a newer QEMU")))
    };
    blocks.into_iter().map(used).collect()
}

fn heap(pid: u32) -> io::Result<impl Read> {
    let maps = Process::of(pid).text("maps")?;
    let parts = maps.lines().filter(|line| line.ends_with("[heap]"));
    let bounds = parts.flat_map(|line| line.split(['-', ' ']).take(2));
    let mut bounds = bounds.filter_map(|bound| u64::from_str_radix(bound, 16).ok());
    let (start, end) = bounds.next().zip(bounds.last()).unwrap_or_default();
    let mut memory = Process::of(pid).open("mem")?;
    memory.seek(SeekFrom::Start(start))?;
    Ok(BufReader::new(memory.take(end - start)))
}

/// Finds addresses in QEMU's own `RAMBlock` structures, whose fields `host`, `colo_cache`,
/// `offset`, `used_length` and `max_length` follow each other.
fn search(mut heap: impl Read, blocks: &mut [RamBlock]) -> io::Result<()> {
    let mut fields = [0; 5];
    let mut word = [0; 8];
    loop {
        match heap.read_exact(&mut word) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            read => read?,
        }
        fields = [fields[1], fields[2], fields[3], fields[4], u64::from_ne_bytes(word)];
        let [host, 0, offset, used, total] = fields else { continue };
        let is_it = |it: &&mut RamBlock| (it.offset, it.used, it.total) == (offset, used, total);
        // Mappings lie above 4 GiB; smaller numbers are sizes in other structures.
        if host > u32::MAX.into()
            && host % PAGE == 0
            && let Some(block) = blocks.iter_mut().find(is_it)
            && block.address.replace(host).is_some_and(|other| other != host)
        {
            return Err(io::Error::other(format!("two addresses of {}", block.name)));
        }
    }
}

/// Numbers the pages of all blocks, one block behind the other.
#[derive(Debug)]
pub(crate) struct Layout(Vec<Span>);

#[derive(Debug)]
struct Span {
    pages: Range<u32>,
    base: u64,
    /// So many pages are one page of the host, which is protected as a whole.
    unit: u32,
}

impl Layout {
    /// The blocks must have fewer than 2^32 pages.
    pub fn new(blocks: &[Range<u64>], page_bytes: impl IntoIterator<Item = u64>) -> Self {
        let mut end = 0;
        let numbered = blocks.iter().zip(page_bytes).map(|(block, page_bytes)| {
            let start = end;
            end += ((block.end - block.start) / PAGE) as u32;
            Span { pages: start..end, base: block.start, unit: (page_bytes / PAGE).max(1) as u32 }
        });
        Self(numbered.collect())
    }

    pub fn pages(&self) -> u32 {
        self.0.last().map_or(0, |span| span.pages.end)
    }

    /// The block of a page, and its number in there.
    pub fn place(&self, page: u32) -> (u16, u32) {
        let block = self.0.partition_point(|span| span.pages.end <= page);
        (block as u16, page - self.0[block].pages.start)
    }

    /// The aligned group of `least` pages around this one, or its huge page.
    pub fn around(&self, page: u32, least: u32) -> Range<u32> {
        let (block, number) = self.place(page);
        let span = &self.0[usize::from(block)];
        let size = span.unit.max(least);
        let start = page - number % size;
        start..span.pages.end.min(start.saturating_add(size))
    }

    /// The addresses of the host's pages that contain these, block by block.
    pub fn addresses(&self, wanted: Range<u32>) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().filter_map(move |Span { pages, base, unit }| {
            let start = wanted.start.max(pages.start);
            let end = wanted.end.min(pages.end);
            let address = |units: u32| base + u64::from(units * unit) * PAGE;
            (start < end).then(|| {
                address((start - pages.start) / unit)..address((end - pages.start).div_ceil(*unit))
            })
        })
    }

    /// The pages that these addresses touch, block by block.
    pub fn pages_at(&self, addresses: Range<u64>) -> impl Iterator<Item = Range<u32>> {
        self.0.iter().filter_map(move |Span { pages, base, .. }| {
            let start = addresses.start.saturating_sub(*base) / PAGE;
            let end = addresses.end.saturating_sub(*base).div_ceil(PAGE).min(pages.len() as u64);
            (start < end).then(|| pages.start + start as u32..pages.start + end as u32)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_taken_from_the_heap_only_if_it_is_certain() {
        let table =
            "Block Name PSize\n   a b    4 KiB  0x8000 0x1000 0x2000\n     4 KiB  0x0 0x1 0x1";
        let found = |hosts: &[u64]| {
            let words = hosts.iter().flat_map(|host| [7, *host, 0, 0x8000, 0x1000, 0x2000]);
            let heap: Vec<u8> = words.flat_map(u64::to_ne_bytes).collect();
            let mut blocks = parse(table).unwrap();
            assert_eq!((blocks.len(), &*blocks[0].name), (1, "a b"));
            search(&heap[..], &mut blocks).ok().map(|()| blocks[0].address)
        };
        assert_eq!(found(&[1 << 40]), Some(Some(1 << 40)));
        assert_eq!(found(&[PAGE]), Some(None));
        assert_eq!(found(&[1 << 40, 1 << 41]), None);
        assert_eq!(parse("unknown command: 'info ramblock'"), None);
    }

    #[test]
    fn ranges_are_cut_at_the_ends_of_blocks() {
        let layout = Layout::new(&[10 * PAGE..13 * PAGE, 2 * PAGE..4 * PAGE], [PAGE; 2]);
        assert_eq!([2, 4].map(|page| layout.around(page, 2)), [2..3, 3..5]);
        assert_eq!((layout.pages(), layout.place(2), layout.place(3)), (5, (0, 2), (1, 0)));
        assert!(layout.addresses(2..4).eq([12 * PAGE..13 * PAGE, 2 * PAGE..3 * PAGE]));
        assert!(layout.pages_at(3 * PAGE + 1..10 * PAGE + 1).eq([0..1, 4..5]));
    }
}
