//! libvirt on every host of the lab, and its own migration.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{Libvirt, QEMU, Release};
use crate::lab::Lab;
use crate::lab::site::Site;
use crate::lab::topology::Host;
use crate::lab::vm::VmDef;

/// A daemon on each host.
#[derive(Debug)]
pub struct Libvirts<'a>(Vec<Libvirt<'a>>);

impl<'a> Libvirts<'a> {
    /// Starts them. Agents that are to manage their domains come later.
    pub fn start(lab: &'a Lab) -> Result<Self> {
        Self::start_with(lab, Release::default())
    }

    /// Starts the daemons of this release of libvirt.
    pub fn start_with(lab: &'a Lab, release: Release) -> Result<Self> {
        let start = |host| Libvirt::start_with(lab, host, release, QEMU);
        lab.hosts().iter().map(start).collect::<Result<_>>().map(Self)
    }

    pub fn all(&self) -> &[Libvirt<'a>] {
        &self.0
    }

    /// The daemon of a host.
    pub fn of(&self, host: &Host) -> Result<&Libvirt<'a>> {
        let found = self.0.iter().find(|libvirt| libvirt.host == *host);
        found.with_context(|| format!("{} has no libvirt", host.name()))
    }

    /// What `virsh list` prints on each host.
    pub fn list(&self) -> Result<String> {
        let list = |libvirt: &Libvirt| {
            Ok(format!("{}$ virsh list\n{}\n", libvirt.host.name(), libvirt.virsh(&["list"])?))
        };
        self.0.iter().map(list).collect()
    }

    /// Moves a domain as libvirt does it, over the network of pages. Its pause by libvirt's own
    /// word, milliseconds.
    pub fn migrate(&self, domain: &str, from: &Host, to: &Host) -> Result<u64> {
        self.migrate_with(domain, from, to, &[])?;
        let told = self.of(to)?.virsh(&["domjobinfo", "--completed", domain])?;
        downtime_ms(&told).with_context(|| format!("no pause in: {told}"))
    }

    /// Runs `virsh migrate --live` with more options.
    pub fn migrate_with(
        &self,
        domain: &str,
        from: &Host,
        to: &Host,
        options: &[&str],
    ) -> Result<()> {
        self.of(from)?.migrate_to(self.of(to)?, domain, options)
    }

    /// Fails unless each of these domains runs on one host, and no other host knows it.
    pub fn assert_once(&self, domains: &[&str]) -> Result<()> {
        for domain in domains {
            let known = self.0.iter().filter_map(|libvirt| libvirt.state_of(domain));
            let known: Vec<String> = known.collect();
            ensure!(known == ["running"], "{domain} is {known:?}");
        }
        Ok(())
    }
}

impl Libvirt<'_> {
    /// Moves a domain and its definition by `virsh migrate --live`, over the network of pages.
    pub fn migrate_to(&self, to: &Libvirt<'_>, domain: &str, options: &[&str]) -> Result<()> {
        let (daemon, stream) = (to.uri(), format!("tcp://{}", to.host.address));
        let order = ["migrate", "--live", "--persistent", "--undefinesource", domain];
        let places = ["--desturi", &daemon, "--migrateuri", &stream];
        self.virsh(&[&order[..], &places, options].concat()).map(drop)
    }
}

/// Boots VMs, `at_once` at a time, until all are ready and the coordinator knows them: domains if
/// there is libvirt, else VMs of agents.
pub fn boot(
    libvirt: Option<&Libvirts>,
    site: &Site,
    vms: &[(Host, VmDef)],
    at_once: usize,
    limit: Duration,
) -> Result<()> {
    let Some(libvirt) = libvirt else { return site.boot(vms, at_once, limit) };
    site.boot_by(vms, at_once, limit, |host, def| libvirt.of(host)?.start_domain(def))?;
    site.wait_listed(&vms.iter().map(|(_, def)| def.name.as_str()).collect::<Vec<_>>())
}

fn downtime_ms(told: &str) -> Option<u64> {
    let line = told.lines().find_map(|line| line.strip_prefix("Total downtime:"))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn finds_the_pause_among_what_libvirt_tells_of_a_move() {
        let told = "Job type:         Completed   \nTotal downtime:   31           ms\n";
        assert_eq!(super::downtime_ms(told), Some(31));
        assert_eq!(super::downtime_ms("Job type:         None\n"), None);
    }
}
