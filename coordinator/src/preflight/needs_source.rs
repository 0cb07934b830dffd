//! VMs that a source would still serve after their move (decision 201). A migration only warns of
//! that. An evacuation refuses them, because its exit code 0 lets the sources be switched off.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use rackferry_fleet::{Fleet, HostName};
use rackferry_proto::v1::{DiskServer, Finding, FindingCode, NetworkDisk, Severity};

use super::warning;

/// The hosts that are to be emptied, each with those of its addresses that are known.
#[derive(Clone, Debug, Default)]
pub struct Emptied(Arc<BTreeMap<HostName, Vec<IpAddr>>>);

impl Emptied {
    /// The hosts of racks and hosts. A place that is a VM has none.
    pub fn of(fleet: &Fleet, places: &[String]) -> Self {
        Self::of_hosts(fleet, fleet.hosts_to_empty(places))
    }

    /// These hosts, with the addresses of their agents.
    pub(super) fn of_hosts(fleet: &Fleet, hosts: BTreeSet<HostName>) -> Self {
        let locate = |host: HostName| {
            let address = fleet.page_addr_of(&host).and_then(|it| it.parse::<SocketAddr>().ok());
            let address = address.map(|it| it.ip().to_canonical()).filter(|it| !it.is_loopback());
            (host, Vec::from_iter(address))
        };
        Self(Arc::new(hosts.into_iter().map(locate).collect()))
    }

    pub(super) fn add_addresses(&mut self, host: &HostName, addresses: &[String]) {
        let known = Arc::make_mut(&mut self.0).entry(host.clone()).or_default();
        known.extend(addresses.iter().filter_map(|it| it.parse::<IpAddr>().ok()));
    }

    pub(super) fn contains(&self, host: &HostName) -> bool {
        self.0.contains_key(host)
    }

    fn host_at(&self, address: &str) -> Option<&HostName> {
        let address = address.parse::<IpAddr>().ok()?;
        self.0.iter().find(|(_, it)| it.contains(&address)).map(|(host, _)| host)
    }

    /// Lets these findings block, if the VM's `host` is to be emptied.
    pub fn block(&self, host: &HostName, findings: &mut [Finding]) {
        if self.contains(host) {
            let needs = findings.iter_mut().filter(|it| it.code() == FindingCode::NeedsSource);
            needs.for_each(|it| it.set_severity(Severity::Blocks));
        }
    }

    /// Names those of these hosts without which a disk is gone, if there are any. The addresses of
    /// the VM's own host count only if that host is `leaving`.
    pub(super) fn servers_of(
        &self,
        leaving: Option<&HostName>,
        servers: &[DiskServer],
        is_at_ceph: bool,
    ) -> Option<String> {
        let all: BTreeSet<&String> = servers.iter().flat_map(|it| &it.addresses).collect();
        let source_at = |address: &String| {
            let is_own = servers.iter().any(|it| it.own_addresses.contains(address));
            let source = if is_own { leaving } else { self.host_at(address) };
            Some(format!("{} at {address}", source?))
        };
        let sources: Vec<String> = all.iter().copied().filter_map(source_at).collect();
        // A Ceph or a Gluster goes on while most of its servers do.
        let is_cluster = is_at_ceph || servers.len() > 1;
        let goes_on = sources.is_empty() || (is_cluster && 2 * sources.len() < all.len());
        (!goes_on).then(|| sources.join(", "))
    }

    /// Warns of the network disks that the VM's `host` serves, or one of these hosts.
    pub fn serving(&self, host: &HostName, disks: &[NetworkDisk]) -> Vec<Finding> {
        let warn = |disk: &NetworkDisk| {
            let sources = self.servers_of(Some(host), &disk.servers, disk.ceph.is_some())?;
            let cause = format!("its network disk {} is served by {sources}", disk.label);
            let fix = "serve the disk from another host first; or move the VM with rackferry \
                       migrate, and keep its server running";
            Some(warning(FindingCode::NeedsSource, &cause, fix))
        };
        disks.iter().filter_map(warn).collect()
    }
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1::CephImage;

    use super::*;

    const OWN: &str = "192.0.2.1";
    const NEIGHBOUR: &str = "192.0.2.2";

    /// The VM runs on a-1, whose agent has another address than its storage network.
    fn rack() -> Emptied {
        let hosts = [("a-1", "198.51.100.1"), ("a-2", NEIGHBOUR)];
        let hosts =
            hosts.map(|(host, at)| (HostName::from(host), vec![at.parse::<IpAddr>().unwrap()]));
        Emptied(Arc::new(BTreeMap::from(hosts)))
    }

    fn severity(emptied: &Emptied, is_ceph: bool, servers: &[&str]) -> Option<Severity> {
        let server = |address: &&str| DiskServer {
            name: (*address).to_owned(),
            addresses: vec![(*address).to_owned()],
            own_addresses: Vec::from_iter((*address == OWN).then(|| OWN.to_owned())),
        };
        let servers = servers.iter().map(server).collect();
        let ceph = is_ceph.then(CephImage::default);
        let host = HostName::from("a-1");
        let mut found =
            emptied.serving(&host, &[NetworkDisk { servers, ceph, ..Default::default() }]);
        emptied.block(&host, &mut found);
        found.first().map(Finding::severity)
    }

    #[test]
    fn a_source_that_serves_a_disk_blocks_an_evacuation_and_no_migration() {
        let (warns, blocks) = (Some(Severity::Warns), Some(Severity::Blocks));
        let [x, y] = ["203.0.113.1", "203.0.113.2"];
        for (case, is_ceph, servers, alone, evacuated) in [
            ("its own host", false, vec![OWN], warns, blocks),
            ("another source", false, vec![NEIGHBOUR], None, blocks),
            ("a server elsewhere", false, vec![x], None, None),
            ("the only monitor", true, vec![OWN], warns, blocks),
            ("one monitor of three", true, vec![OWN, x, y], None, None),
            ("two monitors of three", true, vec![OWN, NEIGHBOUR, x], None, blocks),
            ("only ceph.conf names them", true, Vec::new(), None, None),
        ] {
            assert_eq!(severity(&Emptied::default(), is_ceph, &servers), alone, "{case}");
            assert_eq!(severity(&rack(), is_ceph, &servers), evacuated, "{case}");
        }
    }

    #[test]
    fn an_evacuation_lets_other_warnings_be() {
        let mut found = [FindingCode::File, FindingCode::NeedsSource].map(|it| warning(it, "", ""));
        rack().block(&HostName::from("a-1"), &mut found);
        assert_eq!(found.map(|it| it.severity()), [Severity::Warns, Severity::Blocks]);
    }
}
