//! What Nova, Placement and Glance show of the inputs of Nova's scheduler.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{HostName, VmName};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

#[derive(Default)]
pub(super) struct Facts {
    pub services: Vec<Service>,
    pub servers: Vec<Server>,
    /// None if they could not be read.
    pub aggregates: Option<Vec<Aggregate>>,
    pub groups: Vec<ServerGroup>,
    /// The traits that each image requires.
    pub images: BTreeMap<String, BTreeSet<String>>,
    pub traits: BTreeMap<String, Holders>,
    pub gaps: Vec<String>,
}

#[derive(Deserialize)]
pub(super) struct Service {
    pub host: HostName,
    pub status: String,
    /// None if its cell is down.
    pub zone: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Server {
    pub id: VmName,
    #[serde(rename = "OS-EXT-SRV-ATTR:host")]
    pub host: Option<HostName>,
    #[serde(default)]
    pub tenant_id: String,
    /// Missing before microversion 2.96; null if it is not pinned.
    #[serde(default, deserialize_with = "present")]
    pub pinned_availability_zone: Option<Option<String>>,
    #[serde(default)]
    pub flavor: Flavor,
    /// An empty string if it boots from a volume.
    #[serde(default)]
    image: Value,
}

fn present<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(value).map(Some)
}

impl Server {
    pub fn image(&self) -> Option<&str> {
        self.image["id"].as_str()
    }
}

#[derive(Default, Hash, Deserialize)]
#[serde(default)]
pub(super) struct Flavor {
    original_name: String,
    pub extra_specs: BTreeMap<String, String>,
}

impl Flavor {
    /// Each with whether it is required, not forbidden. A trait that a numbered request group
    /// forbids concerns only the provider of that group, and is left out.
    pub fn traits(&self) -> impl Iterator<Item = (&str, bool)> {
        self.extra_specs.iter().filter_map(|(key, value)| {
            match (key.strip_prefix("trait")?.split_once(':')?, value.as_str()) {
                ((_, name), "required") => Some((name, true)),
                (("", name), "forbidden") => Some((name, false)),
                _ => None,
            }
        })
    }
}

#[derive(Deserialize)]
pub(super) struct Aggregate {
    pub hosts: BTreeSet<HostName>,
    pub metadata: BTreeMap<String, String>,
}

#[derive(Deserialize)]
pub(super) struct ServerGroup {
    pub id: String,
    pub name: String,
    pub policy: Option<String>,
    #[serde(default)]
    pub rules: Value,
    pub members: BTreeSet<VmName>,
}

/// Who has a trait.
#[derive(Default)]
pub(super) struct Holders {
    /// Hosts that have it themselves.
    pub roots: BTreeSet<HostName>,
    /// Those, and hosts with a device that has it.
    pub trees: BTreeSet<HostName>,
    /// So does a provider that is no host, such as shared storage.
    pub is_shared: bool,
}
