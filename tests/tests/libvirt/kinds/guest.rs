//! A guest that fits into a boot sector.

/// A part of what the guest writes, from 16 to 48 MiB a word in each page: it lies in both NUMA
/// cells of guests that have two.
pub const BEGIN: u32 = 28 << 20;
pub const LENGTH: u32 = 8 << 20;
const PAGE: usize = 4096;
/// Addresses by which the guest finds its table of segments, and that lies behind its instructions.
const TABLE: [u8; 22] =
    [0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0, 0, 0, 0x92, 0xcf, 0, 15, 0, 0x51, 0x7c, 0, 0];
/// What the guest does.
#[rustfmt::skip]
const CODE: [u8; 81] = [
    0xfa,                                       // cli
    0x31, 0xc0,                                 // xor ax, ax
    0x8e, 0xd8,                                 // mov ds, ax
    0x8e, 0xd0,                                 // mov ss, ax
    0xbc, 0x00, 0x7c,                           // mov sp, 7c00h
    0xe4, 0x92, 0x0c, 0x02, 0xe6, 0x92,         // line A20 on
    0x0f, 0x01, 0x16, 0x61, 0x7c,               // lgdt [7c61h]
    0x0f, 0x20, 0xc0, 0x0c, 0x01, 0x0f, 0x22, 0xc0, // protected mode on
    0xbb, 0x08, 0x00, 0x8e, 0xc3,               // es: all memory
    0x24, 0xfe, 0x0f, 0x22, 0xc0,               // protected mode off
    0x0f, 0x31, 0x66, 0x89, 0xc3,               // ebx: the time, another one in each guest
    0x66, 0xbf, 0x00, 0x00, 0x00, 0x01,         // mov edi, 16 MiB
    0x66, 0x89, 0xf8, 0x66, 0x31, 0xd8,         // next: eax = edi ^ ebx
    0x26, 0x67, 0x66, 0x89, 0x07,               // mov es:[edi], eax
    0x66, 0x81, 0xc7, 0x00, 0x10, 0x00, 0x00,   // add edi, 4096
    0x66, 0x81, 0xff, 0x00, 0x00, 0x00, 0x03,   // cmp edi, 48 MiB
    0x72, 0xe5,                                 // jb next
    0xfb,                                       // sti
    0xf4, 0xeb, 0xfd,                           // hlt, for ever: the BIOS counts the time
];

/// Whether a guest has written everything.
pub fn is_written(memory: &[u8]) -> bool {
    let word = |page: &[u8]| u32::from_le_bytes(page[..4].try_into().unwrap());
    let seed = word(memory) ^ BEGIN;
    let mut pages = memory.as_chunks::<PAGE>().0.iter().zip((BEGIN..).step_by(PAGE));
    seed != BEGIN && pages.all(|(page, address)| word(page) == address ^ seed)
}

/// A raw disk of 1 MiB that boots it.
pub fn disk() -> Vec<u8> {
    let mut disk = [CODE.as_slice(), &TABLE].concat();
    disk.resize(510, 0);
    disk.extend([0x55, 0xaa]);
    disk.resize(1 << 20, 0);
    disk
}
