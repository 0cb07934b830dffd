//! The QEMUs that tests of the agent run.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rackferry_agent::spec::Qemu;
use rackferry_migrator::qmp::Qmp;
use rackferry_test_support::{Daemon, qemu, skip};

/// QEMU 7.2 and 10.0, as far as `cargo xtask setup` has fetched them, and the one of
/// `$RACKFERRY_QEMU`, e.g. `11.1=/opt/qemu/qemu-system-x86_64`.
pub fn qemus() -> Vec<(&'static str, Qemu)> {
    let unpacked = |version: &'static str| {
        let fetched: qemu::Qemu = version.parse().unwrap();
        (version, Qemu { binary: fetched.binary(), firmware: fetched.firmware() })
    };
    let own = std::env::var("RACKFERRY_QEMU").unwrap_or_default().leak();
    let own = own
        .split_once('=')
        .map(|(version, binary)| (version, Qemu { binary: binary.into(), firmware: Vec::new() }));
    ["7.2", "10.0"]
        .map(unpacked)
        .into_iter()
        .chain(own)
        .filter(|(version, qemu)| {
            let there = qemu.binary.exists();
            if !there {
                skip(&format!("no QEMU at {} ({version})", qemu.binary.display()));
            }
            there
        })
        .collect()
}

/// Starts a QEMU outside of Rackferry, and waits for its monitor.
pub async fn start(
    qemu: &Qemu,
    monitor: &Path,
    configure: impl FnOnce(&mut Command) -> &mut Command,
) -> (Daemon, Qmp) {
    let mut command = qemu::command(&qemu.binary, &qemu.firmware, monitor);
    let process = Daemon::spawn(configure(&mut command).stdin(Stdio::null()));
    (process, Qmp::connect_within(monitor, Duration::from_secs(30)).await.unwrap())
}
