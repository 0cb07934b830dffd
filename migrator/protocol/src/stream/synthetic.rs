//! The two ends of a migration stream that no QEMU sends: a backup loads its VM from it.

use super::wire::{
    RAM, RAM_EOS, RAM_MEM_SIZE, RAM_VERSION, SECTION_CONFIGURATION, SECTION_EOF, SECTION_FOOTER,
    SECTION_START, STREAM_MAGIC, STREAM_VERSION,
};

/// Any number but 0, which QEMU's other sections have until they are loaded.
const RAM_SECTION: [u8; 4] = 1_u32.to_be_bytes();
/// An empty description of the devices. QEMU waits for one, and ignores it.
const DESCRIPTION: &[u8] = b"\x06\0\0\0\x02{}";

fn file_header() -> Vec<u8> {
    [STREAM_MAGIC.to_be_bytes(), STREAM_VERSION.to_be_bytes()].concat()
}

/// All that precedes the first page. `blocks` are QEMU's names and the bytes in use.
pub fn opening(machine: &str, blocks: &[(&str, u64)]) -> Vec<u8> {
    let mut out = file_header();
    out.push(SECTION_CONFIGURATION);
    out.extend((machine.len() as u32).to_be_bytes());
    out.extend(machine.bytes());
    out.push(SECTION_START);
    out.extend(RAM_SECTION);
    out.push(RAM.len() as u8);
    out.extend(RAM);
    let instance = 0_u32;
    out.extend(instance.to_be_bytes());
    out.extend(RAM_VERSION.to_be_bytes());
    let total: u64 = blocks.iter().map(|(_, bytes)| bytes).sum();
    out.extend((total | RAM_MEM_SIZE).to_be_bytes());
    for (name, bytes) in blocks {
        out.push(name.len() as u8);
        out.extend(name.bytes());
        out.extend(bytes.to_be_bytes());
    }
    out.extend(RAM_EOS.to_be_bytes());
    out.push(SECTION_FOOTER);
    out.extend(RAM_SECTION);
    out
}

/// All that follows the end of memory, from what `xen-save-devices-state` wrote. None if that has
/// another format.
pub fn closing(saved: &[u8]) -> Option<Vec<u8>> {
    let sections = saved.strip_prefix(&*file_header())?;
    sections.ends_with(&[SECTION_EOF]).then(|| [sections, DESCRIPTION].concat())
}
