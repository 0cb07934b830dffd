//! Tables of batches and of balancing plans.

use rackferry_model::{
    BatchState, MoveOutcome, MoveVerdict, counted,
    view::{Batch, BatchMove, HostLoad, MoveRejection, Rebalance},
};

use super::{evacuation, follow::goes_on, table};
use crate::units::{bytes, millis};

/// What would be moved, and what hosts are loaded with before and after.
pub fn plan(plan: &Rebalance) -> String {
    let moves = &plan.moves;
    let rows = moves.iter().map(|one| {
        let from = one.source_host.clone().unwrap_or_default();
        let to = one.target_host.clone().unwrap_or_default();
        let core = core_bytes(one).map_or_else(|| "-".to_owned(), bytes);
        vec![one.vm.clone(), from, to, bytes(one.memory_bytes), core]
    });
    let columns = ["vm", "from", "to", "memory", "core links"];
    let moves_text = table(&columns, &["memory", "core links"], rows);
    // What is assumed of processors compares hosts; it is no figure to show.
    let cpus = |before: Option<f64>, after| change(before.filter(|_| plan.cpus_known), after);
    let hosts = plan.hosts.iter().map(|host| {
        let HostLoad { host, memory_before, memory_after, cpus_before, cpus_after } = host;
        let memory = change(Some(*memory_before), Some(*memory_after));
        vec![host.clone(), memory, cpus(*cpus_before, *cpus_after)]
    });
    let hosts = table(&["host", "memory", "cpus"], &["memory", "cpus"], hosts);
    let memory: u64 = moves.iter().map(|one| one.memory_bytes).sum();
    let core: u64 = moves.iter().filter_map(core_bytes).sum();
    let before = plan.before;
    let after = plan.after;
    format!(
        "{moves_text}\n\n{hosts}\n\nPlan: {}, {}, about {} over core links\n  standard deviation of hosts' loads: memory {}, cpus {}",
        counted(moves.len(), "VM"),
        bytes(memory),
        bytes(core),
        change(Some(before.memory), Some(after.memory)),
        cpus(Some(before.cpus), Some(after.cpus))
    )
}

/// A load before and after, as far as it is known.
fn change(before: Option<f64>, after: Option<f64>) -> String {
    match (before, after) {
        (Some(before), Some(after)) => format!("{} -> {}", percent(before), percent(after)),
        _ => "not known".to_owned(),
    }
}

/// What a migration is forecast to put on links between racks.
fn core_bytes(one: &BatchMove) -> Option<u64> {
    Some(one.forecast.as_ref()?.core_bytes.expected as u64)
}

fn percent(part: f64) -> String {
    format!("{:.0} %", part * 100.0)
}

/// What has become of a request for moves.
pub fn started(batch: &Batch, now_unix_ms: u64) -> String {
    let Some(id) = &batch.id else {
        return format!("{}\nNothing was started.", moves(batch, now_unix_ms));
    };
    format!("{}\n{}", detail(batch, now_unix_ms), goes_on(id))
}

/// A batch with every move.
pub fn detail(batch: &Batch, now_unix_ms: u64) -> String {
    let done = moved(batch);
    format!(
        "{}  {}  {}  {done} of {} moved\n{}",
        batch.id.as_deref().unwrap_or_default(),
        batch.origin,
        batch.state,
        counted(batch.moves.len(), "VM"),
        moves(batch, now_unix_ms)
    )
}

fn moved(batch: &Batch) -> usize {
    batch.moves.iter().filter(|one| one.outcome == Some(MoveOutcome::Moved)).count()
}

fn moves(batch: &Batch, now_unix_ms: u64) -> String {
    let rows = batch.moves.iter().map(|one| {
        let via = one.via_host.as_ref().map(|via| format!(" by way of {via}"));
        let target = one.target_host.clone().unwrap_or_default() + &via.unwrap_or_default();
        vec![
            one.vm.clone(),
            one.source_host.clone().unwrap_or_default(),
            target,
            how(one),
            why(one, now_unix_ms),
        ]
    });
    table(&["vm", "from", "to", "state", "wait or reason"], &[], rows)
}

/// The verdict, or how an accepted move stands.
fn how(one: &BatchMove) -> String {
    match one.outcome.filter(|_| one.verdict == MoveVerdict::Accepted) {
        Some(MoveOutcome::Pending) => {
            one.migration.as_ref().map_or_else(String::new, |one| one.phase.to_string())
        }
        Some(outcome) => outcome.to_string(),
        None => one.verdict.to_string(),
    }
}

fn why(one: &BatchMove, now_unix_ms: u64) -> String {
    match (&one.rejection, &one.migration) {
        (Some(why), _) => rejection(why, now_unix_ms),
        (None, Some(migration)) if one.reason.is_empty() => evacuation::wait_or_reason(migration),
        (None, _) => one.reason.clone(),
    }
}

/// Why a move does not start, and for how long.
pub fn rejection(why: &MoveRejection, now_unix_ms: u64) -> String {
    let mut text = format!("{}: {}", why.reason, why.detail);
    if let Some(until) = why.until_unix_ms.filter(|until| *until > now_unix_ms) {
        text += &format!("; for {} more", millis(until - now_unix_ms));
    }
    text
}

/// Batches, the latest last.
pub fn list(batches: &[Batch]) -> String {
    if batches.is_empty() {
        return "No batches of moves.".to_owned();
    }
    let rows = batches.iter().map(|batch| {
        let done = moved(batch);
        let rejected = |one: &&BatchMove| one.verdict == MoveVerdict::Rejected;
        let rejected = batch.moves.iter().filter(rejected).count();
        vec![
            batch.id.clone().unwrap_or_default(),
            batch.origin.clone(),
            batch.state.to_string(),
            batch.moves.len().to_string(),
            done.to_string(),
            rejected.to_string(),
        ]
    });
    let header = ["id", "origin", "state", "vms", "moved", "rejected"];
    table(&header, &["vms", "moved", "rejected"], rows)
}

/// What becomes of a cancelled batch.
pub fn cancelled(batch: &Batch, now_unix_ms: u64) -> String {
    let text = detail(batch, now_unix_ms);
    if batch.state == BatchState::Cancelling {
        text + "\nMigrations that have committed will finish."
    } else {
        text
    }
}
