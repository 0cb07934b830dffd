//! Tables of evacuations.

use rackferry_client::ending::{awaits_resume, is_over, is_stuck_one};
use rackferry_model::{
    Counters, End, EvacuationState, Phase, WaitCode, counted, counted_as,
    view::{Evacuation, Limit, Migration, WaitReason},
};

use super::{
    dash,
    follow::goes_on,
    forecast,
    left::{besides_moved, definitions, left_out, pending_definitions, remaining},
    migration::{COLUMNS, NUMBERS, cells, downtime, remark, stuck as stuck_one},
    table, transfer,
};
use crate::units::{bytes, millis};

/// `2 of 3 VMs moved`.
pub fn moved(evacuation: &Evacuation) -> String {
    format!("{} of {} moved", evacuation.totals.done, counted(evacuation.totals.vms, "VM"))
}

/// Its deadline has passed.
pub fn overdue(evacuation: &Evacuation) -> String {
    format!(
        "{}: deadline passed, {}. {}",
        evacuation.id,
        moved(evacuation),
        goes_on(&evacuation.id)
    )
}

/// Only VMs that may need an operator are left.
pub fn stuck(evacuation: &Evacuation) -> String {
    let mut text = format!("{}: {}; an operator is needed:", evacuation.id, moved(evacuation));
    for one in evacuation.vms.iter().filter(|one| is_stuck_one(one)) {
        text += &format!("\n  {}", stuck_one(one));
    }
    let troubles = troubles(evacuation);
    let goes_on = goes_on(&evacuation.id);
    format!("{text}\n{troubles}For advice: rackferry doctor\n{goes_on}")
}

/// Lines for a command that stops waiting: VMs that have failed for good, and a hold.
pub fn troubles(evacuation: &Evacuation) -> String {
    let failed = evacuation.vms.iter();
    let failed = failed.filter(|one| one.phase == Phase::Failed || one.phase == Phase::RolledBack);
    let line = |one: &Migration| {
        format!("  {}: VM {} {}: {}\n", one.id, one.vm, outcome_of(one), one.reason)
    };
    failed.map(line).chain([held_line(evacuation)]).collect()
}

pub fn targets(evacuation: &Evacuation, between: &str) -> String {
    if evacuation.targets.is_empty() {
        "anywhere".to_owned()
    } else {
        evacuation.targets.join(between)
    }
}

/// Its state, and whether it is late.
pub fn state(evacuation: &Evacuation) -> String {
    let late = if evacuation.overdue { ", deadline passed" } else { "" };
    let held = if hold(evacuation).is_some() { ", on hold" } else { "" };
    format!("{}{held}{late}", evacuation.state)
}

/// Why it tries one migration at a time, if it does.
fn hold(evacuation: &Evacuation) -> Option<&str> {
    let mut waits = evacuation.vms.iter().filter_map(|one| one.wait_reason.as_ref());
    let wait = waits.find(|wait| wait.code == WaitCode::EvacuationOnHold)?;
    Some(&wait.detail)
}

/// The line that says so, and what to do.
fn held_line(evacuation: &Evacuation) -> String {
    let Some(why) = hold(evacuation) else { return String::new() };
    let id = &evacuation.id;
    if evacuation.vms.iter().any(awaits_resume) {
        return format!(
            "  {why}; remove the cause within an hour, then: rackferry resume {id}\n  That moves only the queued VMs. Repair the harmed ones, and evacuate again afterwards.\n"
        );
    }
    format!("  {why}; it tries again within 10 minutes, or at once: rackferry resume {id}\n")
}

