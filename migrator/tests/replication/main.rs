//! Replication between real QEMUs, which run without privileges and in QEMU's sandbox.
#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

mod failures;
mod figures;
mod gate;
mod ksm;
mod linux;
mod pair;
mod postcopy;
mod qemu;
mod quick;
mod thin;

/// Whether this machine can replicate; a test that cannot says why and returns.
fn runs_here() -> bool {
    let has_device = std::path::Path::new(rackferry_userfault::DEVICE).exists();
    if !has_device {
        rackferry_test_support::skip("replication needs /dev/userfaultfd");
    }
    has_device && rackferry_tests::runs_here("replication")
}
