//! Empty qcow2 images of the size of others. Hosts need not have `qemu-img`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const CLUSTER_BITS: u32 = 16;
const CLUSTER: u64 = 1 << CLUSTER_BITS;
/// One block of reference counts covers the tables of such an image.
const BYTES_MAX: u64 = 1 << 50;
const SIZE_AT: u64 = 24;

/// The size of the disk that the guest sees.
pub fn qcow2_bytes(image: &File) -> io::Result<u64> {
    let mut size = [0; 8];
    image.read_exact_at(&mut size, SIZE_AT)?;
    Ok(u64::from_be_bytes(size))
}

/// Its clusters are the header, the table and one block of reference counts, and the L1 table.
pub fn write_qcow2(image: &File, bytes: u64) -> io::Result<()> {
    if bytes > BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let l1_entries = bytes.div_ceil(CLUSTER / 8 * CLUSTER);
    let clusters = 3 + (l1_entries * 8).div_ceil(CLUSTER);
    let table_clusters = 1_u32;
    let refcount_order = 4_u32;
    let header_bytes = 104_u32;
    let fields: [(u64, &[u8]); _] = [
        (0, b"QFI\xfb\0\0\0\x03"),
        (20, &CLUSTER_BITS.to_be_bytes()),
        (SIZE_AT, &bytes.to_be_bytes()),
        (36, &(l1_entries as u32).to_be_bytes()),
        (40, &(3 * CLUSTER).to_be_bytes()),
        (48, &CLUSTER.to_be_bytes()),
        (56, &table_clusters.to_be_bytes()),
        (96, &refcount_order.to_be_bytes()),
        (100, &header_bytes.to_be_bytes()),
        (CLUSTER, &(2 * CLUSTER).to_be_bytes()),
        (2 * CLUSTER, &[0, 1].repeat(clusters as usize)),
    ];
    image.set_len(clusters * CLUSTER)?;
    fields.into_iter().try_for_each(|(at, value)| image.write_all_at(value, at))
}
