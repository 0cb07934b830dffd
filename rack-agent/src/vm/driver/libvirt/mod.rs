//! Domains of this host's libvirt. What libvirt alone knows of a domain, its XML first of all, goes
//! from agent to agent; coordinators see a spec that says what the domain has.

mod arriving;
pub(in crate::vm) mod definitions;
mod driver;
pub mod identity;
pub mod images;
mod leaving;
mod link;
pub mod local;
mod luks;
pub mod off;
mod owners;
pub mod qemu_conf;
pub mod sockets;
mod spec;
mod user;
mod variables;
mod withdrawal;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rackferry_libvirt::client::{Client, Error};
use rackferry_libvirt::disks::{Source, Startup, drives};
use rackferry_libvirt::domain::{Description, Obstacle, labels};
use rackferry_libvirt::functions::Pool;
use rackferry_libvirt::moves::Offer;
use rackferry_libvirt::wire::{Domain, call};
use rackferry_migrator::qmp::QemuVersion;
use serde::{Deserialize, Deserializer, de};

pub use definitions::{Definition, Definitions};
pub use driver::DomainDriver;
pub use identity::uuid;
pub use images::{CopiedDisk, Room, in_the_way, remove_unused, room};
pub use leaving::{Departs, Leaving};
pub use owners::Owners;
pub use sockets::{disk_socket, listen_for_disks, make_folder as make_socket_folder};
pub use spec::spec;
pub use user::{may_open, note_user};
pub use variables::{TPMS, in_the_way as variables_in_the_way};

/// A domain's files are read or written within this, or their storage counts as hung.
const FILES_WITHIN: Duration = Duration::from_secs(10);
/// Where libvirt keeps the process ids of QEMUs.
const PIDS: &str = "/run/libvirt/qemu";
/// It belongs to the user that libvirt runs QEMUs as.
const OF_QEMU: &str = "/var/lib/libvirt/qemu";

/// What the source of a domain sends its target before the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handover {
    /// For libvirt.
    pub offer: Offer,
    /// The domain starts with its host.
    pub autostart: bool,
    /// Disks that go along.
    pub copied: Vec<CopiedDisk>,
    /// None of a transient domain, and from a source of an earlier version.
    pub definition: Option<Definition>,
}

/// `[libvirt]` in the agent's settings.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The domains that Rackferry manages, by name; `*` at the end stands for any rest. Default:
    /// all, unless there are labels.
    #[serde(default, deserialize_with = "patterns")]
    domains: Option<Vec<String>>,
    /// It also manages those that have one of these labels in their metadata.
    #[serde(default, deserialize_with = "words")]
    labels: Option<Vec<String>>,
    /// Folders whose disks are this host's own: they are copied when their domains move.
    #[serde(default, deserialize_with = "folders")]
    local_disks: Vec<PathBuf>,
}

/// A list in which nothing is wrong; `advice` says what is right.
fn list<'de, D: Deserializer<'de>>(
    deserializer: D,
    is_wrong: impl Fn(&str) -> bool,
    advice: &str,
) -> Result<Vec<String>, D::Error> {
    let list = Vec::<String>::deserialize(deserializer)?;
    match list.iter().find(|one| is_wrong(one)) {
        Some(wrong) => Err(de::Error::custom(format!("{wrong:?} can never match: {advice}"))),
        None => Ok(list),
    }
}

fn patterns<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    let is_wrong = |name: &str| name.strip_suffix('*').unwrap_or(name).contains(['*', '?', ',']);
    list(deserializer, is_wrong, "write one name each, with * only at its end").map(Some)
}

fn words<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    let is_wrong = |label: &str| label.contains(',') || label.split_whitespace().ne([label]);
    list(deserializer, is_wrong, "write one word for each label").map(Some)
}

fn folders<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<PathBuf>, D::Error> {
    let folders = list(deserializer, |path| !path.starts_with('/'), "write the whole path")?;
    Ok(folders.into_iter().map(PathBuf::from).collect())
}

/// This host's libvirt. Clones share it.
#[derive(Clone, Debug)]
pub struct Libvirt {
    settings: Arc<Settings>,
    /// Its networks of virtual functions, as last seen. Held for a copy only.
    pools: Arc<Mutex<Vec<Pool>>>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Libvirt {
    /// With these settings. Nothing is done yet.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        Self { settings: Arc::new(settings), pools: Arc::default(), turn: Arc::default() }
    }

    /// As if it managed all domains, and copied every disk that is not on shared storage.
    #[must_use]
    pub fn without_settings() -> Self {
        Self::new(Settings { domains: None, labels: None, local_disks: vec!["/".into()] })
    }

