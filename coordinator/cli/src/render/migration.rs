//! Tables of single migrations.

use rackferry_model::{End, Phase, view::Migration};

use super::{
    dash, evacuation, fields,
    follow::{command, goes_on},
    table, transfer,
};
use crate::units::{bytes, millis};

/// Columns of every list of migrations: what identifies one and how far it is.
pub const COLUMNS: [&str; 11] =
    ["id", "vm", "from", "to", "phase", "attempt", "age", "pass1", "remain", "rate", "eta"];
/// The columns that hold numbers.
pub const NUMBERS: [&str; 6] = ["attempt", "age", "pass1", "remain", "rate", "eta"];

/// The cells of [`COLUMNS`].
pub fn cells(one: &Migration, now_unix_ms: u64) -> Vec<String> {
    vec![
        one.id.clone(),
        one.vm.clone(),
        one.source_host.clone(),
        one.target_host.clone(),
        one.phase.to_string(),
        one.attempt.to_string(),
        age(one, now_unix_ms),
        evacuation::pass1(one),
        dash(one.remaining_bytes, bytes(one.remaining_bytes)),
        dash(one.send_bytes_per_second, rate(one.send_bytes_per_second)),
        eta(one),
    ]
}

/// Migrations, the latest last.
pub fn list(migrations: &[Migration], now_unix_ms: u64) -> String {
    if migrations.is_empty() {
        return "No migrations.".to_owned();
    }
    let rows = migrations.iter().map(|one| {
        let mut row = cells(one, now_unix_ms);
        row.push(one.evacuation_id.clone().unwrap_or_else(|| "-".to_owned()));
        row.push(evacuation::wait_or_reason(one));
        row
    });
    let header = [&COLUMNS[..], &["evacuation", "wait or reason"]].concat();
    table(&header, &NUMBERS, rows)
}

/// One migration as it stands: what there is to say, a line each.
pub fn detail(one: &Migration, now_unix_ms: u64) -> String {
    let mut text = format!(
        "{}  VM {}  {} -> {}  {}",
        one.id,
        one.vm,
        place(&one.source_host, &one.source_rack),
        place(&one.target_host, &one.target_rack),
        one.phase
    );
    text += &fields([
        ("evacuation", one.evacuation_id.clone().unwrap_or_default()),
        ("attempt", one.attempt.to_string()),
        ("age", age(one, now_unix_ms)),
        ("memory", bytes(one.memory_bytes)),
        ("pass", pass(one)),
        ("rate", rates(one)),
        ("downtime", shown_downtime(one)),
        ("post-copy", post_copy(one).unwrap_or_default()),
        ("waits", one.wait_reason.as_ref().map(evacuation::wait).unwrap_or_default()),
        ("reason", one.reason.clone()),
    ]);
    if one.counters.logical == 0 {
        return text;
    }
    format!("{text}\n{}\n{}", transfer::summary(&one.counters), transfer::details(&one.counters))
}

/// What was started while the command does not wait.
pub fn detached(one: &Migration) -> String {
    format!(
        "{}: VM {} is moving from {} to {}. To watch it: {}; to stop it: rackferry cancel {}",
        one.id,
        one.vm,
        one.source_host,
        one.target_host,
        command(&one.id),
        one.id
    )
}

fn place(host: &str, rack: &str) -> String {
    format!("{host} ({rack})")
}

/// Since it was asked for, to its end or until now.
fn age(one: &Migration, now_unix_ms: u64) -> String {
    let end = one.ended_unix_ms.unwrap_or(now_unix_ms);
    // Clocks differ.
    millis(end.saturating_sub(one.created_unix_ms))
}

/// Blank if it is not known.
fn eta(one: &Migration) -> String {
    one.eta_ms.map(millis).unwrap_or_default()
}

fn rate(bytes_per_second: u64) -> String {
    format!("{}/s", bytes(bytes_per_second))
}

fn pass(one: &Migration) -> String {
    if one.round == 0 {
        return String::new();
    }
    let left = bytes(one.remaining_bytes);
    format!("{}, {left} left; first pass {}", one.round, evacuation::pass1(one))
}

