//! Settings of the agent: a TOML file, each value overridable by `RACKFERRY_AGENT__KEY` in the
//! environment.

pub(crate) mod effects;

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use figment::Figment;
use figment::providers::{Env, Serialized};
use rackferry_migrator::dscp::Dscp;
use rackferry_model::name::{WRITTEN_NAME_LIMIT, is_received_name, is_written_name};
use rackferry_text::{list, setting, settings};
use rackferry_tls::{Setting, admission, grpc};
use serde::{Deserialize, Deserializer, de};

use crate::host::devices::HostDevices;
use crate::host::user::QemuUids;
use crate::rack::rdma;
use crate::spec::Qemu;

/// The settings of an agent: `/etc/rackferry/agent.toml`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Name of this host, unique in the site.
    #[serde(deserialize_with = "name")]
    pub host: String,
    /// Name of the host's rack.
    #[serde(deserialize_with = "rack")]
    pub rack: String,
    /// The coordinators: one `host:port`, several with commas between them, or a list. Any one
    /// leads to the leader.
    #[serde(deserialize_with = "one_or_more")]
    pub coordinator: Vec<String>,
    /// Where the page server listens; the port is also what others connect to.
    #[serde(deserialize_with = "setting::address")]
    pub listen: SocketAddr,
    /// Address others reach the page server by, if it is not `listen`.
    #[serde(default, deserialize_with = "setting::some_address")]
    pub advertise: Option<SocketAddr>,
    /// What must survive a restart: one folder a VM.
    pub state_dir: PathBuf,
    /// Memory that all guests of this host may have together, MiB.
    #[serde(deserialize_with = "setting::mib")]
    pub guest_memory_mib: u64,
    /// Ceiling of this host's shard of the content index, MiB.
    #[serde(default = "default_index_mib", deserialize_with = "setting::mib")]
    pub index_mib: usize,
    /// Ceiling of the map of contents in this host's guests, MiB.
    #[serde(default = "default_index_mib", deserialize_with = "setting::mib")]
    pub content_mib: usize,
    /// What is known of the contents of guests that run here, or have moved away.
    #[serde(default)]
    pub scan: Scan,
    /// Reserve an arriving VM's memory before its pages come: running out shows before the copy,
    /// not in it.
    #[serde(default)]
    pub reserve_memory: bool,
    /// QEMU for VMs whose spec names none: the host's own, so that VMs move to hosts with another
    /// version.
    #[serde(default)]
    pub qemu: Qemu,
    /// The users that QEMUs run as: each as another one of a range of uids, or all as root.
    #[serde(default)]
    pub qemu_uids: QemuUids,
    /// Devices of this host that VMs can have, by kind.
    #[serde(default)]
    pub devices: HostDevices,
    /// VMs whose QEMU loses writes of its guest during a migration may leave without verify mode:
    /// for sites of tests.
    #[serde(default)]
    pub allow_lost_writes: bool,
    /// VMs may come whose tap devices have no network here: for sites that connect them when a VM
    /// has arrived.
    #[serde(default)]
    pub allow_unconnected_taps: bool,
    /// Whether a VM may come although nothing proves that its network disks are the same here.
    #[serde(default)]
    pub unproved_disks: UnprovedDisks,
    /// Pipelines of each leaving VM; if absent, by its size, the free cores and the link.
    pub multifd_channels: Option<u8>,
    /// Marks of the packets that VMs leave with.
    #[serde(default)]
    pub dscp: Dscp,
    /// Where `/metrics` is served; nowhere if absent.
    #[serde(default, deserialize_with = "setting::some_address")]
    pub metrics_listen: Option<SocketAddr>,
    /// Pages by RDMA, from rack neighbours and over the core link.
    #[serde(default, deserialize_with = "rdma::Settings::checked")]
    pub rdma: rdma::Settings,
    /// Folders whose disks are this host's own: they are copied when VMs without libvirt move.
    #[serde(default, deserialize_with = "folders")]
    pub local_disks: Vec<PathBuf>,
    /// Space for the images that such VMs leave there, MiB; 0: none is deleted.
    #[serde(default, alias = "left_mib", deserialize_with = "setting::mib")]
    pub left_images_mib: u64,
    /// Days after which such an image is deleted; 0: no limit.
    #[serde(default = "default_left_days", deserialize_with = "setting::days")]
    pub left_days: u32,
    /// Domains of this host's libvirt; none if absent.
    pub libvirt: Option<LibvirtSettings>,
    /// Carries the migrations of a manager; none if absent.
    pub carrier: Option<CarrierSettings>,
    /// The program that is told of VMs that move; none if absent.
    pub hooks: Option<rackferry_hook::Settings>,
    /// How many connections the page server takes.
    #[serde(default)]
    pub admission: admission::Limits,
    /// Where the agent's certificate is, or that there is no TLS. One of both must be set.
    pub tls: Option<Setting>,
}

