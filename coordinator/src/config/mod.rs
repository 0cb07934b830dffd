//! The coordinator's settings.

mod effects;
mod units;

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use figment::value::UncasedStr;
use figment::{Figment, providers::Env};
use rackferry_fleet::{BalanceLimits, GroupLimits, Limits, RecoveryLimits};
use rackferry_text::{setting, settings};
use rackferry_tls::admission;
use serde::{Deserialize, Deserializer};
use thiserror::Error;

use crate::{forecaster::Placement, manager, raft::NodeId};

/// Every setting of a coordinator.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Where the coordinator listens.
    pub server: Server,
    /// Where the coordinator keeps its log.
    pub storage: Storage,
    /// How many migrations and switchovers may be under way at once.
    #[serde(with = "LimitSettings")]
    pub limits: Limits,
    /// How much load balancers may do.
    #[serde(with = "BalanceSettings")]
    pub balance: BalanceLimits,
    /// How groups are suspended.
    #[serde(with = "GroupSettings")]
    pub groups: GroupLimits,
    /// Which coordinator this is, and which others there are.
    pub cluster: Cluster,
    /// Where the coordinator places VMs.
    pub placement: PlacementSettings,
    /// How many callers the coordinator takes.
    pub admission: admission::Limits,
    /// The program that is asked about jobs that run in VMs.
    pub jobs: Option<rackferry_hook::Settings>,
    #[serde(default, deserialize_with = "RecoverySettings::read")]
    pub recovery: Option<RecoverySettings>,
    /// The manager that migrates the site's VMs.
    pub manager: Option<manager::Settings>,
    /// Where the coordinator's certificates are, or that there is no TLS. One of both must be set.
    pub tls: Option<rackferry_tls::Setting>,
}

/// How dead hosts are fenced, and what is kept free for their VMs.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoverySettings {
    #[serde(default, deserialize_with = "program")]
    pub fence: Option<PathBuf>,
    #[serde(default)]
    reserve_hosts: u32,
    #[serde(default, rename = "after_seconds", deserialize_with = "units::never_or_patient")]
    after_ns: u64,
    max_hosts: Option<std::num::NonZeroU32>,
}

fn program<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    rackferry_hook::absolute(deserializer).map(Some)
}

impl RecoverySettings {
    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Self>, D::Error> {
        let settings = Self::deserialize(deserializer)?;
        if settings.after_ns > 0 && settings.fence.is_none() {
            return Err(serde::de::Error::missing_field("fence"));
        }
        Ok(Some(settings))
    }

    fn limits(&self) -> RecoveryLimits {
        RecoveryLimits {
            fences: self.fence.is_some(),
            reserve_hosts: self.reserve_hosts,
            after_ns: self.after_ns,
            max_hosts: self.max_hosts.map_or(1, Into::into),
        }
    }
}

/// Where the coordinator listens.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Server {
    /// Address and port for agents and clients.
    #[serde(deserialize_with = "setting::address")]
    pub listen: SocketAddr,
    /// Where `/metrics` is served; nowhere if absent.
    #[serde(deserialize_with = "setting::some_address")]
    pub metrics_listen: Option<SocketAddr>,
}

impl Default for Server {
    fn default() -> Self {
        Self { listen: (Ipv4Addr::UNSPECIFIED, 7400).into(), metrics_listen: None }
    }
}

/// Where the coordinator keeps its log.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Storage {
    pub dir: PathBuf,
    /// Entries of the log after which a snapshot replaces them.
    pub snapshot_entries: u64,
}

impl Default for Storage {
    fn default() -> Self {
        Self { dir: "/var/lib/rackferry/coordinator".into(), snapshot_entries: 10_000 }
    }
}

/// Where the coordinator places VMs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PlacementSettings {
    /// What it goes by.
    pub by: Placement,
}

/// Which coordinator this is, and which others there are. Without any of it: one, by itself.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cluster {
    /// The coordinator's number; no other one has it, and it never changes.
    pub id: NodeId,
    /// The first members, this one among them; of one that joins only itself.
    pub peers: Vec<Peer>,
    /// Wait to be added to a cluster that exists.
    pub join: bool,
}

/// A coordinator of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// The coordinator's number.
    pub id: NodeId,
    /// Where agents, clients and the other coordinators reach it: `host:port`.
    pub addr: String,
}

