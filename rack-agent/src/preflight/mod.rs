//! Preflight checks: reasons why a VM could not leave this host or run on it. They change nothing.

mod changed;
mod cpu;
mod devices;
mod disks;
mod domain;
mod files;
mod hook;
mod host;
mod local;
mod network;
pub(crate) mod off;
mod reach;
mod room;
mod same;
mod source;
mod target;
mod told;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rackferry_migrator_protocol::frame::PROTOCOL_VERSION;
use rackferry_proto::v1::{self, FindingCode, Severity};
use rackferry_tls::Tls;
use tokio::time::{Instant, sleep};

use crate::agent::Agent;

pub use cpu::{Model, Models, Properties};
pub(crate) use disks::attempt::{answer as answer_disks, compare_disks};
pub use domain::shared_tpm;
pub use host::Programs;
pub use network::DownAtSource;
pub use reach::Reach;
pub(crate) use same::{Place, place};
pub use target::{blockers, cpu_lacks, refusals};
use told::Late;

/// A state that usually passes in a moment blocks a migration only if it lasts this long.
const PASSES_WITHIN: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Answers whether a VM could leave.
pub async fn check_source(agent: &Agent, order: v1::CheckSource) -> v1::CheckReport {
    let v1::CheckSource { check, vm, targets, suspend_group } = order;
    let found = source::findings(agent, &vm, &suspend_group);
    let (found, targets) = tokio::join!(found, agent.reach().findings(targets, agent.tls()));
    let authorities = agent.tls().map(Tls::authorities).unwrap_or_default();
    let (authority, authorities) = (authorities.own, authorities.trusted);
    let devices_missing = if vm.is_empty() { devices::missing(agent) } else { Default::default() };
    answer(check, v1::CheckReport { authorities, authority, targets, devices_missing, ..found })
}

/// Answers whether a VM could run here.
pub async fn check_target(agent: &Agent, order: v1::CheckTarget) -> v1::CheckReport {
    let findings = target::findings(agent, &order).await;
    answer(order.check, v1::CheckReport { findings, ..Default::default() })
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

fn warns(code: FindingCode, cause: impl Into<String>, fix: impl Into<String>) -> v1::Finding {
    finding(Severity::Warns, code, cause.into(), fix.into())
}

fn finding(severity: Severity, code: FindingCode, cause: String, fix: String) -> v1::Finding {
    v1::Finding { severity: severity.into(), code: code.into(), cause, fix }
}

/// What mends it; a QEMU that is only late needs no mending.
fn unless_late<'a>(error: &anyhow::Error, fix: &'a str) -> &'a str {
    if error.is::<Late>() { "check again in a minute: the query continues meanwhile" } else { fix }
}
