//! How end-to-end tests begin.

use rackferry_tests::{Lab, Topology, libvirt, runs_here};

/// Two racks; `None` if the test is skipped on this machine.
pub fn test_lab(hosts_per_rack: u8) -> Option<Lab> {
    runs_here("Lab A").then(|| Lab::up(&Topology::of(hosts_per_rack)).unwrap())
}

/// Like [`test_lab`], for a test that needs libvirt.
pub fn libvirt_lab(hosts_per_rack: u8) -> Option<Lab> {
    libvirt::is_here("libvirt").then(|| Lab::up(&Topology::of(hosts_per_rack)).unwrap())
}

/// Starts libvirt on a-1 and b-1.
pub fn two_libvirts(lab: &Lab) -> [libvirt::Libvirt<'_>; 2] {
    ["a", "b"].map(|rack| libvirt::Libvirt::start(lab, lab.host(rack, 1)).unwrap())
}