/// What a target does about a network disk that it cannot prove to be its VM's own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UnprovedDisks {
    /// The VM comes, as it did under the settings of released versions.
    #[default]
    Warn,
    /// The VM stays where it is.
    Refuse,
}

/// Which migrations of a manager are diverted.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CarrierSettings {
    /// The setting has no default: a connection shows its kind only when it cannot be handed back.
    pub divert: Divert,
    #[serde(default)]
    pub undiverted: Undiverted,
    #[serde(default)]
    pub prefer: Prefer,
    #[serde(default = "libvirt_ports", deserialize_with = "ports")]
    pub ports: RangeInclusive<u16>,
    /// Where migrations to this host go; empty: all its addresses.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Divert {
    /// The site's migrations have a return path, and no post-copy.
    PreCopy,
    /// The site accepts that a failed agent can lose a VM.
    All,
}

/// What a lone migration on a free link saves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Prefer {
    #[default]
    Time,
    Bytes,
}

/// What becomes of a migration that no agent carries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Undiverted {
    #[default]
    Allow,
    Reject,
}

fn libvirt_ports() -> RangeInclusive<u16> {
    49152..=49215
}

fn ports<'de, D: Deserializer<'de>>(deserializer: D) -> Result<RangeInclusive<u16>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    match (first.trim().parse(), last.trim().parse()) {
        (Ok(first @ 1024..), Ok(last)) if first <= last => Ok(first..=last),
        _ => Err(de::Error::custom(format!(
            "{text:?} is not a range of ports from 1024 on: write \"49152-49215\""
        ))),
    }
}

/// Scans of guest memories for contents that arriving VMs have too.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Scan {
    /// Share of one core that scans take, percent; 0: there are none, and VMs that leave ask
    /// nothing of their targets.
    #[serde(deserialize_with = "percent")]
    pub cpu_percent: f64,
    /// Ceiling of what is known of scanned contents, MiB: half for those of this host, half for its
    /// part of the rack's.
    #[serde(deserialize_with = "setting::mib")]
    pub index_mib: usize,
    /// Memory of VMs that have moved away that is kept for their way back as long as no other VM
    /// needs the room, MiB.
    #[serde(alias = "left_mib", deserialize_with = "setting::mib")]
    pub left_memory_mib: u64,
    /// Ceiling of the guest memory that preparations send ahead to this host, MiB. Whatever it says,
    /// they get only what VMs leave free.
    #[serde(deserialize_with = "setting::mib")]
    pub prepared_memory_mib: u64,
    /// Folders of images that arriving VMs may take blocks from, beside `libvirt.local_disks`.
    #[serde(deserialize_with = "folders")]
    pub images: Vec<PathBuf>,
    /// Paths or patterns of images whose blocks all dedup domains share.
    #[serde(deserialize_with = "file_patterns")]
    pub public_images: Vec<PathBuf>,
    /// Ceiling of the index of their blocks, MiB; 0: no image is used.
    #[serde(deserialize_with = "setting::mib")]
    pub images_index_mib: usize,
    /// MiB of images that are read per second; 0: only disks that arrive are used.
    #[serde(deserialize_with = "setting::mib")]
    pub images_read_mib: u64,
    /// Storage for the blocks of disks that were sent ahead, or by an attempt that has failed, MiB.
    #[serde(deserialize_with = "setting::mib")]
    pub prepared_disks_mib: u64,
}

