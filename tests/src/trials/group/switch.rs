//! The network of the guests' cards. QEMU sends each frame as a datagram, and the switch passes it
//! to the port of its receiver on every host, so it need not know where a guest is. It does not
//! cross the core link.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, spawn};
use std::time::Duration;

use anyhow::Result;

use crate::lab::topology::{MANAGEMENT, management};
use crate::lab::{Lab, netns};

/// The port of the switch, and of the guest of rank 0; the others follow.
const PORT: u16 = 7500;

/// It runs as long as this lives.
pub struct Switch {
    ends: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Switch {
    /// Starts it on the management network.
    pub fn start(lab: &Lab) -> Result<Self> {
        let socket =
            netns::inside(&management(lab.prefix()), || UdpSocket::bind((MANAGEMENT, PORT)))??;
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
        let hosts: Vec<Ipv4Addr> = lab.hosts().iter().map(|host| host.management).collect();
        let ends = Arc::new(AtomicBool::new(false));
        let is_ended = Arc::clone(&ends);
        let thread = spawn(move || {
            let mut buffer = [0; 2048];
            while !is_ended.load(Ordering::Relaxed) {
                let length = socket.recv(&mut buffer).unwrap_or(0);
                // The hardware addresses of `rail.sh`.
                let frame @ [2, 0, 0, 0, 0, rank, ..] = &buffer[..length] else { continue };
                for host in &hosts {
                    let _ = socket.send_to(frame, (*host, PORT + u16::from(*rank)));
                }
            }
        });
        Ok(Self { ends, thread: Some(thread) })
    }

    /// QEMU's `-netdev` for a guest.
    pub fn netdev(rank: usize) -> String {
        let own = usize::from(PORT) + rank;
        format!("socket,id=rail,udp={MANAGEMENT}:{PORT},localaddr=0.0.0.0:{own}")
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}
