//! What tests of all crates share: daemons and their settings, QEMUs, ports, scripts, waits, and
//! the rule for skipping. `cargo xtask` builds this crate first, so it uses no product crate.
#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

mod daemon;
pub mod http;
pub mod qemu;
pub mod settings;
mod wait;

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::{self, Command};
use std::sync::atomic::{AtomicU32, Ordering};

pub use daemon::Daemon;
pub use wait::{Wait, wait_until};

/// Below the ports that Linux gives to outgoing connections and to `bind` with port 0.
const FIRST_PORT: u32 = 20_000;
const PORTS: u32 = 12_000;
/// Processes with neighbouring IDs begin so many ports apart.
const PORTS_APART: u32 = 499;

/// A loopback port that is free, and that no other test of this process gets, even while its daemon
/// is down.
pub fn free_port() -> u16 {
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    let start = process::id() % PORTS * PORTS_APART;
    let next = |_| FIRST_PORT + (start + TAKEN.fetch_add(1, Ordering::Relaxed)) % PORTS;
    let mut ports = (0..PORTS).map(next).map(|port| u16::try_from(port).unwrap());
    ports.find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok()).unwrap()
}

/// The address of a [`free_port`].
pub fn free_addr() -> String {
    format!("{}:{}", Ipv4Addr::LOCALHOST, free_port())
}

/// Writes a shell script that every user may run.
///
/// A shell writes it: if this process had the file open while another test forks, running it would
/// fail with `ETXTBSY`.
pub fn write_script(path: &Path, script: &str) {
    let mut write = Command::new("sh");
    write.args(["-c", r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod 755 "$0""#]);
    assert!(write.arg(path).arg(script).status().unwrap().success(), "{}", path.display());
}

/// Reports that a test cannot run on this machine. With `CI=true` the test fails instead.
#[track_caller]
pub fn skip(why: &str) {
    let is_ci = std::env::var("CI").is_ok_and(|ci| ci == "true");
    assert!(!is_ci, "this test cannot run: {why}");
    eprintln!("SKIPPED: {why}");
}
