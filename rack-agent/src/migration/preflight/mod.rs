//! Preflight checks: reasons why a VM could not leave this host or run on it. They change nothing.

mod backend;
mod changed;
mod cpu;
pub(crate) mod devices;
pub(crate) mod disks;
pub(crate) mod files;
mod free_space;
pub(crate) mod hook;
pub(crate) mod host;
mod local;
pub(crate) mod needs_source;
pub(crate) mod network;
pub(crate) mod network_disks;
pub(crate) mod post_copy;
mod reach;
mod source;
pub(crate) mod target;
mod unproved;

use std::borrow::Borrow;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rackferry_migrator_protocol::frame::PROTOCOL_VERSION;
use rackferry_proto::v1::{self, Delay, FindingCode, Severity};
use rackferry_tls::Tls;
use tokio::time::{Instant, sleep};

use super::group::Ports;
use super::hooks::Hooks;
use crate::config::Config;
use crate::host::qemu_probe::Late;
use crate::policy::Breach;
use crate::spec::{Needs, VmSpec};
use crate::vm::{Backends, Direct, VmManager, VmState, VmSummary};
use cpu::{Model, Models, Properties};
use network::DownAtSource;
use reach::Reach;

pub(crate) use backend::{Advice, PreflightBackend, SourceCheck};
pub(crate) use disks::attempt::{answer as answer_disks, compare_disks, compare_read_only};
pub(crate) use disks::refused as disks_refused;
pub(crate) use local::presumed as presumed_copies;
pub use source::free_pages;
pub(crate) use source::{crashes, loses_writes};
pub use target::{ensure_allowed, ensure_ready};
pub(crate) use unproved::Strictness;

/// A state that usually passes in a moment blocks a migration only if it lasts this long.
const PASSES_WITHIN: Duration = Duration::from_secs(3);
/// Names of a list that a finding shows.
const SHOWN: usize = 8;
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// What checks look at, and what they remember from one to the next.
#[derive(Debug)]
pub struct Preflight {
    config: Arc<Config>,
    pub vms: VmManager,
    pub hooks: Arc<Hooks>,
    backends: Backends<Arc<dyn PreflightBackend>>,
    ports: Arc<Ports>,
    tls: Option<Tls>,
    models: Models,
    reach: Reach,
    down_taps: DownAtSource,
}

impl Preflight {
    pub fn new(
        config: Arc<Config>,
        vms: VmManager,
        hooks: Arc<Hooks>,
        ports: Arc<Ports>,
        tls: Option<Tls>,
        libvirt: Arc<dyn PreflightBackend>,
    ) -> Self {
        let models = Models::new(config.qemu_uids);
        Self {
            config,
            vms,
            hooks,
            backends: Backends { direct: Arc::new(Direct), libvirt },
            ports,
            tls,
            models,
            reach: Reach::default(),
            down_taps: DownAtSource::default(),
        }
    }

    /// Which network disks this host refuses unless they are proved.
    pub(crate) fn strictness(&self) -> Strictness {
        Strictness::of(&self.config)
    }

    /// The same for a restart.
    pub(crate) fn restart_strictness(&self) -> Strictness {
        Strictness::of_restart(&self.config)
    }

    /// What shows that network disks are others here than at their source. Only domains have such
    /// disks. Without `xml`, only IDs and servers are compared. Cancel safe.
    pub async fn compare_network_disks(
        &self,
        xml: &str,
        disks: &mut [v1::NetworkDisk],
        strictness: Strictness,
    ) -> Vec<v1::Finding> {
        self.backends.libvirt.compare_network_disks(xml, disks, strictness).await
    }

    /// What the CPU of such a VM has here, by QEMU's word. Cancel safe.
    ///
    /// # Errors
    /// QEMU does not know the model, this host cannot run it, or QEMU does not answer.
    async fn cpu_properties(&self, needs: &Needs<'_>) -> anyhow::Result<Arc<Properties>> {
        let model = Model::of(needs, &self.config.qemu);
        self.models.get(self.vms.storage(), &model).await
    }

    /// What a VM's CPU has, if QEMU has told that already; else it is asked in the background.
    pub fn known_properties(self: &Arc<Self>, vm: &VmSummary) -> Option<Arc<Properties>> {
        let runs = matches!(vm.run_state, VmState::Running | VmState::Unknown);
        let spec = match VmSpec::parse(&vm.spec_toml) {
            // What a CPU has does not change while its QEMU is silent.
            Ok(spec) if runs => spec,
            _ => return None,
        };
        let model = self.backends.of(&spec).cpu_model(&spec, &self.config.qemu)?;
        let known = self.models.last(&model);
        if known.is_some() {
            return known;
        }
        let preflight = self.clone();
        tokio::spawn(async move {
            // Not known is told as nothing; it is asked for again with the next report.
            let _ = preflight.models.get(preflight.vms.storage(), &model).await;
        });
        None
    }
}

