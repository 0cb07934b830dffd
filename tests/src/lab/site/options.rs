//! The settings of a site that tests vary.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::image::Qemu;
use crate::libvirt;

/// Settings of a site that tests vary.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Bytes of guest memory a host may hand out, MiB.
    pub guest_memory_mib: u64,
    /// VMs that leave a host at a time.
    pub outgoing_per_host: u32,
    /// VMs that arrive at a host at a time.
    pub incoming_per_host: u32,
    /// VMs that move at a time.
    pub moves_total: u32,
    /// VMs of a host stopped at a time.
    pub switchovers_per_host: u32,
    /// VMs stopped at a time.
    pub switchovers_total: u32,
    /// QEMU of the hosts of rack `a` and of rack `b`.
    pub qemu: [Qemu; 2],
    /// What `[scan]` has in the settings of the agents of rack `a` and of rack `b`; empty: nothing.
    pub scan: [&'static str; 2],
    /// What the settings of the agents of rack `a` and of rack `b` have beside what the lab needs,
    /// whole lines; empty: nothing.
    pub agent: [&'static str; 2],
    /// What the settings of the coordinators have beside what the lab needs, whole sections; empty:
    /// nothing.
    pub coordinator: &'static str,
    /// The hosts have libvirt daemons ([`crate::libvirt`]), and their agents manage the domains.
    pub libvirt: bool,
    /// The agents find the daemons' sockets and files, although a manager has the domains.
    pub sees_libvirt: bool,
    /// Each agent has its own folder at [`super::Site::local_disks`].
    pub local_disks: bool,
    /// The label of the domains that agents manage; none: all.
    pub label: Option<&'static str>,
    /// Devices that VMs may have beside those of the lab's guests.
    pub may_have: &'static [&'static str],
    /// Other arguments that their QEMUs may have, as a policy names them.
    pub may_use: &'static [&'static str],
    /// `RACKFERRY_LOG` of the daemons.
    pub log: String,
    /// Agents choose a random rung for every batch, if they are debug builds.
    pub random_rungs: bool,
    /// Every link is TLS, as it is unless an operator wants otherwise.
    pub tls: bool,
    /// The RDMA device of all hosts, if they have one.
    pub rdma: Option<String>,
    /// They use it over the core link, too.
    pub rdma_core: bool,
    /// The folder that has our programs.
    pub programs: PathBuf,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            guest_memory_mib: 8192,
            outgoing_per_host: 2,
            incoming_per_host: 2,
            moves_total: 64,
            switchovers_per_host: 2,
            switchovers_total: 4,
            qemu: [Qemu::V10_0; 2],
            scan: [""; 2],
            agent: [""; 2],
            coordinator: "",
            libvirt: false,
            sees_libvirt: false,
            local_disks: false,
            label: None,
            may_have: &[],
            may_use: &[],
            log: "info".into(),
            random_rungs: false,
            tls: true,
            rdma: None,
            rdma_core: false,
            programs: programs(),
        }
    }
}

impl Settings {
    /// VMs leave each rack by so many pipelines.
    pub fn with_pipelines(counts: [u8; 2]) -> Self {
        Self {
            agent: counts.map(|count| &*format!("multifd_channels = {count}").leak()),
            ..Self::default()
        }
    }

    /// Every agent manages the domains of its host.
    pub fn with_libvirt() -> Self {
        Self { qemu: [libvirt::QEMU; 2], libvirt: true, ..Self::default() }
    }

    /// Every agent carries the migrations of others.
    /// They deduplicate even on the lab's unshaped links.
    pub fn with_carriers() -> Self {
        Self {
            agent: ["carrier = { divert = \"pre-copy\", prefer = \"bytes\" }"; 2],
            ..Self::default()
        }
    }

    pub fn with_default_carriers() -> Self {
        Self { agent: ["carrier = { divert = \"pre-copy\" }"; 2], ..Self::default() }
    }

    /// One of our programs.
    pub fn program(&self, name: &str) -> Command {
        Command::new(self.programs.join(name))
    }
}

/// The folder of our programs, as built by `cargo xtask test` or named by `RACKFERRY_BIN`.
fn programs() -> PathBuf {
    let built = || {
        let root =
            Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests lies below the root");
        let target =
            std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from);
        target.join("release")
    };
    std::env::var_os("RACKFERRY_BIN").map_or_else(built, PathBuf::from)
}