impl Default for Scan {
    fn default() -> Self {
        Self {
            cpu_percent: 1.0,
            index_mib: default_index_mib(),
            left_memory_mib: 0,
            prepared_memory_mib: u64::MAX,
            images: Vec::new(),
            public_images: Vec::new(),
            images_index_mib: 128,
            images_read_mib: 50,
            prepared_disks_mib: 1 << 20,
        }
    }
}

fn percent<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    let percent = f64::deserialize(deserializer)?;
    if (0.0..=100.0).contains(&percent) {
        Ok(percent)
    } else {
        Err(de::Error::custom(format!("{percent} is not a percentage of one core: write 0 to 100")))
    }
}

/// A name that an inventory could have as well.
fn name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let name = String::deserialize(deserializer)?;
    if is_written_name(&name) {
        return Ok(name);
    }
    Err(de::Error::custom(format!(
        "{name:?} is not a valid name: use 1 to {WRITTEN_NAME_LIMIT} characters of a-z A-Z 0-9 - _ . : and begin with a \
         letter or a digit"
    )))
}

/// Sites without an inventory may have racks such as `dc1/r12`.
fn rack<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let rack = String::deserialize(deserializer)?;
    if is_received_name(&rack) && rack.trim() == rack {
        return Ok(rack);
    }
    name(de::value::StringDeserializer::new(rack))
}

/// A text of addresses with commas between them, or a list of them.
fn one_or_more<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "an address, or a list of them")]
    enum Addresses {
        One(String),
        More(Vec<String>),
    }
    let addresses = match Addresses::deserialize(deserializer)? {
        Addresses::One(text) => list::items(&text).map(str::to_owned).collect(),
        Addresses::More(list) => list,
    };
    if let Some(wrong) = addresses.iter().find(|one| grpc::endpoint(one).is_err()) {
        return Err(de::Error::custom(format!("{wrong:?} is not an address: write HOST:PORT")));
    }
    if addresses.is_empty() {
        return Err(de::Error::custom("the address of a coordinator is missing"));
    }
    Ok(addresses)
}

fn default_index_mib() -> usize {
    256
}

/// Settings that are text, though they may look like a number: `0012`.
const TEXTS: [&str; 3] = ["host", "rack", "state_dir"];

/// Puts `RACKFERRY_AGENT__KEY` of the environment over the settings.
pub fn with_environment(settings: Figment) -> Figment {
    let variables = Env::prefixed("RACKFERRY_AGENT__");
    let texts = variables.clone().only(&TEXTS);
    let settings = settings.merge(variables);
    texts.iter().fold(settings, |settings, (key, text)| {
        // Quotes mean what they do in the file.
        let text = text.trim().trim_matches('"').to_owned();
        settings.merge(Serialized::default(key.as_str(), text))
    })
}

impl Config {
    /// Reads the file and the environment.
    pub fn load(path: &Path) -> Result<Self, Box<figment::Error>> {
        Self::of(with_environment(Figment::new().merge(settings::of_file(path)?)))
    }

    fn of(settings: Figment) -> Result<Self, Box<figment::Error>> {
        let config: Self = settings::extract(&settings)?;
        let page_addr = config.page_addr();
        if config.carrier.as_ref().is_some_and(|carrier| carrier.ports.contains(&page_addr.port()))
        {
            let what = "the range includes the agent's own port: name only the ports of migrations";
            return Err(Box::new(figment::Error::from(what).with_path("carrier.ports")));
        }
        if !page_addr.ip().is_unspecified() {
            return Ok(config);
        }
        let what = format!(
            "other hosts cannot reach {page_addr}: set `advertise` to an address of this host, such as advertise = \
             \"10.12.0.1:{}\"",
            page_addr.port()
        );
        let key = if config.advertise.is_some() { "advertise" } else { "listen" };
        Err(Box::new(figment::Error::from(what).with_path(key)))
    }

    pub fn image_folders(&self) -> Vec<PathBuf> {
        let local = self.libvirt.iter().flat_map(|libvirt| &libvirt.local_disks);
        local.chain(&self.local_disks).chain(&self.scan.images).cloned().collect()
    }

    /// Whether it has some without the storage of the inventory.
    pub fn has_images(&self) -> bool {
        self.carrier.is_some()
            || !self.image_folders().is_empty()
            || !self.scan.public_images.is_empty()
    }

