//! Storage on the network, and how the inventory names what a rack reaches without the core.

use std::collections::BTreeMap;
use std::fmt;

use crate::VmName;

/// Where network disks lie: a pool of Ceph, a target of iSCSI, or an export of NBD.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetworkStorage {
    /// `rbd`, `iscsi` or `nbd`.
    pub protocol: String,
    /// As the disk names them, each with its port if it has one.
    pub servers: Vec<String>,
    /// The pool with its namespace, the target, or the export.
    pub name: String,
}

impl NetworkStorage {
    /// Where the image of this name lies; none if agents cannot read its protocol.
    #[must_use]
    pub fn of_image(protocol: &str, servers: &[String], image: &str) -> Option<Self> {
        let name = match (protocol, image.rsplit_once('/')) {
            ("rbd" | "iscsi", Some((outer, _))) => outer,
            ("rbd" | "iscsi" | "nbd", _) => image,
            _ => return None,
        };
        Some(Self { protocol: protocol.into(), servers: servers.into(), name: name.into() })
    }

    /// Whether an entry of a rack's `storage` means storage on the network, and no folder.
    #[must_use]
    pub fn is_entry(entry: &str) -> bool {
        parts(entry).is_some()
    }

    /// Whether one of the entries names it: by its name, by one of its servers, or by both.
    #[must_use]
    pub fn is_among(&self, entries: &[String]) -> bool {
        entries.iter().filter_map(|entry| parts(entry)).any(|(protocol, path)| {
            let (server, rest) = path.split_once('/').unwrap_or((path, ""));
            let is_served = self.servers.iter().any(|own| is_same_server(own, server));
            protocol == self.protocol
                && (self.lies_in(path) || (is_served && (rest.is_empty() || self.lies_in(rest))))
        })
    }

    fn lies_in(&self, path: &str) -> bool {
        self.name.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

/// The usual entry for it.
impl fmt::Display for NetworkStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.servers.first().filter(|it| self.protocol != "rbd" && !it.is_empty()) {
            Some(server) => write!(f, "{}://{server}", self.protocol),
            None => write!(f, "{}:{}", self.protocol, self.name),
        }
    }
}

/// The protocol of an entry, and what follows it.
fn parts(entry: &str) -> Option<(&str, &str)> {
    let (protocol, path) = match entry.split_once(':')? {
        ("ceph", path) => ("rbd", path),
        (protocol @ ("rbd" | "iscsi" | "nbd"), path) => (protocol, path),
        _ => return None,
    };
    let path = path.trim_matches('/');
    (!path.is_empty() && !path.contains(char::is_whitespace)).then_some((protocol, path))
}

/// Ports count only if both have one.
fn is_same_server(one: &str, other: &str) -> bool {
    let has_port = |long: &str, short: &str| {
        long.rsplit_once(':').is_some_and(|(name, _)| name.eq_ignore_ascii_case(short))
    };
    one.eq_ignore_ascii_case(other) || has_port(one, other) || has_port(other, one)
}

/// The VMs of a host that have disks on one storage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StorageUse {
    /// Where the disks lie.
    pub storage: NetworkStorage,
    /// The memory of each of these VMs.
    pub memory_bytes: BTreeMap<VmName, u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(protocol: &str, server: &str, image: &str) -> NetworkStorage {
        NetworkStorage::of_image(protocol, &[server.to_owned()], image).unwrap()
    }

    #[test]
    fn storage_is_named_by_its_pool_or_its_server() {
        let named = |storage: &NetworkStorage, entry: &str| storage.is_among(&[entry.to_owned()]);
        let pool = at("rbd", "mon:6789", "vms/shop/db");
        for entry in ["rbd:vms", "ceph:vms/shop", "rbd://vms", "rbd://mon", "rbd://MON:6789/vms/"] {
            assert!(named(&pool, entry), "{entry}");
        }
        for entry in ["rbd:vm", "rbd:vms/lab", "nbd:vms", "rbd://mon/other", "rbd://mon:1", "/vms"]
        {
            assert!(!named(&pool, entry), "{entry}");
        }
        let unit = at("iscsi", "[fd00::1]:3260", "iqn.2026-01.org:vms/1");
        assert!(named(&unit, "iscsi://[fd00::1]") && named(&unit, "iscsi:iqn.2026-01.org:vms"));
        for storage in [pool, unit, at("nbd", "san", "")] {
            assert!(named(&storage, &storage.to_string()), "{storage}");
        }
        assert_eq!(NetworkStorage::of_image("https", &[], "a/b"), None);
        assert!(!["rbd:", "nfs://a", "vms"].into_iter().any(NetworkStorage::is_entry));
    }
}
