//! Names of hosts, racks, VMs and links, and their rules.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The longest name that a program takes from another one, in bytes.
pub const RECEIVED_NAME_LIMIT: usize = 255;

/// The longest name in a file that people write (inventory, VM spec), in bytes.
pub const WRITTEN_NAME_LIMIT: usize = 63;

/// The most racks, hosts or links that a request names.
pub const PLACES_LIMIT: usize = 1000;

/// The most VMs that a request moves or excludes: as many as fit into a message.
pub const VMS_LIMIT: usize = 20_000;

/// In place of a host's name: a token for all new hosts.
pub const ANY_HOST: &str = "*";

/// Whether a name is taken from another program: 1 to 255 bytes, no control characters.
pub fn is_received_name(text: &str) -> bool {
    (1..=RECEIVED_NAME_LIMIT).contains(&text.len()) && !text.chars().any(char::is_control)
}

/// Whether a name may stand in a file: 1 to 63 of `a-z A-Z 0-9 - _ . :`, the first of them a letter
/// or a digit.
pub fn is_written_name(text: &str) -> bool {
    let inner = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | ':');
    (1..=WRITTEN_NAME_LIMIT).contains(&text.len())
        && text.chars().all(inner)
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
}

/// The end of the name that an agent makes up for a domain whose own name no VM can have. All of
/// the UUID counts, because those that scripts make differ in a few digits, anywhere.
pub fn made_up_end(uuid: u128) -> String {
    format!("-{:08x}", (uuid ^ (uuid >> 32) ^ (uuid >> 64) ^ (uuid >> 96)) as u32)
}

/// Why no host of the site passes the filters of a list. `site` has each host with its rack; an
/// empty filter is none.
pub fn unknown_filters<'a>(
    site: impl Iterator<Item = (&'a str, &'a str)> + Clone,
    rack: &str,
    host: &str,
) -> Vec<String> {
    let is_rack = |name: &str| site.clone().any(|(_, rack)| rack == name);
    let rack_of = |name: &str| site.clone().find(|(host, _)| *host == name).map(|(_, rack)| rack);
    let mut warnings = Vec::new();
    if !rack.is_empty() && !is_rack(rack) {
        let hint = if rack_of(rack).is_some() { ", only a host" } else { "" };
        warnings.push(format!("there is no rack {rack}{hint}; see rackferry host list"));
    }
    match rack_of(host) {
        None if !host.is_empty() => {
            let hint = if is_rack(host) { ", only a rack" } else { "" };
            warnings.push(format!("there is no host {host}{hint}; see rackferry host list"));
        }
        Some(own) if own != rack && is_rack(rack) => {
            warnings.push(format!("host {host} is in rack {own}, not in {rack}"));
        }
        _ => {}
    }
    warnings
}

// Shared text: plans, orders and records of large fleets name the same hosts and VMs over and over.
macro_rules! names {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Takes the name as it is.
            pub fn new(name: impl Into<Arc<str>>) -> Self {
                Self(name.into())
            }

            /// The name as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl From<&str> for $name {
            fn from(name: &str) -> Self {
                Self::new(name)
            }
        }
    )*};
}

names! {
    /// A host; each runs one agent.
    HostName;
    RackName;
    /// A VM, unique in the fleet.
    VmName;
    /// A link of the topology.
    LinkName;
    /// A start of an agent process: another one means that its sessions are gone.
    BootId;
    /// An installation of an agent: made with its state directory, and another one on each host.
    Installation;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn received_names_have_limits() {
        assert!(is_received_name(&"x".repeat(RECEIVED_NAME_LIMIT)));
        for bad in ["", "a\nb", &"x".repeat(RECEIVED_NAME_LIMIT + 1)] {
            assert!(!is_received_name(bad), "{bad:?}");
        }
    }

    #[test]
    fn filters_that_no_host_passes_are_named() {
        let of = |rack, host| unknown_filters([("a1", "a"), ("b1", "b")].into_iter(), rack, host);
        assert!([of("", ""), of("a", ""), of("", "b1"), of("a", "a1")].concat().is_empty());
        assert!(of("A", "")[0].starts_with("there is no rack A;"));
        assert!(of("a1", "")[0].starts_with("there is no rack a1, only a host"));
        assert!(of("", "a")[0].starts_with("there is no host a, only a rack"));
        assert_eq!(of("a", "b1"), ["host b1 is in rack b, not in a"]);
        assert_eq!(of("z", "z1").len(), 2);
    }

    #[test]
    fn written_names_are_plain() {
        for good in ["r1-h01", "7", "db.eu:1", &"x".repeat(WRITTEN_NAME_LIMIT)] {
            assert!(is_written_name(good), "{good}");
            assert!(is_received_name(good), "{good}");
        }
        for bad in ["", "-a", ".a", "a b", "a/b", "\u{e4}", &"x".repeat(WRITTEN_NAME_LIMIT + 1)] {
            assert!(!is_written_name(bad), "{bad}");
        }
    }
}
