//! The processes that a paused VM waits for, and the agent's own weight beside guests.

use std::fs;

use rackferry_migrator::precedence::{Precedence, defer_to_guests};

use super::VmDir;
use crate::host::process::Process;
use crate::metrics::Fallback;

/// The precedence of a VM's QEMU, this agent and libvirt's daemon.
pub fn of(vm: &str, dir: &VmDir, qemu: Option<u32>) -> Precedence {
    with_daemons(vm, qemu).noting(dir.path().join("nice"))
}

/// Lets this agent's copies give way to guests, until it ends.
pub async fn defer() {
    defer_to_guests(|why| Fallback::CpuPriority.report("-", why)).await;
}

/// Ends what a killed agent has left of the daemons' precedence: its VM may be gone.
pub(super) fn end_of_daemons() {
    with_daemons("-", None).end_of_before();
}

fn with_daemons(vm: &str, qemu: Option<u32>) -> Precedence {
    // Not the peer of its socket: that is systemd.
    let libvirt = ["virtqemud", "libvirtd"].into_iter().filter_map(|name| {
        let pid = fs::read_to_string(format!("/run/{name}.pid")).ok()?.trim().parse().ok()?;
        (Process::of(pid).name().ok()? == name).then_some(pid)
    });
    Precedence::of(qemu)
        .with_daemons(libvirt.chain([std::process::id()]))
        .reporting(vm, |vm, why| Fallback::CpuPriority.report(vm, why))
}
