//! The VMs of other hosts that a source serves, whoever manages them and however they came there
//! (decision 213). Sources are not called empty while there are any.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::join_all;
use rackferry_fleet::{Connection, Fleet, HostName, StayingVm};
use rackferry_proto::v1::{CheckReport, CheckSource, FindingCode, NetworkDisk};
use tokio::time::timeout;

use super::Emptied;
use crate::{driver::Handle, gate::Away, questions::Question};

/// Asks an agent for the servers of all its host's VMs. An agent of 0.5 finds no VM of this name.
const ALL_VMS: &str = "*";
/// An agent reads files for 5 s at most, and waits for name servers for 8 s.
const WITHIN: Duration = Duration::from_secs(15);
/// No more VMs are named.
const NAMED: usize = 64;

/// What each host has answered. The report is empty if there was no answer.
type Reports = BTreeMap<HostName, CheckReport>;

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
) -> (HostName, CheckReport) {
    let Some(whom) = whom else { return (host, CheckReport::default()) };
    let question = Question::Source(CheckSource { vm: ALL_VMS.into(), ..CheckSource::default() });
    let report = timeout(WITHIN, handle.check(whom, question)).await;
    (host, report.ok().flatten().unwrap_or_default())
}

/// The entry that stands for the host itself, and what its VMs use.
fn parts(report: &CheckReport) -> Option<(&NetworkDisk, &[NetworkDisk])> {
    report.network_disks.split_first()
}

fn judge(mut emptied: Emptied, reports: &Reports) -> Vec<StayingVm> {
    let (sources, others): (Vec<_>, Vec<_>) =
        reports.iter().partition(|(host, _)| emptied.contains(host));
    let mut server = None;
    for (host, report) in sources {
        let Some((itself, _)) = parts(report) else { continue };
        for it in &itself.servers {
            emptied.add_addresses(host, &it.own_addresses);
        }
        let clients = report.findings.iter().find(|it| it.code() == FindingCode::NeedsSource);
        server = server.or(clients.map(|it| format!("{host} {}", it.cause)));
    }
    let mut found = Vec::new();
    for (host, report) in others {
        let mut add = |vm: &str, why: String| {
            found.push(StayingVm::new(vm.into(), Some(host.clone()), why));
        };
        let silent = "its agent does not answer, or is too old";
        let (doubt, used) =
            parts(report).map_or((silent, &[][..]), |(itself, used)| (&*itself.why_no_id, used));
        // QEMU may have a file open twice.
        let served = used.iter().filter_map(|it| Some((&it.label, emptied.servers_of(None, it)?)));
        for (label, by) in served.collect::<BTreeSet<_>>() {
            let (vm, what) = label.split_once(": ").unwrap_or(("a VM", label.as_str()));
            add(vm, format!("{what} is served by {by}; serve it from another host first"));
        }
        // A silent host must not hold up the evacuation of hosts that serve nobody.
        if let Some(server) = server.as_ref().filter(|_| !doubt.is_empty()) {
            add("its VMs", format!("{server}, and they may be among them: {doubt}"));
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
    use rackferry_proto::v1::DiskServer;

    use super::*;
    use crate::preflight::warning;

    const STORAGE: &str = "192.0.2.1";
    const BRIDGE: &str = "192.168.122.1";

    /// Of a host with these addresses, whose VM has a disk at these servers.
    fn report(own: &[&str], servers: &[&str]) -> CheckReport {
        let list = |all: &[&str]| Vec::from_iter(all.iter().map(ToString::to_string));
        let server = |at: &&str| DiskServer {
            addresses: list(&[*at]),
            own_addresses: if own.contains(at) { list(&[*at]) } else { Vec::new() },
            ..Default::default()
        };
        let itself = vec![DiskServer { own_addresses: list(own), ..Default::default() }];
        let disk = |label: &str, servers| NetworkDisk {
            label: label.to_owned(),
            servers,
            ..Default::default()
        };
        let used = disk("db: its disk", servers.iter().map(server).collect());
        CheckReport { network_disks: vec![disk("", itself), used], ..Default::default() }
    }

    fn named(source: CheckReport, other: CheckReport) -> Vec<String> {
        let mut emptied = Emptied::default();
        emptied.add_addresses(&HostName::from("a-1"), &[]);
        let reports = [(HostName::from("a-1"), source), (HostName::from("b-1"), other)];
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
            let found = named(report(&[STORAGE, BRIDGE], &[STORAGE]), report(&[BRIDGE], &servers));
            assert_eq!(found, Vec::from_iter(is_named.then_some("db")), "{case}");
        }
    }

    #[test]
    fn a_silent_host_counts_only_while_a_source_has_clients() {
        let mut source = report(&[STORAGE], &[]);
        assert!(named(source.clone(), CheckReport::default()).is_empty());
        source.findings.push(warning(FindingCode::NeedsSource, "has clients", ""));
        assert_eq!(named(source.clone(), CheckReport::default()), ["its VMs"]);
        assert!(named(source, report(&[], &[])).is_empty());
    }
}
