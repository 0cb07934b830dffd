//! The parts of `cargo xtask test --long`. Together they run every test.

use anyhow::Result;
use clap::ValueEnum;

use crate::setup;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// What `cargo xtask test` runs.
    Ordinary,
    /// Tests that print figures.
    Measurements,
    /// KVM, RDMA, virtual functions and NFS in Lab B.
    Emulated,
    /// Packages on machines that boot Debian, and under SELinux.
    Packages,
    /// Every kind of domain, kills and power cuts, other releases of libvirt.
    Libvirt,
    /// Carriers and OpenStack.
    Managers,
    /// All other ignored tests.
    Rest,
    /// As `--untouched`.
    Untouched,
    /// As `cargo xtask lab-b --all`.
    Trials,
}

/// An ignored test belongs to the first part that matches it.
const IGNORED: [(Part, &str); 6] = [
    (Part::Measurements, "test(/^(latency|planning|figures|memory|time_left|dashboard)::/)"),
    (Part::Emulated, "test(/in_an_emulated_machine|under_kvm|_nfs|^lab_b::/)"),
    (Part::Packages, "package(xtask)"),
    (Part::Libvirt, "test(/^libvirt::/)"),
    (Part::Managers, "test(/^managers::|openstacksdk/)"),
    (Part::Rest, "all()"),
];

impl Part {
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Selects its ignored tests, in the language of nextest.
    pub fn filter(self) -> Option<String> {
        let at = IGNORED.iter().position(|(part, _)| *part == self)?;
        let filters: Vec<_> = IGNORED[..=at].iter().rev().map(|(_, filter)| *filter).collect();
        Some(filters.join(" - "))
    }

    /// Provides what it needs beyond the ordinary tests.
    pub fn set_up(self) -> Result<()> {
        match self {
            Self::Ordinary | Self::Untouched | Self::Trials => Ok(()),
            Self::Measurements => setup::run_lab_b(),
            Self::Emulated => setup::run_lab_b().and_then(|()| setup::hypervisor()),
            Self::Packages => setup::for_selinux().and_then(|_| setup::for_machines()),
            Self::Libvirt => setup::for_real_guests().and_then(|()| setup::for_other_libvirts()),
            Self::Managers => setup::for_nova(),
            Self::Rest => setup::slurm().and_then(|()| setup::fencing()),
        }
    }
}
