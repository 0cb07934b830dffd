//! Domains of this host's libvirt. What libvirt alone knows of a domain, its XML first of all, goes
//! from agent to agent; coordinators see a spec that says what the domain has.
//!
//! The layers below call this one only through traits (decision 85):
//!
//! | module | implements |
//! |---|---|
//! | `driver` | `vm::driver::Driver` |
//! | `vms` | `vm::VmBackend`, `vm::Toolstack` |
//! | `preflight` | `PreflightBackend` |
//! | `migration` | `MigrationBackend` |
//! | `protection` | `ProtectionBackend` |
//! | `recovery` | `RecoveryBackend` |

pub mod assess;
pub(crate) mod autostart;
mod bar;
mod behind;
mod boot_bar;
mod copied;
mod definitions;
pub mod discovery;
mod displays;
mod driver;
pub(crate) mod files;
mod functions;
pub mod handovers;
mod images;
pub(crate) mod left_images;
mod local;
mod locks;
mod login;
mod luks;
pub mod migration;
mod network_storage;
mod off;
mod owners;
mod preflight;
mod protection;
mod qemu_conf;
mod recovery;
mod redefinition;
mod restarted;
mod running_qemu;
mod saved_xml;
mod shared_devices;
mod shared_files;
mod sockets;
mod spec;
mod superseded;
mod tpm;
mod unfit;
mod unlisted;
mod user;
mod variables;
mod vms;
mod volumes;
mod xml;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use rackferry_libvirt::client::{Client, Error};
use rackferry_libvirt::disks::{Source, Startup, drives};
use rackferry_libvirt::domain::{Description, Tie, labels};
use rackferry_libvirt::functions::Pool;
use rackferry_libvirt::moves::Offer;
use rackferry_libvirt::wire::{Domain, call};
use rackferry_migrator::qmp::QemuVersion;

use crate::config::LibvirtSettings;
use crate::vm::error::NO_LIBVIRT;
use crate::vm::{Supervisor, Vm};

pub use copied::users::ensure_unused as ensure_image_unused;
pub use definitions::{Definition, Definitions};
pub use driver::DomainDriver;
pub use driver::guards::lock::keep_lock;
pub use driver::guards::monitor::keep_monitor;
pub use driver::guards::names::keep_names;
pub use driver::guards::start::keep_start;
pub use driver::guards::status::keep_status;
pub use driver::leaving::{Departs, Leaving};
pub use images::{CopiedDisk, extras};
pub use owners::Owners;
pub(crate) use preflight::used_servers::used_servers;
pub(crate) use saved_xml::late_changes;
pub use sockets::{disk_socket, listen_for_disks, make_folder as make_socket_folder};
pub use spec::spec;
pub(crate) use unlisted::defined_domains;
pub use user::{may_open, note_user};
pub use variables::{TPMS, in_the_way as variables_in_the_way};

/// A domain's files are read or written within this, or their storage counts as hung.
const FILES_WITHIN: Duration = Duration::from_secs(10);
/// Where libvirt keeps the process ids of QEMUs.
const PIDS: &str = "/run/libvirt/qemu";
/// This folder belongs to the user that libvirt runs QEMUs as.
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
    /// The source sends the bases and other read-only files that the target lacks.
    pub sends_bases: bool,
    /// None of a transient domain, and from a source of an earlier version.
    pub definition: Option<Definition>,
}

/// The backend of domains. A host without `[libvirt]` has it too, to say why it takes none.
#[derive(Debug)]
pub struct Domains(pub Option<Libvirt>);

impl Domains {
    fn libvirt(&self) -> anyhow::Result<&Libvirt> {
        self.0.as_ref().context(NO_LIBVIRT)
    }

    fn driver(&self, vm: &Vm) -> anyhow::Result<Arc<DomainDriver>> {
        self.libvirt()?.driver(vm).context("it is no domain")
    }
}

