//! The QEMUs that tests of the agent run.

use std::path::PathBuf;

use rackferry_agent::spec::Qemu;

/// QEMU 7.2 and 10.0, as far as `cargo xtask setup` has fetched them, and the one of
/// `$RACKFERRY_QEMU`, e.g. `11.1=/opt/qemu/qemu-system-x86_64`.
pub fn qemus() -> Vec<(&'static str, Qemu)> {
    let cache = std::env::var("RACKFERRY_CACHE").unwrap_or("/var/cache/rackferry".to_owned());
    let unpacked = |version: &'static str| {
        let root = PathBuf::from(&cache).join(format!("qemu-{version}/usr"));
        let shared = ["/usr/share/seabios", "/usr/lib/ipxe/qemu", "/usr/share/qemu"];
        let firmware = [root.join("share/qemu")].into_iter().chain(shared.map(PathBuf::from));
        let binary = root.join("bin/qemu-system-x86_64");
        (version, Qemu { binary, firmware: firmware.collect() })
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
                rackferry_test_support::skip(&format!(
                    "no QEMU at {} ({version})",
                    qemu.binary.display()
                ));
            }
            there
        })
        .collect()
}