/// What becomes of a cancelled evacuation.
pub fn cancelled(evacuation: &Evacuation) -> String {
    let totals = evacuation.totals;
    let left = totals.vms.saturating_sub(totals.done + totals.ended + totals.uncertain) as usize
        + evacuation.pending_definitions.len();
    let ended = is_over(evacuation) && evacuation.state != EvacuationState::Cancelled;
    if ended {
        return format!("{} has ended before: {}", evacuation.id, evacuation.state);
    }
    let is_managed = evacuation.vms.iter().any(|one| one.managed && one.ended_unix_ms.is_none());
    let warning = if is_managed {
        "\nA manager may mark a VM as failed whose migration is cancelled; check with: rackferry doctor"
    } else {
        ""
    };
    format!(
        "{} {}: {}, {}, except those already switching over{warning}",
        evacuation.id,
        evacuation.state,
        moved(evacuation),
        counted_as(left, "stays on its host", "stay on their hosts")
    )
}

/// What pausing or resuming an evacuation has made of it.
pub fn held(evacuation: &Evacuation) -> String {
    let totals = evacuation.totals;
    let id = &evacuation.id;
    let under_way = totals.copying + totals.switching;
    match evacuation.state.0 {
        Some(EvacuationState::Paused) => format!(
            "{id} paused: {} will finish, {}; to continue: rackferry resume {id}",
            counted(under_way, "running migration"),
            counted_as(totals.queued, "waits", "wait")
        ),
        _ => format!(
            "{id} {}: {} running, {} queued",
            evacuation.state,
            counted(under_way, "migration"),
            totals.queued
        ),
    }
}

/// All evacuations, the latest last.
pub fn list(evacuations: &[Evacuation]) -> String {
    if evacuations.is_empty() {
        return "No evacuations.".to_owned();
    }
    let rows = evacuations.iter().map(|one| {
        let totals = one.totals;
        vec![
            one.id.clone(),
            one.sources.join(","),
            targets(one, ","),
            state(one),
            format!("{}/{}", totals.done, totals.vms),
            (totals.failed + totals.uncertain).to_string(),
            bytes(totals.memory_bytes),
        ]
    });
    table(
        &["id", "from", "to", "state", "done", "failed", "memory"],
        &["done", "failed", "memory"],
        rows,
    )
}

/// One evacuation as it stands.
pub fn detail(evacuation: &Evacuation, now_unix_ms: u64) -> String {
    let rows = evacuation.vms.iter().map(|one| {
        let mut row = cells(one, now_unix_ms);
        row.push(dash(one.round, one.round.to_string()));
        row.push(ratio(one));
        row.push(wait_or_reason(one));
        row
    });
    let header = [&COLUMNS[..], &["round", "dirty/send", "wait or reason"]].concat();
    let numbers = [&NUMBERS[..], &["round", "dirty/send"]].concat();
    let table = table(&header, &numbers, rows);
    let off = definitions(evacuation) + &pending_definitions(evacuation);
    let others = off + &left_out(evacuation) + &remaining(evacuation);
    format!("{}\n{table}{others}", summary(evacuation))
}

/// Why a migration waits, or why its VM stayed.
pub fn wait_or_reason(one: &Migration) -> String {
    one.wait_reason.as_ref().map_or_else(|| one.reason.clone(), wait)
}

/// The lines above the table.
pub fn summary(evacuation: &Evacuation) -> String {
    let totals = evacuation.totals;
    let counters = totals.counters;
    let mut vms = format!(
        "done {} · copying {} · switching {} · queued {} · failed {}",
        totals.done, totals.copying, totals.switching, totals.queued, totals.failed
    );
    if totals.ended > 0 {
        vms.push_str(&format!(" · ended {}", totals.ended));
    }
    if totals.uncertain > 0 {
        vms.push_str(&format!(" · OPERATOR NEEDED {}", totals.uncertain));
    }
    format!(
        "{}  {} -> {}  {}\n{}  VMs     {vms}\n  memory  {} of {} moved · sent {}{}\n{}{}",
        evacuation.id,
        evacuation.sources.join(","),
        targets(evacuation, ","),
        state(evacuation),
        held_line(evacuation),
        bytes(totals.memory_done_bytes),
        bytes(totals.memory_bytes),
        bytes(counters.wire),
        transfer::so_far(&counters),
        match evacuation.ended_unix_ms {
            Some(_) => format!("  took    {}\n", duration(evacuation)),
            None => forecast::rest(evacuation),
        },
        limits(&evacuation.evacuation_options.link_limits)
            .map(|limits| format!("  limits  {limits}\n"))
            .unwrap_or_default(),
    )
}