/// This host's libvirt. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Libvirt {
    settings: Arc<LibvirtSettings>,
    /// Its networks of virtual functions, as last seen. Held for a copy only.
    pools: Arc<Mutex<Vec<Pool>>>,
    turn: Arc<tokio::sync::Mutex<()>>,
    /// The drivers that VMs were given. Held for look-ups only.
    drivers: Arc<Mutex<Vec<Weak<DomainDriver>>>>,
    files: Arc<files::Files>,
    /// How many domains had autostart at the boot; some may have been removed since.
    autostarts: Arc<AtomicUsize>,
    missed: Arc<autostart::Missed>,
    /// Whether the coordinators restart the domains of a silent host without anybody's command; none
    /// until they have said so. Held for a copy only.
    has_automatic_recovery: Arc<Mutex<Option<bool>>>,
}

impl Libvirt {
    /// With these settings. Nothing is done yet.
    #[must_use]
    pub fn new(settings: LibvirtSettings) -> Self {
        Self { settings: Arc::new(settings), ..Self::default() }
    }

    /// As if it managed all domains, and copied every disk that is not on shared storage.
    #[must_use]
    pub fn without_settings() -> Self {
        Self::new(LibvirtSettings { local_disks: vec!["/".into()], ..Default::default() })
    }

    /// Held while a domain that is shut off is changed.
    pub async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// Whether Rackferry manages a domain of this name; none if its labels decide.
    #[must_use]
    pub fn manages_by_name(&self, name: &str) -> Option<bool> {
        let LibvirtSettings { domains, labels, .. } = &*self.settings;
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
    pub fn obstacles(&self, domain: Description, xml: &str) -> Vec<Tie> {
        let excluded = (!self.manages(&domain.name, xml)).then(|| {
            Tie::new(
                "[libvirt] in its host's agent.toml names neither it nor one of its labels",
                "add it to libvirt.domains or label it; or give it back: rackferry-agent vm detach",
            )
        });
        excluded.into_iter().chain(domain.obstacles).collect()
    }

    /// Asks for the pools of virtual functions. If libvirt does not answer, the last ones stay: the
    /// specs of domains depend on them.
    pub async fn find_pools(&self, client: &Client) {
        let Ok(networks) = client.call(call::active_networks()).await else { return };
        let mut pools = Vec::new();
        for network in networks {
            let Ok(xml) = client.call(call::network_xml(&network)).await else { return };
            pools.extend(Pool::read(&xml).ok().flatten());
        }
        *self.pools.lock() = pools;
    }

    /// The definitions that migrations hold on this host.
    fn definitions<'a>(&'a self, supervisor: &'a Supervisor) -> Definitions<'a> {
        Definitions::new(self, &supervisor.config.state_dir, &supervisor.storage)
    }

    fn register(&self, driver: DomainDriver) -> Arc<DomainDriver> {
        let driver = Arc::new(driver);
        let mut drivers = self.drivers.lock();
        drivers.retain(|known| known.strong_count() > 0);
        drivers.push(Arc::downgrade(&driver));
        driver
    }

    /// The driver of a VM, if that is a domain. Not found by name: a VM that was replaced must not
    /// get the driver of its successor.
    fn driver(&self, vm: &Vm) -> Option<Arc<DomainDriver>> {
        let drivers = self.drivers.lock();
        drivers.iter().find(|known| std::ptr::addr_eq(known.as_ptr(), vm.driver()))?.upgrade()
    }

    /// A new connection.
    pub async fn connect(&self) -> Result<Client, Error> {
        Client::connect_here().await
    }
}

/// The media of a domain that libvirt can do without: those that are `at_least` so dispensable.
#[must_use]
pub fn optional_media(xml: &str, at_least: Startup) -> Vec<Source> {
    // If the XML is not understood, no medium counts as optional.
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

fn status_file(domain: &Domain) -> PathBuf {
    Path::new(PIDS).join(format!("{}.xml", domain.name))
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
            Libvirt::new(toml::from_str::<LibvirtSettings>(text).unwrap()).manages(name, xml)
        };
        assert!(manages("labels = ['batch']", "web"));
        assert!(manages("domains = []\nlabels = ['other', 'front']", "web"));
        assert!(manages("domains = ['web']\nlabels = ['other']", "web"));
        assert!(!manages("labels = ['bat']", "web") && !manages("labels = []", "web"));
        for wrong in
            ["labels = ['a b']", "labels = ['']", "domains = ['*-1']", "local_disks = ['images']"]
        {
            assert!(toml::from_str::<LibvirtSettings>(wrong).is_err(), "{wrong}");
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
