//! A counter on TCP port 7. Each received byte raises it in memory and on disk; the answer is both
//! values, the guest's clock in microseconds, and a number that each boot changes, 8 bytes each.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use crate::content::PAGE_BYTES;
use crate::traffic::{ALL_NODES, Block, bring_up, second_disk};

/// A copy that no client reaches still shows on the network.
const BEACON_EVERY: Duration = Duration::from_millis(100);

pub fn start() -> io::Result<()> {
    bring_up("eth0")?;
    let (listener, beacon) = (TcpListener::bind("[::]:7")?, UdpSocket::bind("[::]:0")?);
    let (counter, began) = (Arc::new(Mutex::new((0, second_disk()?))), Instant::now());
    let boot = UNIX_EPOCH.elapsed().map_err(io::Error::other)?.as_nanos() as u64;
    thread::spawn(move || {
        loop {
            // It fails until the card is up.
            let _ = beacon.send_to(&[], ALL_NODES);
            thread::sleep(BEACON_EVERY);
        }
    });
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let counter = counter.clone();
            thread::spawn(move || serve(client, &counter, began, boot));
        }
    });
    Ok(())
}

fn serve(
    mut client: TcpStream,
    counter: &Mutex<(u64, File)>,
    began: Instant,
    boot: u64,
) -> io::Result<()> {
    let mut block = Block([0; PAGE_BYTES]);
    loop {
        client.read_exact(&mut [0])?;
        let (count, disk) = &mut *counter.lock().expect("a panic aborts");
        disk.read_exact_at(&mut block.0, 0)?;
        let stored = u64::from_le_bytes(std::array::from_fn(|at| block.0[at])) + 1;
        block.0[..8].copy_from_slice(&stored.to_le_bytes());
        disk.write_all_at(&block.0, 0)?;
        *count += 1;
        let answer = [*count, stored, began.elapsed().as_micros() as u64, boot];
        client.write_all(answer.map(u64::to_le_bytes).as_flattened())?;
    }
}