/// Limits of its own, if it has any.
pub fn limits(limits: &[Limit]) -> Option<String> {
    let each = limits.iter().map(|limit| format!("{} {}", limit.link, super::site::limit(limit)));
    let each: Vec<String> = each.collect();
    (!each.is_empty()).then(|| format!("{}, or a link's own if that is lower", each.join(" · ")))
}

/// One evacuation at its end.
pub fn outcome(evacuation: &Evacuation) -> String {
    if evacuation.vms.is_empty() && evacuation.state == EvacuationState::Done {
        let moved = definitions(evacuation);
        let done = format!("{} done in {}", evacuation.id, duration(evacuation));
        let counters = &evacuation.totals.counters;
        let text = match (moved.trim_start(), counters.wire) {
            ("", _) => "Nothing to move.".to_owned(),
            (moved, 0) => format!("{moved}\n\n{done}"),
            (moved, _) => format!("{moved}\n\n{done}\n{}", transfer::summary(counters)),
        };
        return text + &remaining(evacuation);
    }
    let table = table(&OUTCOME, &OUTCOME_NUMBERS, evacuation.vms.iter().map(outcome_cells));
    format!("{table}\n\n{}", result(evacuation))
}

pub const OUTCOME: [&str; 8] =
    ["vm", "from", "to", "outcome", "time", "downtime", "sent", "reason"];
pub const OUTCOME_NUMBERS: [&str; 3] = ["time", "downtime", "sent"];

/// The cells of [`OUTCOME`].
pub fn outcome_cells(one: &Migration) -> Vec<String> {
    let moved = has_moved(one);
    vec![
        one.vm.clone(),
        one.source_host.clone(),
        one.target_host.clone(),
        outcome_of(one),
        time(one),
        if moved { downtime(one.figures.blackout_ms) } else { "-".to_owned() },
        if is_uncounted(one) { "not known".to_owned() } else { bytes(one.counters.wire) },
        remark(one),
    ]
}

/// Its manager has moved it, and no carrier has reported bytes.
fn is_uncounted(one: &Migration) -> bool {
    one.managed && has_moved(one) && one.counters.wire == 0
}

/// [`transfer::summary`], with a note if the counters omit some of these moves.
pub fn transfer_of(counters: &Counters, moves: &[Migration]) -> String {
    let note = "  not counted: what the manager sent without a carrier";
    match (moves.iter().any(is_uncounted), counters.wire) {
        (false, _) => transfer::summary(counters),
        (true, 0) => note.to_owned(),
        (true, _) => format!("{}\n{note}", transfer::summary(counters)),
    }
}

/// What follows that table.
pub fn result(evacuation: &Evacuation) -> String {
    let totals = evacuation.totals;
    format!(
        "{} {}: {} in {}{}\n{}{}{}",
        evacuation.id,
        state(evacuation),
        moved(evacuation),
        duration(evacuation),
        besides_moved(evacuation),
        transfer_of(&totals.counters, &evacuation.vms),
        definitions(evacuation) + &left_out(evacuation),
        remaining(evacuation),
    )
}

/// From its start to its end.
fn duration(evacuation: &Evacuation) -> String {
    millis(evacuation.ended_unix_ms.unwrap_or_default().saturating_sub(evacuation.created_unix_ms))
}

/// A migration is also done if its VM has ended on the way.
pub fn has_moved(one: &Migration) -> bool {
    one.phase == Phase::Done && one.end != Some(End::Ended)
}

