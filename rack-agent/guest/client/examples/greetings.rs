//! The smallest application with an address: it closes its UDP socket for a suspension, opens
//! another one, and greets its peers.
//!
//! `greetings IP`, with the address that the other guests reach this one at.

use std::io;
use std::net::UdpSocket;
use std::time::Duration;

use rackferry_group::{Call, Group, Step};

fn main() -> io::Result<()> {
    let ip = std::env::args().nth(1).ok_or_else(|| io::Error::other("usage: greetings IP"))?;
    let mut group = Group::new("greetings")?;
    let mut socket = None;
    loop {
        while let Some(call) = group.next_call() {
            println!("suspension {}: {:?}", call.suspension, call.step);
            match take(&call, &ip, &mut socket) {
                Ok(address) => group.done(&address),
                Err(error) => group.failed(&error.to_string()),
            }
        }
        let mut buffer = [0; 256];
        while let Some(Ok((length, from))) = socket.as_ref().map(|own| own.recv_from(&mut buffer)) {
            println!("{from}: {}", String::from_utf8_lossy(&buffer[..length]));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn take(call: &Call, ip: &str, socket: &mut Option<UdpSocket>) -> io::Result<String> {
    match (call.step, &*socket) {
        (Step::Close, _) => *socket = None,
        (Step::Reopen, _) => {
            let new = socket.insert(UdpSocket::bind((ip, 0))?);
            new.set_nonblocking(true)?;
            return Ok(new.local_addr()?.to_string());
        }
        (Step::Resume, Some(socket)) => {
            for (_, address) in &call.table {
                socket.send_to(format!("greetings from {}", call.vm).as_bytes(), address)?;
            }
        }
        _ => {}
    }
    Ok(String::new())
}
