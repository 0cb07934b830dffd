//! Domains of this host's libvirt. Each has a monitor like any other QEMU, so that everything above can be the same; but this
//! agent answers there, by way of libvirt ([`Monitor`]). What libvirt alone knows of a domain, its XML first of all, goes from
//! agent to agent ([`crate::domains`]); coordinators see a spec that says what the domain has.

pub mod images;
pub mod local;
mod monitor;
pub mod note;
mod part;
mod ram;
mod spec;

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rackferry_libvirt::client::{Client, Error};
use rackferry_libvirt::domain::{Description, Obstacle, labels};
use rackferry_libvirt::functions::Pool;
use rackferry_libvirt::wire::call;
use rackferry_migrator::socket::StreamSocket;
use serde::{Deserialize, Deserializer, de};
use tokio::net::UnixListener;

use super::{QemuProcess, VmDir, VmSpec};

pub use images::{CopiedDisk, Room, in_the_way, make as make_images, remove_unused, room};
pub use monitor::Monitor;
pub use part::Departs;
pub use spec::spec;

/// Where libvirt keeps the process ids of QEMUs.
const PIDS: &str = "/run/libvirt/qemu";
/// Where QEMUs listen for their streams: below a folder that libvirt's rules for AppArmor and SELinux know.
const STREAMS: &str = "/run/libvirt/qemu/rackferry";
/// It belongs to the user that libvirt runs QEMUs as.
const OF_QEMU: &str = "/var/lib/libvirt/qemu";

/// `[libvirt]` in the agent's settings.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The domains that Rackferry manages, by name; `*` at the end stands for any rest. Default: all, unless there are labels.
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
    /// By domain. Held for look-ups only.
    monitors: Arc<Mutex<HashMap<String, Arc<Monitor>>>>,
    /// Its networks of virtual functions, as last seen. Held for a copy only.
    pools: Arc<Mutex<Vec<Pool>>>,
}

impl Libvirt {
    /// With these settings. Nothing is done yet.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        Self { settings: Arc::new(settings), monitors: Arc::default(), pools: Arc::default() }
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

    /// Why a domain on the list of VMs cannot leave. It stays on that list when the settings no longer name it.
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

    /// Asks for them again. If libvirt does not answer, they stay: the specs of domains depend on them.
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
    ///
    /// # Errors
    /// No daemon runs, or it does not let us in.
    pub async fn connect(&self) -> Result<Client, Error> {
        Client::connect_here().await
    }

    /// Serves a domain's monitor in the VM's folder. `xml`: of one that arrives, as it was offered: libvirt 11.0 to 11.4 does not
    /// describe it before it has come.
    ///
    /// # Errors
    /// libvirt does not know the domain, or the socket cannot be made.
    pub async fn serve(
        &self,
        spec: &VmSpec,
        dir: &VmDir,
        xml: Option<&str>,
    ) -> anyhow::Result<Arc<Monitor>> {
        let monitor = Monitor::serve(self.connect().await?, spec, dir, xml).await?;
        self.monitors().insert(spec.name().to_owned(), monitor.clone());
        Ok(monitor)
    }

    /// A domain's monitor.
    #[must_use]
    pub fn monitor(&self, name: &str) -> Option<Arc<Monitor>> {
        self.monitors().get(name).cloned()
    }

    /// A domain is not managed any more.
    pub fn forget(&self, name: &str) {
        self.monitors().remove(name);
    }

    fn monitors(&self) -> MutexGuard<'_, HashMap<String, Arc<Monitor>>> {
        // Nothing panics under this lock.
        self.monitors.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The process id of a domain's QEMU.
pub fn pid(name: &str) -> Option<u32> {
    let text = fs::read_to_string(Path::new(PIDS).join(format!("{name}.pid"))).ok()?;
    text.trim().parse().ok()
}

/// Whether a domain's QEMU has ended. libvirt learns it a little later.
fn has_died(name: &str) -> bool {
    pid(name).is_some_and(|pid| matches!(QemuProcess::of_pid(pid), Ok(None)))
}

/// The socket that a domain's QEMU listens at when it arrives. Every domain may use one of such a name.
pub fn arrival_socket(name: &str) -> StreamSocket {
    StreamSocket::shared(Path::new(STREAMS).join(format!("m.tunnelmigrate.dest.{name}")))
}

/// Makes the folder of [`arrival_socket`] for the user of QEMUs, and removes what is there under that name.
///
/// # Errors
/// The kernel refuses.
pub fn make_way(name: &str) -> std::io::Result<PathBuf> {
    make_folder()?;
    let socket = arrival_socket(name);
    socket.remove();
    let _ = fs::remove_file(disk_socket(name));
    Ok(socket.path)
}

/// The folder is that of the user of QEMUs, who is given.
fn make_folder() -> std::io::Result<u32> {
    let user = fs::metadata(OF_QEMU)?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(STREAMS)?;
    chown(STREAMS, Some(user.uid()), Some(user.gid()))?;
    Ok(user.uid())
}

/// What the contents of a domain's disks go through: at the target its QEMU listens there, at the source the agent.
#[must_use]
pub fn disk_socket(name: &str) -> PathBuf {
    Path::new(STREAMS).join(format!("d.tunnelmigrate.dest.{name}"))
}

/// Listens for the QEMU of a domain whose disks are copied.
///
/// # Errors
/// The kernel refuses.
pub fn listen_for_disks(name: &str) -> std::io::Result<UnixListener> {
    let uid = Some(make_folder()?);
    StreamSocket { uid, ..StreamSocket::shared(disk_socket(name)) }.listen()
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
