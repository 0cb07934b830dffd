//! Empty images of the size and layout of others. Hosts need not have `qemu-img`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rackferry_migrator::replication::Unfit;

use super::image::{BACKING_FORMAT, DATA_FILE, extension, first, is_qcow2, number};
use super::layout::Layout;

/// QEMU opens no image with a larger L1 table.
const L1_BYTES_MAX: u64 = 32 << 20;
const SIZE_AT: u64 = 24;
const PROBED_BYTES: u64 = 4096;

/// The size of the disk that the guest sees.
pub fn qcow2_bytes(image: &File) -> io::Result<u64> {
    let mut size = [0; 8];
    image.read_exact_at(&mut size, SIZE_AT)?;
    Ok(u64::from_be_bytes(size))
}

/// The options of a qcow2 image, if its header is understood.
pub fn qcow2_layout(image: &File) -> io::Result<Option<Layout>> {
    Ok(layout_of(&first(image)?))
}

/// Whether an empty qcow2 image reads as something other than zeros.
pub fn has_base(image: &File) -> io::Result<bool> {
    Ok(number(&first(image)?, 12) != Some(0))
}

/// Allocates the first block, as `qemu-img create` does. In a hole QEMU cannot probe the alignment
/// of direct I/O; it then assumes 4 KiB, and refuses an image that is no multiple of that.
pub fn write_raw(image: &File, bytes: u64) -> io::Result<()> {
    image.set_len(bytes)?;
    image.write_all_at(&vec![0; bytes.min(PROBED_BYTES) as usize], 0)
}

/// Its clusters are the header, the table and the blocks of reference counts, and the L1 table.
pub fn write_qcow2(image: &File, bytes: u64, layout: &Layout) -> io::Result<()> {
    if !is_known(layout) {
        return Err(io::Error::other(format!("no qcow2 image has this {layout:?}")));
    }
    let cluster = layout.cluster_size;
    let bits = u64::from(layout.refcount_bits);
    let l2_entry_bytes = if layout.extended_l2 { 16 } else { 8 };
    let l1_entries = bytes.div_ceil(cluster / l2_entry_bytes * cluster);
    if l1_entries * 8 > L1_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let l1_clusters = (l1_entries * 8).div_ceil(cluster);
    // Doubled, because the blocks also count themselves and their table.
    let blocks = (2 * (l1_clusters + 3) * bits).div_ceil(cluster * 8);
    let table_clusters = (blocks * 8).div_ceil(cluster);
    let first_block = 1 + table_clusters;
    let l1 = first_block + blocks;
    let table = Vec::from_iter((first_block..l1).flat_map(|it| (it * cluster).to_be_bytes()));
    let fields: [(u64, &[u8]); _] = [
        (0, b"QFI\xfb\0\0\0\x02"),
        (20, &cluster.ilog2().to_be_bytes()),
        (SIZE_AT, &bytes.to_be_bytes()),
        (36, &(l1_entries as u32).to_be_bytes()),
        (40, &(l1 * cluster).to_be_bytes()),
        (48, &cluster.to_be_bytes()),
        (56, &(table_clusters as u32).to_be_bytes()),
        (cluster, &table),
        (first_block * cluster, &counts_of_one(l1 + l1_clusters, bits)),
    ];
    image.set_len((l1 + l1_clusters) * cluster)?;
    fields.into_iter().try_for_each(|(at, value)| image.write_all_at(value, at))?;
    if layout.compat == "1.1" { write_version_3(image, layout) } else { Ok(()) }
}