    /// 0 if this host must use no images.
    pub fn images_index_bytes(&self) -> usize {
        if self.scan.cpu_percent > 0.0 { self.scan.images_index_mib << 20 } else { 0 }
    }

    /// Where others reach the page server.
    pub fn page_addr(&self) -> SocketAddr {
        self.advertise.unwrap_or(self.listen)
    }
}

/// `[libvirt]` in the agent's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LibvirtSettings {
    /// The domains that Rackferry manages, by name; `*` at the end stands for any rest. Default:
    /// all, unless there are labels.
    #[serde(default, deserialize_with = "patterns")]
    pub domains: Option<Vec<String>>,
    /// The agent also manages those that have one of these labels in their metadata.
    #[serde(default, deserialize_with = "words")]
    pub labels: Option<Vec<String>>,
    /// Folders whose disks are this host's own: they are copied when their domains move.
    #[serde(default, deserialize_with = "folders")]
    pub local_disks: Vec<PathBuf>,
    /// Folders whose block devices are this host's own, such as `/dev/vg0`: they are copied, too.
    #[serde(default, deserialize_with = "folders")]
    pub local_volumes: Vec<PathBuf>,
    /// The operator's word that this host reaches the same Ceph as all others, with the same rights,
    /// where nothing proves it.
    #[serde(default)]
    pub same_ceph: bool,
    /// The operator's word that no image or snapshot at Ceph gets the name of one in use.
    #[serde(default)]
    pub lasting_names: bool,
    /// Space for the images that domains leave there, MiB; 0: the agent does not touch them.
    #[serde(default, alias = "left_mib", deserialize_with = "setting::mib")]
    pub left_images_mib: u64,
    /// Days after which such an image is deleted; 0: no limit.
    #[serde(default = "default_left_days", deserialize_with = "setting::days")]
    pub left_days: u32,
    /// Such images are not deleted: `doctor` names those beyond the limits.
    #[serde(default)]
    pub keep_left_images: bool,
}

/// What `setup` writes as `libvirt.left_images_mib`, so that domains can return as soon as
/// `local_disks` is set.
pub const SETUP_LEFT_IMAGES_MIB: u64 = 100 << 10;

fn default_left_days() -> u32 {
    7
}

/// A list in which nothing is wrong; `advice` says what is right.
fn checked_list<'de, D: Deserializer<'de>>(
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
    checked_list(deserializer, is_wrong, "write one name each, with * only at its end").map(Some)
}

fn words<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    let is_wrong = |label: &str| label.contains(',') || label.split_whitespace().ne([label]);
    checked_list(deserializer, is_wrong, "write one word for each label").map(Some)
}

fn file_patterns<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<PathBuf>, D::Error> {
    let is_wrong =
        |it: &str| !it.starts_with('/') || it.ends_with('/') || glob::Pattern::new(it).is_err();
    let all = checked_list(
        deserializer,
        is_wrong,
        "write the whole path of a file; it may have *, ? or [...]",
    )?;
    Ok(all.into_iter().map(PathBuf::from).collect())
}

fn folders<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<PathBuf>, D::Error> {
    let folders =
        checked_list(deserializer, |path| !path.starts_with('/'), "write the whole path")?;
    Ok(folders.into_iter().map(PathBuf::from).collect())
}

#[cfg(test)]
mod tests {
    use figment::Jail;
    use figment::providers::{Format, Toml};

    use super::*;

    fn coordinators(setting: &str) -> Result<Vec<String>, Box<figment::Error>> {
        config(setting).map(|config| config.coordinator)
    }

    pub(super) fn config(setting: &str) -> Result<Config, Box<figment::Error>> {
        let text = format!(
            "host = 'h'\nrack = 'r'\nlisten = '127.0.0.1:1'\nstate_dir = '/s'\nguest_memory_mib = 1\n\
             coordinator = {setting}"
        );
        Config::of(Figment::new().merge(Toml::string(&text)))
    }

    #[test]
    fn scans_take_a_percentage_of_one_core() {
        let scan = |text: &str| {
            Ok::<_, String>(config(&format!("'a'\n{text}")).map_err(|e| e.to_string())?.scan)
        };
        assert_eq!(scan("").unwrap(), Scan::default());
        assert_eq!(
            scan("[scan]\ncpu_percent = 5").unwrap(),
            Scan { cpu_percent: 5.0, ..Scan::default() }
        );
        let refused = scan("[scan]\ncpu_percent = 400").unwrap_err();
        assert!(refused.contains("400 is not a percentage of one core"), "{refused}");
        assert!(scan("[scan]\ncpu = 1").is_err());
    }

