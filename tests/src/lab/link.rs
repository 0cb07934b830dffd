//! A host's links to its switches: their rate, their outages and their delay.

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use tun_rs::{DeviceBuilder, Layer, SyncDevice};

use super::netns::{self, ip};
use super::rate::Rate;
use super::topology::{self, Host};
use super::{Lab, shape};

/// The line looks for its end this often.
const IDLE: Duration = Duration::from_millis(50);
const FRAME_BYTES: usize = 2048;

#[derive(Clone, Debug)]
pub struct Link {
    host: Host,
    switch: String,
    management: String,
}

impl Link {
    pub fn of(lab: &Lab, host: &Host) -> Self {
        let (switch, management) =
            (topology::switch(lab.prefix(), host.rack), topology::management(lab.prefix()));
        Self { host: host.clone(), switch, management }
    }

    /// Limits what the host sends on the page network.
    pub fn shape(&self, rate: Rate) -> Result<()> {
        shape::shape(&self.host.namespace, "eth0", rate)
    }

    /// Lets the host send only some pages a second, without the burst of a shaped link.
    pub fn crawl(&self) -> Result<()> {
        let tbf = "qdisc replace dev eth0 root tbf rate 400kbit burst 8k limit 256k";
        shape::tc(&self.host.namespace, tbf)
    }

    /// Cuts the host off the page network.
    pub fn cut(&self) -> Result<()> {
        ip(Some(&self.switch), &format!("link set h{} down\n", self.host.number))
    }

    /// Cuts it off the management network too.
    pub fn isolate(&self) -> Result<()> {
        self.cut()?;
        ip(Some(&self.management), &format!("link set {} down\n", self.host.port()))
    }

    pub fn heal(&self) -> Result<()> {
        ip(Some(&self.switch), &format!("link set h{} up\n", self.host.number))?;
        ip(Some(&self.management), &format!("link set {} up\n", self.host.port()))
    }

    /// Lengthens the host's round trips on the page network. Not every kernel has netem, so the
    /// frames take a detour through two taps.
    pub fn delay(&self, round_trip: Duration) -> Result<Delay> {
        let number = self.host.number;
        let open = |side: &str| -> io::Result<SyncDevice> {
            let tap = DeviceBuilder::default().name(format!("{side}{number}")).layer(Layer::L2);
            let tap = tap.build_sync()?;
            tap.set_nonblocking(true).map(|()| tap)
        };
        let taps = netns::inside(&self.switch, || io::Result::Ok([open("near")?, open("far")?]))??;
        let is_over = Arc::new(AtomicBool::new(false));
        let stop = is_over.clone();
        let line = Some(thread::spawn(move || carry(&taps, round_trip / 2, &stop)));
        let delay = Delay { link: self.clone(), is_over, line };
        let detour = format!(
            "link add detour{number} up type bridge mcast_snooping 0
             link set near{number} txqueuelen 10000 master detour{number} up
             link set far{number} txqueuelen 10000 master br0 up
             link set h{number} master detour{number}\n"
        );
        ip(Some(&self.switch), &detour).map(|()| delay)
    }
}

/// Lasts until it is dropped. Frames that are on their way are lost then.
#[derive(Debug)]
pub struct Delay {
    link: Link,
    is_over: Arc<AtomicBool>,
    line: Option<JoinHandle<io::Result<()>>>,
}

impl Drop for Delay {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        if let Some(Ok(Err(error))) = self.line.take().map(JoinHandle::join) {
            eprintln!("lab: a delay has ended early: {error}");
        }
        let number = self.link.host.number;
        let direct = format!("link set h{number} master br0\nlink del detour{number}\n");
        if let Err(error) = ip(Some(&self.link.switch), &direct) {
            eprintln!("lab: {error:#}");
        }
    }
}

/// Passes the frames of each tap to the other one, late.
fn carry(taps: &[SyncDevice; 2], one_way: Duration, is_over: &AtomicBool) -> io::Result<()> {
    let mut queue = VecDeque::<(Instant, usize, Vec<u8>)>::new();
    let mut frame = [0; FRAME_BYTES];
    while !is_over.load(Ordering::Relaxed) {
        let wait =
            queue.front().map_or(IDLE, |(due, ..)| due.saturating_duration_since(Instant::now()));
        let mut ready = taps.each_ref().map(|tap| PollFd::new(tap.as_fd(), PollFlags::POLLIN));
        match poll(&mut ready, wait.min(IDLE).as_millis() as u16 + 1) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        for (side, tap) in taps.iter().enumerate() {
            while let Ok(length) = tap.recv(&mut frame) {
                queue.push_back((Instant::now() + one_way, 1 - side, frame[..length].to_vec()));
            }
        }
        let due = queue.partition_point(|(due, ..)| *due <= Instant::now());
        for (_, side, frame) in queue.drain(..due) {
            // A link may lose a frame.
            let _ = taps[side].send(&frame);
        }
    }
    Ok(())
}