impl Default for Cluster {
    fn default() -> Self {
        Self { id: 1, peers: Vec::new(), join: false }
    }
}

/// [`Cluster`], checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    /// Which coordinator this is.
    pub id: NodeId,
    /// Where the other coordinators reach this one.
    pub addr: String,
    /// The first members.
    pub peers: BTreeMap<NodeId, String>,
    /// Whether the coordinator waits to be added.
    pub join: bool,
}

/// The settings of [`Cluster`] contradict each other.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MembersError {
    /// The peers do not say where this coordinator is reached.
    #[error("cluster.peers has no entry for this coordinator (cluster.id = {0})")]
    NotAmongPeers(NodeId),
    /// The peers have a number or an address twice.
    #[error("cluster.peers: coordinator {0} has the same number or address as another one")]
    Twice(NodeId),
    /// A coordinator has the number 0, which stands for none.
    #[error("a coordinator's number must be above 0")]
    Zero,
}

/// [`Limits`] by their names and units in the settings. Zero would mean that nothing ever moves:
/// there is at least one of each.
#[derive(Deserialize)]
#[serde(remote = "Limits", default = "Limits::default", deny_unknown_fields)]
struct LimitSettings {
    #[serde(deserialize_with = "units::one_or_more")]
    outgoing_per_host: u32,
    #[serde(deserialize_with = "units::one_or_more")]
    incoming_per_host: u32,
    #[serde(deserialize_with = "units::one_or_more")]
    moves_total: u32,
    #[serde(deserialize_with = "units::one_or_more")]
    switchovers_per_host: u32,
    #[serde(deserialize_with = "units::one_or_more")]
    switchovers_total: u32,
    #[serde(deserialize_with = "units::one_or_more")]
    attempts: u32,
    #[serde(rename = "retry_pause_seconds", deserialize_with = "units::seconds")]
    retry_pause_ns: u64,
    #[serde(rename = "non_converged_retry_seconds", deserialize_with = "units::seconds")]
    non_converged_retry_ns: u64,
    #[serde(rename = "host_silence_timeout_seconds", deserialize_with = "units::seconds")]
    host_silence_timeout_ns: u64,
    history: usize,
    #[serde(deserialize_with = "units::four_or_more")]
    events: usize,
    #[serde(rename = "events_days", deserialize_with = "units::days")]
    events_age_ns: u64,
    #[serde(rename = "link_share_min_mbit", deserialize_with = "units::mbit")]
    link_share_min: u64,
    #[serde(deserialize_with = "units::one_or_more")]
    device_migrations_per_host: u32,
    /// In sections of their own.
    #[serde(skip)]
    groups: GroupLimits,
    #[serde(skip)]
    jobs: bool,
    #[serde(skip)]
    manager_per_host: u32,
    #[serde(skip)]
    manager_has_rules: bool,
    #[serde(skip)]
    sharing: Option<rackferry_model::dedup_domain::Sharing>,
    #[serde(skip)]
    recovery: RecoveryLimits,
    #[serde(skip)]
    balance: BalanceLimits,
}

/// [`GroupLimits`] likewise.
#[derive(Deserialize)]
#[serde(remote = "GroupLimits", default = "GroupLimits::default", deny_unknown_fields)]
struct GroupSettings {
    seed: bool,
    #[serde(rename = "limit_seconds", deserialize_with = "units::a_second_or_more")]
    limit_ns: u64,
}

/// [`BalanceLimits`] likewise.
#[derive(Deserialize)]
#[serde(remote = "BalanceLimits", default = "BalanceLimits::default", deny_unknown_fields)]
struct BalanceSettings {
    #[serde(deserialize_with = "units::one_or_more")]
    moves_per_origin: u32,
    #[serde(deserialize_with = "units::one_or_more")]
    moves_per_host_hour: u32,
    #[serde(rename = "core_gib_per_hour", deserialize_with = "units::gib")]
    core_bytes_per_hour: u64,
    #[serde(rename = "cool_down_minutes", deserialize_with = "units::minutes")]
    cool_down_ns: u64,
    #[serde(rename = "cool_down_max_minutes", deserialize_with = "units::minutes")]
    cool_down_max_ns: u64,
    #[serde(rename = "start_within_minutes", deserialize_with = "units::a_minute_or_more")]
    start_within_ns: u64,
}