    #[test]
    fn the_earlier_names_of_settings_mean_the_same() {
        let read = |images: &str, memory: &str| {
            config(&format!("'a'\n{images} = 1\nlibvirt.{images} = 2\nscan.{memory} = 3")).unwrap()
        };
        let now = read("left_images_mib", "left_memory_mib");
        assert_eq!((now.left_images_mib, now.scan.left_memory_mib), (1, 3));
        assert_eq!(read("left_mib", "left_mib"), now);
        let both = refused("left_mib = 1\nleft_images_mib = 2");
        assert!(both.contains("left_images_mib is also set by its earlier name"), "{both}");
    }

    #[test]
    fn there_is_one_coordinator_or_more() {
        assert_eq!(coordinators("'http://a:1'").unwrap(), ["http://a:1"]);
        assert_eq!(coordinators("'http://a:1, http://b:1'").unwrap(), ["http://a:1", "http://b:1"]);
        assert_eq!(coordinators("['http://a:1']").unwrap(), ["http://a:1"]);
        assert_eq!(coordinators("'a:1 b, [::1]:7'").unwrap(), ["a:1", "b", "[::1]:7"]);
        for wrong in ["''", "'a b:x'", "[]", "['']", "7"] {
            assert!(coordinators(wrong).is_err(), "{wrong}");
        }
    }

    fn refused(settings: &str) -> String {
        let text = "coordinator = 'a'\nhost = 'h'\nrack = 'r'\nlisten = '10.0.0.1:1'\nstate_dir = '/s'\nguest_memory_mib = 1";
        let changed = Toml::string(settings);
        let settings = Figment::new().merge(Toml::string(text)).merge(changed);
        settings::explain(&Config::of(settings).unwrap_err())
    }

    #[test]
    fn mistakes_say_what_to_write() {
        for (setting, why) in [
            (
                "host = 'R12 h09'",
                "host: \"R12 h09\" is not a valid name: use 1 to 63 characters of",
            ),
            ("rack = 'r12 '", "rack: \"r12 \" is not a valid name"),
            ("state_dir = '~/state'", "state_dir: \"~/state\" is not an absolute path"),
            ("listen = '0.0.0.0'", "listen: \"0.0.0.0\" has no port: write \"0.0.0.0:PORT\""),
            (
                "listen = '0.0.0.0:7401'",
                "listen: other hosts cannot reach 0.0.0.0:7401: set `advertise`",
            ),
            ("advertise = '[::]:1'", "advertise: other hosts cannot reach [::]:1"),
            (
                "guest_memory_mib = '480 apples'",
                "guest_memory_mib: \"480 apples\" is not a size such as",
            ),
        ] {
            let refused = refused(setting);
            assert!(refused.starts_with(why), "{refused}");
        }
    }

    #[test]
    fn memory_has_any_unit() {
        assert_eq!(config("'a'\nindex_mib = '2 GiB'").unwrap().index_mib, 2048);
    }

    #[test]
    #[allow(clippy::result_large_err, reason = "the jail's closure")]
    fn a_rack_in_the_environment_may_be_a_number() {
        Jail::expect_with(|jail| {
            jail.create_file(
                "a.toml",
                "coordinator = 'a'\nhost = 'h'\nrack = 'r'\nlisten = '10.0.0.1:1'\n\
                                        state_dir = '/s'\nguest_memory_mib = 1",
            )?;
            for (text, rack) in
                [("0012", "0012"), ("12", "12"), ("\"0012\"", "0012"), ("r12", "r12")]
            {
                jail.set_env("RACKFERRY_AGENT__RACK", text);
                assert_eq!(Config::load(Path::new("a.toml")).map_err(|error| *error)?.rack, rack);
            }
            Ok(())
        });
    }

    #[test]
    fn a_rack_may_have_a_name_that_no_inventory_has() {
        assert_eq!(rack(toml::Value::from("dc1/r12")).unwrap(), "dc1/r12");
    }
}
