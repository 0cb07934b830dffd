//! Which RAM blocks of QEMU's stream are the guest's main memory.

use rackferry_migrator_protocol::stream::{Block, Blocks};

use super::{BLOCK_BYTES_MIN, RAM_BLOCK};

/// The blocks that make up main memory of `guest_bytes`, with their indices, in the order of the
/// stream. Verify mode hashes these, so both ends of a migration must find the same; earlier
/// versions hash [`RAM_BLOCK`] alone, and only where it has all those bytes.
pub(crate) fn guest_blocks(blocks: &Blocks, guest_bytes: u64) -> Vec<(u16, &Block)> {
    choose((0..).zip(blocks), guest_bytes)
}

fn choose<'a>(
    blocks: impl Iterator<Item = (u16, &'a Block)>,
    guest_bytes: u64,
) -> Vec<(u16, &'a Block)> {
    let sizes = BLOCK_BYTES_MIN.min(guest_bytes)..=guest_bytes;
    let backends: Vec<_> = blocks
        .filter(|(_, block)| sizes.contains(&block.used_length) && is_backend(block))
        .collect();
    let whole = backends.iter().filter(|(_, block)| block.used_length == guest_bytes);
    let whole = whole.min_by_key(|(_, block)| !block.is_named(RAM_BLOCK)).copied();
    whole.map_or(backends, |whole| vec![whole])
}

/// Memory backends have the ids that their owner chose. Blocks of devices have a path, or one of a
/// few names.
fn is_backend(block: &Block) -> bool {
    let name = block.name.strip_prefix("/objects/").unwrap_or(&block.name);
    let of_device = ["vga.", "qxl.", "vmsvga.", "system.flash", "pc.bios", "pc.rom"];
    // libvirt's names of persistent memory. Both hosts may map the same file, and a marker would
    // appear in the running guest.
    let persistent = ["memnvdimm", "memvirtiopmem"];
    !name.contains('/') && !of_device.iter().chain(&persistent).any(|start| name.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(blocks: &[(&str, u64)], guest_mib: u64) -> Vec<u16> {
        let block = |(name, mib): &(&str, u64)| Block {
            name: (*name).into(),
            used_length: mib << 20,
            page_size: None,
        };
        let blocks: Vec<_> = blocks.iter().map(block).collect();
        choose((0..).zip(&blocks), guest_mib << 20).iter().map(|(index, _)| *index).collect()
    }

    #[test]
    fn one_block_of_the_whole_size_is_all() {
        let blocks = [("vga.vram", 64), ("shmem0", 64), ("/objects/pc.ram", 64), ("more", 16)];
        assert_eq!(chosen(&blocks, 64), [2]);
        assert_eq!(chosen(&[("pc.rom", 1), ("mem0", 1)], 1), [1]);
    }

    #[test]
    fn nodes_and_dimms_are_main_memory_and_devices_are_not() {
        let blocks = [
            ("ram-node0", 64),
            ("0000:00:01.0/vga.vram", 192),
            ("/objects/ram-node1", 64),
            ("system.flash0", 4),
            ("tpm-ppi", 1),
            ("memdimm0", 64),
        ];
        assert_eq!(chosen(&blocks, 192), [0, 2, 5]);
    }

    #[test]
    fn persistent_memory_is_left_to_qemu() {
        assert_eq!(
            chosen(&[("ram-node0", 64), ("memnvdimm0", 16), ("memvirtiopmem1", 16)], 96),
            [0]
        );
    }
}