    /// Held while a domain that is shut off is changed.
    pub async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// Whether Rackferry manages a domain of this name; none if its labels decide.
    #[must_use]
    pub fn manages_by_name(&self, name: &str) -> Option<bool> {
        let Settings { domains, labels, .. } = &*self.settings;
        let is_it = |known: &String| match known.strip_suffix('*') {
            Some(begin) => name.starts_with(begin),
            None => name == known,
        };
        let is_named = domains.as_ref().map_or(labels.is_none(), |all| all.iter().any(is_it));
        (is_named || labels.is_none()).then_some(is_named)
    }

    /// Whether Rackferry manages this domain.
    #[must_use]
    pub fn manages(&self, name: &str, xml: &str) -> bool {
        let chosen = self.settings.labels.as_deref().unwrap_or_default();
        let is_labelled = || labels(xml).iter().any(|label| chosen.contains(label));
        self.manages_by_name(name).unwrap_or_else(is_labelled)
    }

    /// Why a domain on the list of VMs cannot leave. It stays on that list when the settings no
    /// longer name it.
    #[must_use]
    pub fn obstacles(&self, domain: Description, xml: &str) -> Vec<Obstacle> {
        let excluded = (!self.manages(&domain.name, xml)).then(|| Obstacle {
            cause: "[libvirt] in its host's agent.toml names neither it nor one of its labels".into(),
            remedy: "add it to libvirt.domains or label it; or give it back: rackferry-agent vm detach",
        });
        excluded.into_iter().chain(domain.obstacles).collect()
    }

    /// The networks that hand out virtual functions.
    #[must_use]
    pub fn pools(&self) -> Vec<Pool> {
        self.pools.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Asks for them again. If libvirt does not answer, they stay: the specs of domains depend on
    /// them.
    pub async fn find_pools(&self, client: &Client) {
        let Ok(networks) = client.call(call::active_networks()).await else { return };
        let mut pools = Vec::new();
        for network in networks {
            let Ok(xml) = client.call(call::network_xml(&network)).await else { return };
            pools.extend(Pool::read(&xml).ok().flatten());
        }
        *self.pools.lock().unwrap_or_else(PoisonError::into_inner) = pools;
    }

    /// A new connection.
    pub async fn connect(&self) -> Result<Client, Error> {
        Client::connect_here().await
    }
}

/// The media of a domain that libvirt can do without: those that are `at_least` so dispensable.
#[must_use]
pub fn optional_media(xml: &str, at_least: Startup) -> Vec<Source> {
    // Of XML that is not understood everything is needed.
    let all = drives(xml).unwrap_or_default().into_iter();
    all.filter(|drive| drive.startup >= at_least).map(|drive| drive.source).collect()
}

/// From the one number that libvirt makes of it.
#[must_use]
pub fn qemu_version(number: u64) -> QemuVersion {
    let part = |unit: u64| (number / unit % 1000) as u32;
    QemuVersion { major: part(1_000_000), minor: part(1000), micro: part(1) }
}

/// The process id of a domain's QEMU.
pub fn pid(domain: &Domain) -> Option<u32> {
    let text = fs::read_to_string(Path::new(PIDS).join(format!("{}.pid", domain.name))).ok()?;
    text.trim().parse().ok()
}

/// When libvirt has last saved the state of a domain that runs.
#[must_use]
pub fn changed_at(domain: &Domain) -> Option<std::time::SystemTime> {
    fs::metadata(Path::new(PIDS).join(format!("{}.xml", domain.name))).ok()?.modified().ok()
}

/// Whether a domain's QEMU has ended. libvirt learns it a little later.
#[must_use]
pub fn has_died(domain: &Domain) -> bool {
    pid(domain).is_some_and(|pid| matches!(crate::vm::QemuProcess::of_pid(pid), Ok(None)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_choose_domains_by_name_or_label() {
        let xml =
            "<domain><metadata><l xmlns='urn:rackferry:labels'>front batch</l></metadata></domain>";
        let manages = |text: &str, name| {
            Libvirt::new(toml::from_str::<Settings>(text).unwrap()).manages(name, xml)
        };
        assert!(manages("labels = ['batch']", "web"));
        assert!(manages("domains = []\nlabels = ['other', 'front']", "web"));
        assert!(manages("domains = ['web']\nlabels = ['other']", "web"));
        assert!(!manages("labels = ['bat']", "web") && !manages("labels = []", "web"));
        for wrong in
            ["labels = ['a b']", "labels = ['']", "domains = ['*-1']", "local_disks = ['images']"]
        {
            assert!(toml::from_str::<Settings>(wrong).is_err(), "{wrong}");
        }
        assert!(manages("", "web"));
        assert!(manages("domains = ['db', 'web-*']", "web-1"));
        assert!(!manages("domains = ['db', 'web-*']", "db-1"));
        assert!(!manages("domains = []", "db"));
        let settings = toml::from_str("local_disks = ['/srv/own']").unwrap();
        let is_local = |path: &str| Libvirt::new(settings).is_local(path.as_ref());
        assert!(is_local("/srv/own/a.img"));
    }
}