/// Settings of earlier versions, and what they are called now.
const RENAMED: [(&str, &str); 2] = [
    ("limits.calm_pause_seconds", "limits.non_converged_retry_seconds"),
    ("limits.patience_seconds", "limits.host_silence_timeout_seconds"),
];

impl Config {
    /// Every limit of the fleet.
    pub fn fleet_limits(&self) -> Limits {
        Limits {
            balance: self.balance,
            groups: self.groups,
            jobs: self.jobs.is_some(),
            manager_has_rules: matches!(self.manager, Some(manager::Settings::Nova { .. })),
            manager_per_host: self
                .manager
                .as_ref()
                .map_or(0, manager::Settings::migrations_per_host),
            sharing: self.manager.as_ref().and_then(manager::Settings::sharing),
            recovery: self.recovery.as_ref().map(RecoverySettings::limits).unwrap_or_default(),
            ..self.limits
        }
    }

    /// The coordinators that take part in the log.
    pub fn members(&self) -> Result<Members, MembersError> {
        let Cluster { id, peers, join } = &self.cluster;
        if *id == 0 || peers.iter().any(|peer| peer.id == 0) {
            return Err(MembersError::Zero);
        }
        let mut members = BTreeMap::new();
        for Peer { id, addr } in peers {
            let twice = members.values().any(|known| known == addr);
            if twice || members.insert(*id, addr.clone()).is_some() {
                return Err(MembersError::Twice(*id));
            }
        }
        if members.is_empty() && !join {
            members.insert(*id, self.server.listen.to_string());
        }
        let addr = members.get(id).cloned().ok_or(MembersError::NotAmongPeers(*id))?;
        Ok(Members { id: *id, addr, peers: members, join: *join })
    }

    /// Loads the file, and `RACKFERRY_SECTION__KEY` of the environment over it.
    ///
    /// # Errors
    /// If the file cannot be read, or something in it is unknown or malformed.
    pub fn load(file: Option<&Path>) -> Result<Self, Box<figment::Error>> {
        let mut figment = Figment::new();
        if let Some(file) = file {
            figment = figment.merge(settings::of_file(file)?);
        }
        let sections = Env::prefixed("RACKFERRY_").filter(is_section);
        let figment = figment.merge(sections.split("__"));
        for (old, new) in RENAMED {
            if figment.contains(old) {
                return Err(Box::new(figment::Error::from(format!("{old} is now called {new}"))));
            }
        }
        settings::extract(&figment)
    }
}

