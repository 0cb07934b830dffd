//! The guard of a stopped source's lock (decision 116). libvirt unlocks a domain when the connection
//! that has locked it closes, and then runs the commands that have waited, such as `virsh resume`.
//! So the guard shares that connection, and it outlives the agent.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, send};
use rackferry_libvirt::client::{Client, Error};
use rackferry_libvirt::moves::Departure;
use rackferry_libvirt::wire::{Domain, Packet};

use super::{Guard, Kind, NAME};
use crate::metrics::Fallback;
use crate::vm::VmDir;
use crate::vm::state_dir::note;

pub(super) const KIND: Kind = Kind { name: "lock", failure: Fallback::LockNotKept, is_needed };
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// libvirt hears of the guard after so many looks. By default it asks a client after 5 s of silence.
const LOOKS: u32 = 20;

/// Starts the guard of a locked domain whose stream is noted as sent. It holds the lock when this
/// returns, unless a fallback is reported.
pub(in super::super) fn start(departure: &Departure, dir: &VmDir) {
    let domain = departure.domain();
    let connection = match departure.client().share() {
        Ok(connection) => Some(Arc::new(connection)),
        Err(error) => return KIND.failure.report(&domain.name, error),
    };
    let guard = Guard { connection, ..Guard::new(KIND, domain, dir) };
    tokio::spawn(guard.clone().supervise(guard.spawn_again()));
}

/// Locks a domain that was sent and has lost its lock, and starts the guard of the new lock.
pub(in super::super) async fn take_again(
    client: Client,
    domain: &Domain,
    dir: &VmDir,
) -> Result<(), Error> {
    let mut departure = Departure::left(client, domain, false).await?;
    departure.lock_again().await?;
    start(&departure, dir);
    Ok(())
}

/// Whether a guard holds the domain's lock, for this agent or an earlier one.
pub(in super::super) fn holds(domain: &Domain, dir: &VmDir) -> bool {
    Guard::new(KIND, domain, dir).runs() && is_sent(dir)
}

fn is_needed(dir: &VmDir, _: &Path) -> bool {
    is_sent(dir)
}

/// The note goes before the domain is resumed. A status that cannot be read proves nothing.
fn is_sent(dir: &VmDir) -> bool {
    dir.read_status().map_or_else(|_| dir.may_exist(), |it| note::is_sent(dir, &it.standing))
}

pub(super) fn is_open(connection: BorrowedFd<'_>) -> bool {
    // A hang-up is reported without being asked for.
    poll(&mut [PollFd::new(connection, PollFlags::empty())], PollTimeout::ZERO) != Ok(1)
}

/// The process that keeps the connection on its standard input open, until the domain stays, its
/// QEMU has ended, or libvirt has closed the connection.
pub fn keep_lock(folder: PathBuf) -> Result<()> {
    rustix::thread::set_name(NAME)?;
    let dir = VmDir::at(folder);
    let Some(qemu) = dir.process()? else { return Ok(()) };
    keep(io::stdin().as_fd(), || !qemu.has_ended() && is_sent(&dir))
        .with_context(|| format!("cannot keep the lock of {}", dir.path().display()))
}

/// Reads nothing, because the answers are the agent's. Its signs of life are sent unasked instead.
fn keep(connection: BorrowedFd<'_>, mut is_needed: impl FnMut() -> bool) -> io::Result<()> {
    let sign = Packet::sign_of_life().encode();
    let flags = MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT;
    for look in (0..LOOKS).cycle().take_while(|_| is_open(connection) && is_needed()) {
        if look == 0 {
            match send(connection.as_raw_fd(), &sign, flags) {
                // A daemon that hangs has earlier signs left to read.
                Ok(_) | Err(Errno::EAGAIN) => {}
                Err(Errno::EPIPE | Errno::ECONNRESET) => break,
                Err(error) => return Err(error.into()),
            }
        }
        sleep(LOOK_EVERY);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_guard_shows_that_it_lives_until_it_is_not_needed_or_libvirt_hangs_up() {
        let (ours, mut libvirt) = UnixStream::pair().unwrap();
        let mut needed = [true, false].into_iter();
        keep(ours.as_fd(), || needed.next().unwrap()).unwrap();
        let expected = Packet::ping().pong().unwrap().encode();
        let mut heard = vec![0; expected.len()];
        libvirt.read_exact(&mut heard).unwrap();
        assert_eq!(heard, expected);
        drop(libvirt);
        keep(ours.as_fd(), || true).unwrap();
        assert!(!is_open(ours.as_fd()));
    }
}
