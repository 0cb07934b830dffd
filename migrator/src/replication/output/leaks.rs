//! Refuses a tap at which packets would pass the filter, and notices when they begin to.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::filter::Filters;
use super::readers::Readers;
use crate::replication::error::{ReplicationError, Result, Unfit, cannot};

/// Between two looks. The kernel announces no new packet socket or TCX program.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// A thorough look starts programs. It follows each change that the kernel announces, and comes so
/// often without one.
const THOROUGH_EVERY: Duration = Duration::from_secs(2);

/// Refuses a tap at which another program would come before the filter. Blocks.
pub fn check(tap: &str) -> Result<()> {
    let find = || find_rival(tap, &Filters::of(tap)?, &mut Readers::of(tap)?);
    let rival = find().map_err(cannot("find out who else reads the VM's tap"))?;
    rival.map_or(Ok(()), |why| Err(ReplicationError::Unfit(why)))
}

fn find_rival(tap: &str, filters: &Filters, readers: &mut Readers) -> io::Result<Option<Unfit>> {
    if filters.is_occupied {
        return Ok(Some(Unfit::new(
            format!("{tap} has an ingress filter of priority 1, which full mode needs"),
            "give it another one, or use --mode standby",
        )));
    }
    readers.find()
}

/// Fails when another program comes before the filter, or removes it: libvirt and Open vSwitch
/// replace the qdisc to change a rate.
pub async fn watch(tap: String) -> io::Result<()> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let changes = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
    bind(&changes, &SocketAddrNetlink::new(0, libc::RTMGRP_TC.cast_unsigned()))?;
    let mut readers = spawn_blocking(move || Readers::of(&tap)).await??;
    let mut due = Instant::now();
    loop {
        let is_thorough = drain(&changes)? || due <= Instant::now();
        if is_thorough {
            due = Instant::now() + THOROUGH_EVERY;
        }
        let looked = spawn_blocking(move || look(&mut readers, is_thorough).map(|()| readers));
        readers = looked.await??;
        sleep(LOOK_EVERY).await;
    }
}

fn look(readers: &mut Readers, is_thorough: bool) -> io::Result<()> {
    let leak = if is_thorough {
        let tap = readers.tap.clone();
        let filters = Filters::of(&tap)?;
        if !filters.has_ours() {
            return Err(io::Error::other(format!("another program removed the filter of {tap}")));
        }
        find_rival(&tap, &filters, readers)?
    } else {
        readers.find_quickly()?
    };
    leak.map_or(Ok(()), |why| Err(io::Error::other(why)))
}

/// Whether the kernel has announced a change since the last call.
fn drain(socket: &OwnedFd) -> io::Result<bool> {
    let mut has_changed = false;
    loop {
        match rustix::io::read(socket, &mut [0_u8; 1]) {
            Ok(_) | Err(Errno::NOBUFS) => has_changed = true,
            Err(Errno::AGAIN) => return Ok(has_changed),
            Err(error) => return Err(error.into()),
        }
    }
}
