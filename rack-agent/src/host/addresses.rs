//! The IP addresses of this host.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use nix::ifaddrs::getifaddrs;

/// Whether an address can mean the same machine on other hosts and links.
pub(crate) fn reaches_other_hosts(address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(old) => old.is_link_local(),
        IpAddr::V6(new) => new.is_unicast_link_local(),
    };
    !(is_link_local || address.is_loopback() || address.is_unspecified())
}

/// Those that other hosts may reach, IPv4 first.
pub(crate) fn own_addresses() -> io::Result<Vec<IpAddr>> {
    let all = getifaddrs()?.filter_map(|card| {
        let address = card.address?;
        let old = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        old.or(address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
    });
    Ok(BTreeSet::from_iter(all.filter(|it| reaches_other_hosts(*it))).into_iter().collect())
}
