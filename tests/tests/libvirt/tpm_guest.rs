//! A boot sector that stores each typed character in its TPM, and shows what it reads back. It
//! needs emulation, which does not check the limits of segments.

use rackferry_tests::libvirt::Libvirt;

pub const DEVICE: &str = "<tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm>";

#[rustfmt::skip]
const CODE: &[u8] = &[
    0x31, 0xc0, 0x8e, 0xd8, 0x8e, 0xc0, 0xfc,       // ds = es = 0; cld
    0x66, 0xbe, 0x00, 0x7d, 0, 0, 0xe8, 0x19, 0,    // run NV_DefineSpace; it fails after a reboot
    0xbe, 0x40, 0x7d, 0xe8, 0x13, 0,                // next: run NV_Read
    0x67, 0x8a, 0x47, 0xd0, 0xa2, 0x00, 0x7e,       // [7e00h] = its byte
    0x30, 0xe4, 0xcd, 0x16,                         // wait for a key
    0xa2, 0xa1, 0x7d, 0xe8, 0x02, 0,                // run NV_Write with it
    0xeb, 0xe7,                                     // jmp next
    0x66, 0xbf, 0x80, 0x00, 0xd4, 0xfe,             // run: edi = the TPM's buffer
    0x66, 0xb9, 0x40, 0, 0, 0, 0x67, 0xf3, 0xa4,    // copy 64 bytes from esi
    0x67, 0x66, 0xc7, 0x47, 0x8c, 1, 0, 0, 0,       // start
    0x67, 0xf6, 0x47, 0x8c, 0x01, 0x75, 0xf9,       // wait for the end
    0xc3,                                           // ret
];
const OWNER: u32 = 0x4000_0001;
const INDEX: u32 = 0x0100_0001;
const EMPTY_PASSWORD: [u8; 13] = [0, 0, 0, 9, 0x40, 0, 0, 9, 0, 0, 0, 0, 0];

/// `head`: its code and handles.
fn command(head: &[u32], parameters: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0x80, 2, 0, 0, 0, 0];
    bytes.extend(head.iter().flat_map(|word| word.to_be_bytes()));
    bytes.extend(EMPTY_PASSWORD.iter().chain(parameters));
    bytes[5] = bytes.len() as u8;
    bytes.resize(64, 0);
    bytes
}

pub fn disk() -> Vec<u8> {
    let mut disk = CODE.to_vec();
    disk.resize(0x100, 0);
    // One byte at INDEX, which the owner reads and writes.
    disk.extend(command(
        &[0x12a, OWNER],
        &[0, 0, 0, 14, 1, 0, 0, 1, 0, 11, 0, 2, 0, 2, 0, 0, 0, 1],
    ));
    disk.extend(command(&[0x14e, OWNER, INDEX], &[0, 1, 0, 0]));
    disk.extend(command(&[0x137, OWNER, INDEX], &[0, 1, 0, 0, 0]));
    disk.resize(510, 0);
    disk.extend([0x55, 0xaa]);
    disk.resize(1 << 20, 0);
    disk
}

/// Whether the guest has last read this from its TPM.
pub fn shows(host: &Libvirt<'_>, name: &str, digit: u8) -> bool {
    let read = host.virsh(&["qemu-monitor-command", name, "--hmp", "xp /1bx 0x7e00"]);
    read.is_ok_and(|text| text.trim().ends_with(&format!("{:#x}", b'0' + digit)))
}

pub fn store(host: &Libvirt<'_>, name: &str, digit: u8) {
    // The firmware drops early keys.
    super::wait_for(|| {
        host.virsh(&["send-key", name, "--holdtime", "1", &format!("KEY_{digit}")]).unwrap();
        shows(host, name, digit)
    });
}
