//! The limits that a migration puts on a domain, and who takes each away if the agent is killed.
//!
//! | limit | taken away by |
//! |---|---|
//! | of the pause | libvirt, which restores what it has read at the beginning of Perform |
//! | of the CPU throttle, and of disk writes | the guard of the status file, or else the next agent |

use std::time::Duration;

use rackferry_libvirt::client::Client;
use rackferry_libvirt::wire::Domain;
use rackferry_migrator::qmp::Qmp;

use super::link::Link;
use crate::host::note::{Note, kinds};
use crate::libvirt::{pid, qemu_version};
use crate::vm::VmDir;

/// QEMU's limit of the pause until the session allows the stop, milliseconds: with it QEMU goes on
/// copying.
pub(super) const HOLDING_MS: u64 = 1;
/// The most of its time that is taken from a guest that writes too fast, and the steps to that,
/// percent.
const THROTTLE: (u8, u8) = (50, 20);
/// QEMU's own values.
const THROTTLE_DEFAULT: (u8, u8) = (99, 10);
/// Exists while QEMU may have [`THROTTLE`]. Asking it would taint the domain.
const THROTTLED: Note<()> = Note::mark(&kinds::THROTTLE_LIMITED);

/// Lets QEMU slow the guest down in larger steps, but only by half.
pub(super) async fn throttle(monitor: &Qmp, dir: &VmDir) -> anyhow::Result<()> {
    THROTTLED.at(dir).save(&()).await?;
    set_throttle(monitor, THROTTLE).await
}

async fn set_throttle(monitor: &Qmp, (most, step): (u8, u8)) -> anyhow::Result<()> {
    // After a time-out QEMU might still carry the command out.
    Ok(monitor.within(Duration::MAX).limit_throttle(most, step).await?)
}

/// Undoes [`throttle`], if that was done. libvirt does not know the limit.
pub(super) async fn unthrottle(monitor: &Qmp, dir: &VmDir) -> anyhow::Result<()> {
    let note = THROTTLED.at(dir);
    if note.exists() {
        set_throttle(monitor, THROTTLE_DEFAULT).await?;
        note.remove()?;
    }
    Ok(())
}

/// Whether [`lift_all`] has something to do.
pub(super) fn are_set(dir: &VmDir) -> bool {
    dir.limits_writes() || THROTTLED.at(dir).exists()
}

/// For a guard whose domain stays: its agent may be dead.
pub(super) async fn lift_all(client: Client, domain: &Domain, dir: &VmDir) -> anyhow::Result<()> {
    // No command here depends on it, and a host may have no default QEMU.
    let version = qemu_version(0);
    let monitor = Link::new(client).await?.monitor(domain, pid(domain), version);
    if dir.limits_writes() {
        // The note stays, for the agent may be setting a limit at this moment.
        monitor.limit_writes(0).await?;
    }
    unthrottle(&monitor, dir).await
}