/// With the size and the layout of `image`, and its base as its header names that.
pub fn write_qcow2_like(image: &File, copy: &File, is_for_luks: bool) -> io::Result<()> {
    let header = first(image)?;
    let damaged = || io::Error::other("its qcow2 header is damaged");
    if extension(&header, DATA_FILE).is_some() {
        let why = Unfit::new("it has an external data file", "merge both: qemu-img convert");
        return Err(io::Error::other(why));
    }
    let layout = layout_of(&header).ok_or_else(damaged)?;
    let layout = if is_for_luks { layout.for_luks() } else { layout };
    write_qcow2(copy, qcow2_bytes(image)?, &layout)?;
    let (at, length) = number(&header, 12).zip(number(&header, 16)).ok_or_else(damaged)?;
    if at == 0 {
        return Ok(());
    }
    let name = header.get(at as usize..at as usize + length as usize).ok_or_else(damaged)?;
    let mut tail = extension(&header, BACKING_FORMAT).map_or_else(Vec::new, |format| {
        [&BACKING_FORMAT.to_be_bytes()[..], &(format.len() as u32).to_be_bytes(), format].concat()
    });
    // Eight zeros end the extensions.
    tail.resize(tail.len().next_multiple_of(8) + 8, 0);
    let start = if layout.compat == "1.1" { 112 } else { 72 };
    let name_at = start + tail.len() as u64;
    if name_at + u64::from(length) > layout.cluster_size {
        return Err(damaged());
    }
    tail.extend(name);
    copy.write_all_at(&tail, start)?;
    copy.write_all_at(&[&name_at.to_be_bytes()[..], &length.to_be_bytes()].concat(), 8)
}

pub(super) fn has_lazy_refcounts(image: &File) -> io::Result<bool> {
    Ok(is_qcow2(image)? && layout_of(&first(image)?).is_some_and(|it| it.lazy_refcounts))
}

fn layout_of(header: &[u8]) -> Option<Layout> {
    let layout =
        Layout { cluster_size: 1_u64.checked_shl(number(header, 20)?)?, ..Layout::default() };
    if number(header, 4)? < 3 {
        return Some(Layout { compat: "0.10".to_owned(), ..layout });
    }
    let has = |at, bit: u32| Some(number(header, at)? & (1 << bit) != 0);
    Some(Layout {
        refcount_bits: 1_u8.checked_shl(number(header, 96)?)?,
        lazy_refcounts: has(84, 0)?,
        extended_l2: has(76, 4)?,
        compression_type: if has(76, 3)? { "zstd" } else { "zlib" }.to_owned(),
        ..layout
    })
}

/// A layout comes from another host.
fn is_known(layout: &Layout) -> bool {
    let Layout { cluster_size, refcount_bits, .. } = *layout;
    let is_version_2 = layout.compat == "0.10" && refcount_bits == 16;
    (layout.compat == "1.1" || is_version_2)
        && cluster_size.is_power_of_two()
        && (512..=2 << 20).contains(&cluster_size)
        && refcount_bits.is_power_of_two()
        && refcount_bits <= 64
        && matches!(layout.compression_type.as_str(), "zlib" | "zstd")
}

/// Counts are big-endian; those below 8 bits fill a byte from its lowest bit.
fn counts_of_one(clusters: u64, bits: u64) -> Vec<u8> {
    let mut counts = vec![0; (clusters * bits).div_ceil(8) as usize];
    for start in (0..clusters).map(|cluster| cluster * bits) {
        counts[((start + bits - 1) / 8) as usize] |= 1 << (start % 8);
    }
    counts
}

fn write_version_3(image: &File, layout: &Layout) -> io::Result<()> {
    let is_zstd = layout.compression_type == "zstd";
    let incompatible_features = u64::from(is_zstd) << 3 | u64::from(layout.extended_l2) << 4;
    let compatible_features = u64::from(layout.lazy_refcounts);
    let header_bytes = 112_u32;
    let fields: [(u64, &[u8]); _] = [
        (4, &3_u32.to_be_bytes()),
        (72, &incompatible_features.to_be_bytes()),
        (80, &compatible_features.to_be_bytes()),
        (96, &layout.refcount_bits.ilog2().to_be_bytes()),
        (100, &header_bytes.to_be_bytes()),
        (104, &[u8::from(is_zstd)]),
    ];
    fields.into_iter().try_for_each(|(at, value)| image.write_all_at(value, at))
}
