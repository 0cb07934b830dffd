//! What a pair leaves in the taps of its VM.

use std::io;
use std::process::Stdio;

use anyhow::{Context, Result};
use rackferry_migrator::replication::OutputGate;
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};
use tokio::process::Command;
use tokio::task::spawn_blocking;

use crate::host::process::Process;
use crate::host::scope;
use crate::metrics::Fallback;
use crate::vm::Vm;

/// More than a tap's queue holds. A flood must not delay the failover.
const FRAMES_MAX: usize = 1 << 16;
const GUARD: &str = include_str!("keep_tap.sh");

/// Starts a guard for each filter of a gate, so that the next VM at that tap is not mute if the agent
/// is away. `qemu` is the primary's process.
pub fn keep(vm: &Vm, gate: &OutputGate, qemu: u32) {
    for tap in gate.taps() {
        let mut command = Command::new("sh");
        command.args(["-c", GUARD, "rackferry-keep-tap", tap]);
        command.args([qemu, std::process::id()].map(|pid| pid.to_string()));
        match command.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0).spawn() {
            Ok(guard) => drop(guard.id().map(|pid| tokio::spawn(scope::for_guard("tap", pid)))),
            Err(error) => {
                let why = format!("cannot start the guard of the filter at {tap}: {error}");
                Fallback::GuardMissing.report(vm.name(), why);
            }
        }
    }
}

/// Removes the gates of primaries that have ended. A persistent tap would keep them.
pub async fn free() -> Result<()> {
    Ok(OutputGate::remove_abandoned().await?)
}

/// Discards the frames that wait in a backup's taps and macvtaps. Its QEMU does not read them, so
/// they keep the first ones that they were sent. The guest has received those on the primary.
pub async fn empty(vm: &Vm) -> Result<()> {
    let process = vm.process().context("its process is not known")?;
    let pid = process.id().pid;
    let pidfd = process.pidfd()?;
    let empty = move || {
        for descriptor in Process::of(pid).descriptors()? {
            let is_tap = descriptor.name().is_ok_and(|it| {
                it.ends_with("net/tun") || it.to_string_lossy().starts_with("/dev/tap")
            });
            if !is_tap {
                continue;
            }
            let tap = pidfd_getfd(&pidfd, descriptor.number, PidfdGetfdFlags::empty())?;
            if fcntl_getfl(&tap)?.contains(OFlags::NONBLOCK) {
                // A short read discards the rest of its frame. An empty or unused queue fails.
                let mut frame = [0; 128];
                (0..FRAMES_MAX).find(|_| rustix::io::read(&tap, &mut frame).is_err());
            }
        }
        io::Result::Ok(())
    };
    Ok(spawn_blocking(empty).await??)
}
