//! Disk and network traffic. Memory records what each block must hold, so the guest notices a disk
//! that is older or newer than its memory.

use std::fs::{self, File};
use std::net::UdpSocket;
use std::os::unix::fs::FileExt;
use std::time::Duration;
use std::{io, thread};

use rustix::fs::{Mode, OFlags, open};

use crate::content::{PAGE_BYTES, SplitMix};
use crate::serial::Serial;

const BLOCKS: usize = 64;
/// All nodes on the link of interface 2, which is eth0.
pub const ALL_NODES: &str = "[ff02::1%2]:9";
const UP_BROADCAST_MULTICAST: &str = "0x1003";

/// Direct I/O needs the alignment.
#[repr(align(4096))]
pub struct Block(pub [u8; PAGE_BYTES]);

pub fn start(seed: u64, serial: Serial) {
    thread::spawn(move || {
        let Err(error) = run(SplitMix(seed), &serial);
        serial.line(&format!("RF FAIL traffic: {error}"));
    });
}

pub fn bring_up(card: &str) -> io::Result<()> {
    fs::write(format!("/proc/sys/net/ipv6/conf/{card}/accept_dad"), "0")?;
    fs::write(format!("/sys/class/net/{card}/flags"), UP_BROADCAST_MULTICAST)
}

pub fn second_disk() -> io::Result<File> {
    Ok(open("/dev/vdb", OFlags::RDWR | OFlags::DIRECT, Mode::empty())?.into())
}

fn run(mut random: SplitMix, serial: &Serial) -> io::Result<!> {
    ["eth0", "eth1"].into_iter().try_for_each(bring_up)?;
    let socket = UdpSocket::bind("[::]:9")?;
    socket.set_multicast_loop_v6(false)?;
    socket.set_read_timeout(Some(Duration::from_millis(200)))?;
    let disk = second_disk()?;
    let (mut block, mut versions, mut rounds) = (Block([0; PAGE_BYTES]), [0_u8; BLOCKS], 0);
    loop {
        thread::sleep(Duration::from_millis(10));
        let number = random.next() as usize % BLOCKS;
        let (offset, version) = ((number * PAGE_BYTES) as u64, &mut versions[number]);
        disk.read_exact_at(&mut block.0, offset)?;
        if block.0 != [*version; PAGE_BYTES] {
            serial.line(&format!("RF BAD disk block {number}: {}, not {version}", block.0[0]));
        }
        *version = version.wrapping_add(1);
        block.0.fill(*version);
        disk.write_all_at(&block.0, offset)?;
        // Packets are lost until the cards are up, and at a failover.
        if socket.send_to(&block.0[..1024], ALL_NODES).is_ok() && socket.recv(&mut block.0).is_ok()
        {
            rounds += 1;
            if rounds % BLOCKS == 0 {
                serial.line(&format!("RF IO {rounds}"));
            }
        }
    }
}