/// Whether a variable is the coordinator's, by its name without `RACKFERRY_`. Others belong to
/// other programs: those without a section, and `RACKFERRY_AGENT__KEY`, which an agent on the same
/// host may have.
fn is_section(key: &UncasedStr) -> bool {
    key.as_str().contains("__") && !key.starts_with("agent__")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_other_programs_are_left_to_them() {
        let ours = ["LIMITS__ATTEMPTS", "LOG", "TOKEN", "AGENT__HOST"];
        let ours: Vec<bool> = ours.map(|key| is_section(UncasedStr::new(key))).to_vec();
        assert_eq!(ours, [true, false, false, false]);
    }

    fn load(text: &str) -> Result<Config, Box<figment::Error>> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        Config::load(Some(file.path()))
    }

    #[test]
    fn the_file_overrides_defaults() {
        let config = load("[limits]\nattempts = 7\n[server]\nlisten = '127.0.0.1:1'").unwrap();
        assert_eq!(config.limits.attempts, 7);
        assert_eq!(config.server.listen.port(), 1);
        assert_eq!(config.limits.outgoing_per_host, Limits::default().outgoing_per_host);
    }

    #[test]
    fn tls_is_a_folder_or_off() {
        use rackferry_tls::{
            Setting,
            setting::{Files, Off},
        };
        assert_eq!(load("").unwrap().tls, None);
        assert_eq!(load("tls = 'off'").unwrap().tls, Some(Setting::Word(Off::Off)));
        let files = load("[tls]\ndir = '/d'").unwrap().tls;
        assert_eq!(files, Some(Setting::Files(Files { dir: "/d".into() })));
        for wrong in ["tls = 'on'", "tls = false", "[tls]", "[tls]\ndir = 'd'\nca = 'c'"] {
            assert!(load(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn jobs_count_if_there_is_a_program_for_them() {
        let config = load("[jobs]\nprogram = '/etc/rackferry/job'").unwrap();
        assert!(config.fleet_limits().jobs && !load("").unwrap().fleet_limits().jobs);
        assert!(load("[jobs]\nprogram = 'job'").is_err(), "it is relative to nothing");
        assert!(load("[jobs]").is_err());
    }

    #[test]
    fn times_and_rates_have_any_unit() {
        let text = "[limits]\nretry_pause_seconds = '2 min'\nlink_share_min_mbit = '1 Gbps'\n\
                    [balance]\ncool_down_minutes = '1h30m'\ncore_gib_per_hour = '1 TiB'";
        let config = load(text).unwrap();
        let Limits { retry_pause_ns, link_share_min, .. } = config.limits;
        assert_eq!((retry_pause_ns, link_share_min), (120_000_000_000, 125_000_000));
        let BalanceLimits { cool_down_ns, core_bytes_per_hour, .. } = config.balance;
        assert_eq!((cool_down_ns, core_bytes_per_hour), (5_400_000_000_000, 1 << 40));
    }

    #[test]
    fn zero_never_stops_everything() {
        let text = "[limits]\nattempts = 0\nevents = 0\nevents_days = 0\nhistory = 0\nretry_pause_seconds = 0\n\
                    [balance]\nmoves_per_origin = 0\nstart_within_minutes = 0\ncore_gib_per_hour = 0";
        let Limits { attempts, events, events_age_ns, history, retry_pause_ns, balance, .. } =
            load(text).unwrap().fleet_limits();
        assert_eq!((attempts, events, events_age_ns), (1, 4, 86_400_000_000_000));
        assert_eq!((history, retry_pause_ns, balance.core_bytes_per_hour), (0, 0, 0));
        assert_eq!((balance.moves_per_origin, balance.start_within_ns), (1, 60_000_000_000));
    }

    #[test]
    fn a_misspelt_key_is_refused() {
        assert!(load("[limits]\nattempt = 3").is_err());
        assert!(load("[limit]").is_err());
    }

    #[test]
    fn an_old_name_is_refused_with_the_new_one() {
        let error = load("[limits]\ncalm_pause_seconds = 9").unwrap_err().to_string();
        assert!(error.contains("limits.non_converged_retry_seconds"), "{error}");
        let error = load("[limits]\npatience_seconds = 9").unwrap_err().to_string();
        assert!(error.contains("limits.host_silence_timeout_seconds"), "{error}");
    }

    #[test]
    fn a_missing_file_is_refused() {
        assert!(Config::load(Some(Path::new("/nonexistent.toml"))).is_err());
    }

    #[test]
    fn one_by_itself_needs_no_settings() {
        assert_eq!(Config::load(None), Ok(Config::default()));
        let members = Config::default().members().unwrap();
        assert_eq!((members.id, members.join), (1, false));
        assert_eq!(members.peers, BTreeMap::from([(1, "0.0.0.0:7400".to_owned())]));
    }

    #[test]
    fn three_know_each_other() {
        let text = "[cluster]\nid = 2\npeers = [{ id = 1, addr = 'a:1' }, { id = 2, addr = 'b:1' }, \
                    { id = 3, addr = 'c:1' }]";
        let members = load(text).unwrap().members().unwrap();
        assert_eq!((members.id, members.addr.as_str(), members.peers.len()), (2, "b:1", 3));
    }

    #[test]
    fn members_that_make_no_sense_are_refused() {
        for (text, error) in [
            ("id = 2\npeers = [{ id = 1, addr = 'a:1' }]", MembersError::NotAmongPeers(2)),
            ("join = true", MembersError::NotAmongPeers(1)),
            ("peers = [{ id = 1, addr = 'a' }, { id = 1, addr = 'b' }]", MembersError::Twice(1)),
            ("peers = [{ id = 1, addr = 'a' }, { id = 2, addr = 'a' }]", MembersError::Twice(2)),
            ("id = 0", MembersError::Zero),
        ] {
            let config = load(&format!("[cluster]\n{text}")).unwrap();
            assert_eq!(config.members(), Err(error), "{text}");
        }
    }

    #[test]
    fn defaults_are_the_fleets() {
        assert_eq!(Config::default().fleet_limits(), Limits::default());
    }
}
