//! Where the server of a network disk is, as seen from this host. A disk without an ID goes only to
//! a host that finds its server at the same addresses (decision 157).

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use rackferry_libvirt::disks::remotes;
use rackferry_libvirt::needs::Needs;
use rackferry_proto::v1::{DiskServer, Finding};
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::host::addresses::{own_addresses, reaches_other_hosts};
use crate::migration::preflight::needs_source;

/// A resolver asks its second name server after 5 s.
const RESOLVED_WITHIN: Duration = Duration::from_secs(8);

/// The name in `NAME`, `NAME:PORT` or `[ADDRESS]:PORT`.
pub fn without_port(server: &str) -> &str {
    let name = match server.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => server.split(':').next(),
    };
    name.unwrap_or_default()
}

/// The addresses that QEMU would try on this host, sorted.
pub async fn resolve(name: &str) -> io::Result<Vec<String>> {
    let found = timeout(RESOLVED_WITHIN, lookup_host((name, 0))).await??;
    let found = BTreeSet::from_iter(found.map(|it| it.ip().to_canonical()));
    Ok(found.iter().map(IpAddr::to_string).collect())
}

/// Those of `addresses` that this host has itself.
pub fn own(addresses: &[String]) -> io::Result<Vec<String>> {
    let own = own_addresses()?.into_iter().map(|it| it.to_string());
    Ok(own.filter(|it| addresses.contains(it)).collect())
}

/// Warns of each of a domain's [`unlisted`] servers that is this host.
pub async fn here(xml: &str) -> Vec<Finding> {
    let one = |(what, name): (String, String)| async move {
        // A name that this host does not find is not its own.
        let cause = match own(&resolve(&name).await.ok()?) {
            Ok(own) => format!("{what} is served by its own host, at {}", own.first()?),
            Err(why) => format!("it is not known whether its own host serves {what}: {why}"),
        };
        Some(needs_source::finding(cause))
    };
    join_all(unlisted(xml).into_iter().map(one)).await.into_iter().flatten().collect()
}

/// The servers that the list of its network disks lacks, each after what it serves: those of ports,
/// of interfaces, and of disks that are only read. Other checks report an XML that is not understood.
fn unlisted(xml: &str) -> Vec<(String, String)> {
    let peers = Needs::read(xml).unwrap_or_default().peers.into_iter();
    let mut all = Vec::from_iter(peers.map(|name| ("a port or an interface".to_owned(), name)));
    for disk in remotes(xml).unwrap_or_default() {
        if disk.protocol != "rbd" && !disk.matters() {
            let what = format!("its network disk {disk}");
            all.extend(disk.servers.iter().map(|it| (what.clone(), without_port(it).to_owned())));
        }
    }
    all
}

/// Whether its name leads to an address that means another machine on each host or link.
pub fn is_host_relative(server: &DiskServer) -> bool {
    server.addresses.iter().any(|it| it.parse().is_ok_and(|it| !reaches_other_hosts(it)))
}

/// Why this host may reach another server under that name, if it may.
pub async fn doubt(server: &DiskServer) -> Option<String> {
    match resolve(&server.name).await.and_then(|here| Ok((own(&here)?, here))) {
        Ok((own, here)) => difference(server, &here, &own),
        Err(error) => Some(format!("{} is not found here: {error}", server.name)),
    }
}

fn difference(server: &DiskServer, here: &[String], own: &[String]) -> Option<String> {
    let DiskServer { name, addresses, own_addresses } = server;
    if addresses.is_empty() {
        return Some(format!("the VM's host has not found {name}"));
    }
    if let Some(other) = here.iter().find(|it| !addresses.contains(it)) {
        let there = addresses.join(", ");
        return Some(format!("{name} is {other} here, but {there} on the VM's host"));
    }
    let twice = own.iter().find(|it| own_addresses.contains(it))?;
    Some(format!("both hosts have the address {twice} themselves"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_servers_of_ports_interfaces_and_read_only_disks_are_found() {
        let xml = "<domain><devices>
            <disk><source protocol='nbd'><host name='listed'/></source><target dev='vda'/></disk>
            <disk><source protocol='nbd'><host name='iso' port='1'/></source><target dev='vdb'/><readonly/></disk>
            <interface type='client'><source address='192.0.2.1' port='1'/></interface>
            <serial type='tcp'><source mode='connect' host='console' service='1'/></serial>
            <serial type='tcp'><source mode='bind' host='192.0.2.2' service='1'/></serial>
            </devices></domain>";
        let names = Vec::from_iter(unlisted(xml).into_iter().map(|(_, name)| name));
        assert_eq!(names, ["192.0.2.1", "console", "iso"]);
    }

    #[test]
    fn a_server_is_the_same_only_at_addresses_that_the_vms_host_has_found_too() {
        let list = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
        // Each host's addresses of the name are followed by those that it has itself.
        for (case, [addresses, own_addresses, here, own], is_doubted) in [
            ("one server", ["a", "", "a", ""], false),
            ("one of its addresses", ["a b", "", "b", ""], false),
            ("the source serves it", ["a", "a", "a", ""], false),
            ("the target serves it", ["a", "", "a", "a"], false),
            ("each rack has its own", ["a", "", "b", ""], true),
            ("a further server", ["a", "", "a b", ""], true),
            ("a bridge that each host has", ["a", "a", "a", "a"], true),
            ("the source does not know it", ["", "", "a", ""], true),
        ] {
            let (addresses, own_addresses) = (list(addresses), list(own_addresses));
            let server = DiskServer { name: "san".into(), addresses, own_addresses };
            let found = difference(&server, &list(here), &list(own));
            assert_eq!(found.is_some(), is_doubted, "{case}: {found:?}");
        }
    }
}
