//! The VMs of other hosts that a source serves, whoever manages them and however they came there
//! (decision 213). Sources are not called empty while there are any.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::join_all;
use rackferry_fleet::{Connection, Fleet, HostName, StayingVm};
use rackferry_proto::v1::{CheckSource, HostServers};
use tokio::time::timeout;

use super::Emptied;
use crate::{driver::Handle, gate::Away, questions::Question};

/// An agent reads files for 5 s at most, and waits for name servers for 8 s.
const WITHIN: Duration = Duration::from_secs(15);
/// No more VMs are named.
const NAMED: usize = 64;

/// What each host has answered, if it has given a list.
type Reports = BTreeMap<HostName, Option<HostServers>>;

/// What needs these hosts, or may need them, although it runs elsewhere. Cancel safe.
pub async fn by(handle: &Handle, sources: &BTreeSet<HostName>) -> Result<Vec<StayingVm>, Away> {
    if sources.is_empty() {
        return Ok(Vec::new());
    }
    let sources = sources.clone();
    let look = move |fleet: &Fleet, _| (Emptied::of_hosts(fleet, sources), with_vms(fleet));
    let (emptied, hosts) = handle.ask(look).await?;
    let answers = join_all(hosts.into_iter().map(|(host, whom)| answer(handle, host, whom))).await;
    Ok(judge(emptied, &Reports::from_iter(answers)))
}

/// The hosts on which VMs may run.
fn with_vms(fleet: &Fleet) -> Vec<(HostName, Option<Connection>)> {
    let mut hosts = fleet.hosts();
    hosts.retain(|it| !it.declared_dead && (it.connection.is_some() || it.vms > 0));
    hosts.into_iter().map(|host| (host.name, host.connection)).collect()
}

async fn answer(
    handle: &Handle,
    host: HostName,
    whom: Option<Connection>,
) -> (HostName, Option<HostServers>) {
    let Some(whom) = whom else { return (host, None) };
    let question = Question::Source(CheckSource { servers: true, ..CheckSource::default() });
    let report = timeout(WITHIN, handle.check(whom, question)).await;
    (host, report.ok().flatten().and_then(|it| it.servers))
}

fn judge(mut emptied: Emptied, reports: &Reports) -> Vec<StayingVm> {
    let (sources, others): (Vec<_>, Vec<_>) =
        reports.iter().partition(|(host, _)| emptied.contains(host));
    let mut server = None;
    for (host, report) in sources {
        let Some(report) = report else { continue };
        emptied.add_addresses(host, &report.own_addresses);
        server = server.or(report.may_have_clients.then_some(host));
    }
    let doubts = vec!["its agent does not answer, or is too old".to_owned()];
    let silent = HostServers { doubts, ..HostServers::default() };
    let mut found = Vec::new();
    for (host, report) in others {
        let mut add = |vm: &str, why: String| {
            found.push(StayingVm::new(vm.into(), Some(host.clone()), why));
        };
        let HostServers { used, doubts, .. } = report.as_ref().unwrap_or(&silent);
        // QEMU may have a file open twice.
        let served = used.iter().filter_map(|it| {
            Some((&it.vm, &it.what, emptied.servers_of(None, &it.servers, it.at_ceph)?))
        });
        for (vm, what, by) in served.collect::<BTreeSet<_>>() {
            add(vm, format!("{what} is served by {by}; serve it from another host first"));
        }
        // A silent host must not hold up the evacuation of hosts that serve nobody.
        if let Some(server) = server.filter(|_| !doubts.is_empty()) {
            let doubts = doubts.join("; ");
            add(
                "its VMs",
                format!("they may be clients of NFS, iSCSI or NBD on {server}: {doubts}"),
            );
        }
    }
    if found.len() > NAMED {
        let more = format!("{} more", found.split_off(NAMED).len());
        found.push(StayingVm::new(more.as_str().into(), None, "they need a source too".to_owned()));
    }
    found
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1::{DiskServer, UsedServers};

    use super::*;

    const STORAGE: &str = "192.0.2.1";
    const BRIDGE: &str = "192.168.122.1";

    /// The report of a host with these addresses, whose VM has a disk at these servers.
    fn report(own: &[&str], servers: &[&str]) -> HostServers {
        let list = |all: &[&str]| Vec::from_iter(all.iter().map(ToString::to_string));
        let server = |at: &&str| DiskServer {
            addresses: list(&[*at]),
            own_addresses: if own.contains(at) { list(&[*at]) } else { Vec::new() },
            ..Default::default()
        };
        let servers = servers.iter().map(server).collect();
        let used = vec![UsedServers { vm: "db".to_owned(), servers, ..Default::default() }];
        HostServers { own_addresses: list(own), used, ..Default::default() }
    }

    fn named(source: HostServers, other: Option<HostServers>) -> Vec<String> {
        let mut emptied = Emptied::default();
        emptied.add_addresses(&HostName::from("a-1"), &[]);
        let reports = [(HostName::from("a-1"), Some(source)), (HostName::from("b-1"), other)];
        judge(emptied, &Reports::from(reports)).iter().map(|it| it.vm.to_string()).collect()
    }

    #[test]
    fn a_vm_of_another_host_is_named_if_it_needs_a_source() {
        let [x, y] = ["203.0.113.1", "203.0.113.2"];
        for (case, servers, is_named) in [
            ("any address of the source", vec![STORAGE], true),
            ("a server elsewhere", vec![x], false),
            ("a bridge that each host has", vec![BRIDGE], false),
            ("one monitor of three", vec![STORAGE, x, y], false),
            ("one monitor of two", vec![STORAGE, x], true),
        ] {
            let found =
                named(report(&[STORAGE, BRIDGE], &[STORAGE]), Some(report(&[BRIDGE], &servers)));
            assert_eq!(found, Vec::from_iter(is_named.then_some("db")), "{case}");
        }
    }

    #[test]
    fn a_silent_host_counts_only_while_a_source_has_clients() {
        let mut source = report(&[STORAGE], &[]);
        assert!(named(source.clone(), None).is_empty());
        source.may_have_clients = true;
        assert_eq!(named(source.clone(), None), ["its VMs"]);
        assert!(named(source, Some(report(&[], &[]))).is_empty());
    }
}