/// What became of a VM: where it runs now is what people want to know.
pub fn outcome_of(one: &Migration) -> String {
    match one.phase.0 {
        Some(Phase::Done) if one.end == Some(End::Ended) => "ended".to_owned(),
        Some(Phase::Done) => "moved".to_owned(),
        Some(Phase::RolledBack) => format!("stays on {}", one.source_host),
        // Its guest may run.
        Some(Phase::Failed) if one.managed => "needs an operator".to_owned(),
        Some(Phase::Failed) => "lost".to_owned(),
        _ => one.phase.to_string(),
    }
}

/// How long it took from the first order.
pub fn time(one: &Migration) -> String {
    duration_ms(one).map_or_else(|| "-".to_owned(), millis)
}

pub fn duration_ms(one: &Migration) -> Option<u64> {
    Some(one.ended_unix_ms?.saturating_sub(one.started_unix_ms?))
}

/// How much of the first pass is over.
pub fn pass1(one: &Migration) -> String {
    let percent = (one.pass1_ratio.clamp(0.0, 1.0) * 100.0).floor();
    dash(one.started_unix_ms, format!("{percent} %"))
}

/// How fast the guest writes against how fast pages leave; from 1 on it never converges.
fn ratio(one: &Migration) -> String {
    if one.send_bytes_per_second == 0 {
        return "-".to_owned();
    }
    let ratio = one.dirty_bytes_per_second as f64 / one.send_bytes_per_second as f64;
    format!("{ratio:.2}{}", if ratio >= 0.9 { " !" } else { "" })
}

/// Why it waits, with the numbers.
pub fn wait(reason: &WaitReason) -> String {
    let WaitReason { detail, limit, used, .. } = reason;
    let Some(code) = reason.code.0 else { return detail.clone() };
    match code {
        WaitCode::SourceBusy => {
            format!("{detail}: {used} of {} running", counted(limit, "outgoing migration"))
        }
        WaitCode::FleetBusy if !detail.is_empty() => {
            format!("{detail}: {used} of {} running", counted(limit, "migration"))
        }
        WaitCode::FleetBusy => format!("{used} of {} running", counted(limit, "migration")),
        WaitCode::TargetBusy => {
            format!("{detail}: {used} of {} running", counted(limit, "incoming migration"))
        }
        WaitCode::SourceDisconnected | WaitCode::TargetDisconnected => {
            format!("agent of {detail} is not connected")
        }
        WaitCode::SwitchoverSlot => format!("switchover slot ({used}/{limit} used on {detail})"),
        WaitCode::TargetDiscard => format!("{detail} still has an earlier copy"),
        WaitCode::NoRoom => format!("not enough free memory on {detail}"),
        WaitCode::NoDevice => format!("no free device {detail}"),
        WaitCode::VmNotRunning => format!("not running on {detail}"),
        WaitCode::LinkFull => {
            format!("link {detail}: {used} of {} running", counted(limit, "migration"))
        }
        WaitCode::EvacuationPaused => {
            format!("{detail} is paused ({} running)", counted(used, "migration"))
        }
        // The detail is about another VM.
        WaitCode::EvacuationOnHold => "its evacuation is on hold".to_owned(),
        WaitCode::TargetCordoned => format!("{detail} is cordoned"),
        WaitCode::RetryBackoff => {
            format!("will retry, {used} of {limit} attempts rolled back: {detail}")
        }
        WaitCode::AntiAffinity => format!("anti-affinity group {detail}"),
        WaitCode::AfterMove => format!("VM {detail} moves first"),
        WaitCode::JobBusy => format!("job {detail}"),
        WaitCode::GroupSuspension => format!("suspension of group {detail}"),
        WaitCode::Manager => format!("manager: {detail}"),
        WaitCode::Failover => format!("failover to {detail}"),
        WaitCode::CardBusy => format!("cards of {detail} busy ({used}/{limit})"),
    }
}