fn rates(one: &Migration) -> String {
    if one.send_bytes_per_second == 0 {
        return String::new();
    }
    let mut text = rate(one.send_bytes_per_second);
    let eta = eta(one);
    if !eta.is_empty() {
        text += &format!(", ETA {eta}");
    }
    text + &format!("; the guest writes {}", rate(one.dirty_bytes_per_second))
}

/// How long the VM would be stopped now, and how long it may be.
fn shown_downtime(one: &Migration) -> String {
    if one.figures.blackout_ms > 0 {
        return downtime(one.figures.blackout_ms);
    }
    let part = |name: &str, ms: Option<u32>| ms.map(|ms| format!("{name} {ms} ms"));
    let parts = [part("forecast", one.predicted_stop_ms), part("limit", one.stop_limit_ms)];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// What post-copy has cost, if it was used.
fn post_copy(one: &Migration) -> Option<String> {
    match (one.figures.post_copy_pages, one.figures.post_copy_wait_ms) {
        (0, _) => None,
        // The wait may be unknown.
        (pages, 0) => Some(format!("{pages} pages")),
        (pages, ms) => Some(format!("{pages} pages, for which the guest waited {}", millis(ms))),
    }
}

/// Why a move has failed, or what its post-copy has cost.
pub fn remark(one: &Migration) -> String {
    let cost = post_copy(one).filter(|_| one.reason.is_empty());
    cost.map_or_else(|| one.reason.clone(), |cost| format!("post-copy of {cost}"))
}

/// A move at its end.
pub fn outcome(one: &Migration) -> String {
    let transfer = evacuation::transfer_of(&one.counters, std::slice::from_ref(one));
    match one.phase.0 {
        Some(Phase::Done) if one.end != Some(End::Ended) => format!(
            "{}: VM {} moved from {} to {} in {}, downtime {}{}{}\n{transfer}",
            one.id,
            one.vm,
            one.source_host,
            one.target_host,
            evacuation::time(one),
            downtime(one.figures.blackout_ms),
            post_copy(one).map(|cost| format!("; post-copy of {cost}")).unwrap_or_default(),
            if one.reason.is_empty() {
                String::new()
            } else {
                format!("\nWarning: {}", one.reason)
            },
        ),
        _ => format!("{}: VM {} {}: {}", one.id, one.vm, evacuation::outcome_of(one), one.reason),
    }
}

/// What a move waits for that may need an operator.
pub fn stuck(one: &Migration) -> String {
    let why = one.wait_reason.as_ref().map(evacuation::wait);
    let why = why.map_or_else(String::new, |why| format!(": {why}"));
    format!("{}: VM {} is {}{why}", one.id, one.vm, one.phase)
}

/// Says that a migration that is watched alone is stuck, and where advice is.
pub fn stuck_alone(one: &Migration) -> String {
    format!("{}\nFor advice: rackferry doctor\n{}", stuck(one), goes_on(&one.id))
}

/// What becomes of a move whose VM is to be stopped.
pub fn forced(one: &Migration) -> String {
    let id = &one.id;
    let vm = &one.vm;
    if one.ended_unix_ms.is_some() {
        return format!("{id} is over: VM {vm} {}", evacuation::outcome_of(one));
    }
    if matches!(one.phase.0, Some(Phase::PostCopy | Phase::PostCopyPaused)) {
        return format!("{id}: VM {vm} has switched over already, and fetches its last pages");
    }
    format!(
        "{id}: VM {vm} will be paused once all its memory has been copied, until it has moved; \
         if its migration allows post-copy, that begins instead"
    )
}

/// What becomes of a cancelled move.
pub fn cancelled(one: &Migration) -> String {
    let phase = one.phase;
    match one.phase.0 {
        Some(Phase::PostCopy | Phase::PostCopyPaused) => {
            format!("{}: too late: VM {} is in post-copy on {}", one.id, one.vm, one.target_host)
        }
        Some(Phase::Switching | Phase::Announcing) => {
            format!("{}: VM {} is {phase} and continues to {}", one.id, one.vm, one.target_host)
        }
        _ => format!("{}: VM {} {phase}", one.id, one.vm),
    }
}

/// How long a VM stood still. No move takes less than a millisecond: 0 is not known, its source's
/// agent has ended meanwhile.
pub fn downtime(ms: u32) -> String {
    if ms == 0 { "not known".to_owned() } else { format!("{ms} ms") }
}