/// Answers whether a VM could leave.
pub async fn check_source(preflight: Arc<Preflight>, order: v1::CheckSource) -> v1::CheckReport {
    let v1::CheckSource { check, vm, targets, suspend_group, .. } = order;
    let found = source::findings(&preflight, &vm, &suspend_group);
    let (mut found, targets) =
        tokio::join!(found, preflight.reach.findings(targets, preflight.tls.as_ref()));
    let authorities = preflight.tls.as_ref().map(Tls::authorities).unwrap_or_default();
    found.authority = authorities.own;
    found.authorities = authorities.trusted;
    found.targets = targets;
    if vm.is_empty() {
        found.devices_missing = devices::missing(&preflight.vms);
        found.disk_errors = preflight.vms.disk_errors().await;
    }
    answer(check, found)
}

/// Answers whether a VM could run here.
pub async fn check_target(preflight: Arc<Preflight>, order: v1::CheckTarget) -> v1::CheckReport {
    let findings = target::findings(&preflight, &order).await;
    let obstacle = post_copy::target_obstacle(&order.domain_xml);
    let post_copy_obstacle = Some(obstacle.unwrap_or_default().to_owned());
    // Their return shows that this agent compares them.
    let network_disks = order.network_disks;
    let found =
        v1::CheckReport { findings, post_copy_obstacle, network_disks, ..Default::default() };
    answer(order.check, found)
}

/// Looks again while the result is a state that usually passes in a moment; the last result.
async fn settled<T, F: Future<Output = T>>(look: impl Fn() -> F, passes: impl Fn(&T) -> bool) -> T {
    let deadline = Instant::now() + PASSES_WITHIN;
    loop {
        let seen = look().await;
        if !passes(&seen) || Instant::now() >= deadline {
            return seen;
        }
        sleep(LOOK_EVERY).await;
    }
}

fn answer(check: u64, found: v1::CheckReport) -> v1::CheckReport {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    v1::CheckReport {
        check,
        clock_unix_ms: now.as_millis() as u64,
        page_protocol_version: PROTOCOL_VERSION.into(),
        ..found
    }
}

pub(crate) fn blocks(
    code: FindingCode,
    cause: impl Into<String>,
    fix: impl Into<String>,
) -> v1::Finding {
    finding(Severity::Blocks, code, cause.into(), fix.into())
}

pub(crate) fn warns(
    code: FindingCode,
    cause: impl Into<String>,
    fix: impl Into<String>,
) -> v1::Finding {
    finding(Severity::Warns, code, cause.into(), fix.into())
}

fn finding(severity: Severity, code: FindingCode, cause: String, fix: String) -> v1::Finding {
    v1::Finding { severity: severity.into(), code: code.into(), cause, fix, ..Default::default() }
}

/// What mends it; a QEMU that is only late needs no mending.
fn unless_late<'a>(error: &anyhow::Error, fix: &'a str) -> &'a str {
    if error.is::<Late>() { "check again in a minute: the query continues meanwhile" } else { fix }
}

/// The first of some names, and how many follow.
pub(crate) fn listed(names: &[impl Borrow<str>]) -> String {
    let shown = names[..names.len().min(SHOWN)].join(", ");
    match names.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

fn not_allowed(breach: &Breach) -> v1::Finding {
    blocks(FindingCode::Policy, breach.to_string(), breach.fix())
}

/// A finding that blocks, as an error.
#[derive(Debug, thiserror::Error)]
#[error("{}: {}", .0.cause, .0.fix)]
pub(crate) struct Blocked(pub v1::Finding);

impl Blocked {
    /// What an error waits for, if it is such a finding.
    pub(crate) fn delay(error: &anyhow::Error) -> Delay {
        error.downcast_ref::<Self>().map_or(Delay::Unspecified, |it| it.0.delay())
    }
}

/// Fails with the first finding that blocks.
pub(crate) fn ensure_unblocked(findings: &[v1::Finding]) -> anyhow::Result<()> {
    match findings.iter().find(|finding| finding.severity() == Severity::Blocks) {
        Some(finding) => Err(Blocked(finding.clone()).into()),
        None => Ok(()),
    }
}
