//! Forecasts of evacuations as text.

use rackferry_model::{
    EvacuationState, counted, counted_as,
    view::{Estimate, Evacuation, EvacuationForecast, FewerBytes, Migration},
};

use crate::units::{bytes, millis};

/// What a plan will take.
pub fn plan(forecast: &EvacuationForecast) -> String {
    let mut text = String::new();
    let mut line = |name: &str, value: String| text += &format!("\n  {name:<14} {value}");
    let size = |value: f64| bytes(value.max(0.0) as u64);
    let mut core = with_interval(Some(forecast.core_bytes), size);
    if let Some(saved) = forecast.saved_bytes.filter(|saved| *saved > 0) {
        core += &format!("; {} more if VMs were placed by free memory", bytes(saved));
    }
    line("core links", core);
    if forecast.disk_bytes > 0 {
        line("disks", format!("{} of that", bytes(forecast.disk_bytes)));
    }
    if let Some(stock) = forecast.stock_bytes.filter(|stock| *stock > 0) {
        // Stock QEMU sends no less of the disks than Rackferry, and far more than of prepared ones.
        let disks = if forecast.prepared.is_some() { 0 } else { forecast.disk_bytes };
        let what = if disks > 0 { "memory and disks" } else { "memory" };
        let least = bytes(stock.saturating_add(disks));
        line("stock QEMU", format!("at least {least} for the {what}, without compression"));
    }
    let wait = jobs(forecast).map(|jobs| format!(", plus the wait for {jobs}"));
    line("time", with_interval(forecast.seconds, time) + &wait.unwrap_or_default());
    if let Some(prepared) = forecast.prepared {
        let (vms, age) = (counted(prepared.vms, "VM"), millis(prepared.age_ms));
        let sent = size(prepared.unprepared_core_bytes.expected);
        let takes = time(prepared.unprepared_seconds.expected);
        line("prepared", format!("{vms}, up to {age} ago; unprepared {sent} in about {takes}"));
    }
    if let Some(FewerBytes { saved_bytes, more_seconds }) = forecast.fewer_bytes {
        let saved = bytes(saved_bytes);
        let more = time(more_seconds);
        line("fewer bytes", format!("{saved} less in about {more} more: --prefer bytes"));
    }
    let downtime = with_interval(Some(forecast.longest_stop_ms), |ms| millis(ms as u64));
    // A VM whose migration is given up never stops.
    if forecast.vms_diverging > 0 && forecast.longest_stop_ms.expected == 0.0 {
        line("downtime", "unknown: no VM is expected to reach its switchover".to_owned());
    } else {
        line("downtime", format!("longest {downtime}"));
    }
    if let Some(link) = &forecast.busiest_link {
        line(
            "busiest link",
            format!("{}: {} in {}", link.link, bytes(link.bytes), time(link.seconds)),
        );
    }
    if forecast.vms_diverging > 0 {
        let vms = counted_as(
            forecast.vms_diverging,
            "VM writes faster than its",
            "VMs write faster than their",
        );
        line("DIVERGING", format!("{vms} memory can be sent; see --disruption and --post-copy"));
    }
    if forecast.vms_unknown > 0 {
        let vms = counted(forecast.vms_unknown, "VM");
        line("unknown", format!("memory content of {vms}: that part is estimated"));
    }
    text
}

/// Whether a plan keeps its deadline; empty if it has none, or is expected to.
pub fn deadline(forecast: &EvacuationForecast, deadline_ms: u64) -> String {
    let expected_ms = forecast.seconds.map_or(0.0, |seconds| seconds.expected * 1e3);
    if deadline_ms == 0 || expected_ms <= deadline_ms as f64 {
        return String::new();
    }
    format!(
        "\n  DEADLINE       it takes longer than {}; VMs that are not moved by then follow",
        millis(deadline_ms)
    )
}

/// The line of an evacuation that goes on; empty if nothing is forecast.
pub fn rest(evacuation: &Evacuation) -> String {
    time_left(evacuation).map(|left| format!("  left    {left}\n")).unwrap_or_default()
}

pub fn time_left(evacuation: &Evacuation) -> Option<String> {
    let forecast = evacuation.forecast.as_ref()?;
    let is_paused = evacuation.state == EvacuationState::Paused;
    let off = evacuation.pending_definitions.len();
    let wait = match forecast.vms_waiting {
        _ if off > 0 => {
            let domains = counted_as(off, "shut-off domain has", "shut-off domains have");
            return Some(format!("unknown: {domains} yet to move"));
        }
        _ if forecast.busy_jobs > 0 => jobs(forecast).map(|jobs| format!("waiting for {jobs}")),
        0 if forecast.seconds.is_some() => None,
        _ if is_paused => Some("paused".to_owned()),
        0 if forecast.vms_unknown > 0 => {
            let vms = counted(forecast.vms_unknown, "VM");
            Some(format!("migrations are blocked, or the memory of {vms} was not scanned in time"))
        }
        0 => Some("migrations are blocked, or no progress is measured".to_owned()),
        _ => Some("migrations are blocked".to_owned()),
    };
    Some(match (wait, forecast.seconds) {
        (None, left) => with_interval(left, time),
        (Some(wait), None) => format!("unknown: {wait}"),
        (Some(wait), Some(left)) => format!("unknown: {wait}; then about {}", time(left.expected)),
    })
}

fn jobs(forecast: &EvacuationForecast) -> Option<String> {
    (forecast.busy_jobs > 0).then(|| counted(forecast.busy_jobs, "job"))
}

/// What the planner has weighed, and why every VM goes where it goes. `post_copy` is as asked.
pub fn explain(plan: &Evacuation, post_copy: Option<bool>) -> String {
    let weighed = if plan.evacuation_options.prefer_bytes {
        "bytes between racks first, then time"
    } else {
        "time first, then bytes between racks"
    };
    let line = |one: &Migration| {
        let seconds = one.forecast.as_ref().map(|it| it.seconds).filter(|it| it.expected > 0.0);
        let takes = seconds.map(|seconds| format!("; takes about {}", time(seconds.expected)));
        let why = why(one);
        let takes = takes.unwrap_or_default();
        let how = how(one) + &last_step(one, post_copy);
        format!("\n  {} -> {}: {why}{takes}{how}", one.vm, one.target_host)
    };
    let lines: String = plan.vms.iter().map(line).collect();
    format!("\n  weighed: {weighed}{lines}")
}

/// Empty for a migration that is expected to converge.
fn last_step(one: &Migration, post_copy: Option<bool>) -> String {
    let step = match post_copy.or(one.policies.as_ref().and_then(|it| it.post_copy)) {
        _ if !one.forecast.as_ref().is_some_and(|it| it.diverges) => return String::new(),
        Some(true) => "its last step, unless a warning rules that out",
        None if one.policies.is_some() => "its last step if its policies allow that",
        _ => "off",
    };
    format!("\n    not expected to converge; post-copy is {step}")
}

/// What policies of the inventory make of a migration; empty if none is for its VM.
fn how(one: &Migration) -> String {
    let Some(policies) = &one.policies else { return String::new() };
    let (kind, names) = match &policies.names[..] {
        [name] => ("policy", name.clone()),
        names => ("policies", names.join(", ")),
    };
    let disruption = policies.disruption.0.unwrap_or_default();
    let post_copy = match policies.post_copy {
        Some(true) => ", post-copy allowed",
        Some(false) => ", no post-copy",
        None => "",
    };
    format!(
        "\n    {kind} {names}: priority {}, downtime of at most {}, disruption {disruption}{post_copy}",
        policies.priority,
        millis(policies.max_downtime_ms.into()),
    )
}

fn why(one: &Migration) -> String {
    let Some(forecast) = one.forecast.as_ref().and_then(|it| it.contents.as_ref()) else {
        return "placed by free memory: its memory content is not known yet".to_owned();
    };
    if one.source_rack == one.target_rack {
        return "stays in its rack: nothing crosses a core link".to_owned();
    }
    let rack = &one.target_rack;
    let mut text = format!("brings {} to {rack}", bytes(forecast.new_bytes));
    if forecast.shared_bytes > 0 {
        text += &format!(", shares {} with VMs before it", bytes(forecast.shared_bytes));
    }
    if forecast.served_bytes > 0 {
        text += &format!(", {} already in that rack", bytes(forecast.served_bytes));
    }
    let Some(next) = &forecast.next_best_rack else { return text };
    let extra = forecast.next_best_extra_bytes;
    match extra {
        0 => text += &format!("; {next} is equally good"),
        1.. => text += &format!("; {} more to {next}", bytes(extra.unsigned_abs())),
        _ => {
            text += &format!(
                "; {} less to {next}, but that would take longer, or its memory or other VMs prevent it",
                bytes(extra.unsigned_abs())
            )
        }
    }
    text
}

pub fn time(seconds: f64) -> String {
    millis((seconds.max(0.0) * 1e3) as u64)
}

/// A figure and its interval, if that says anything.
pub fn with_interval(one: Option<Estimate>, show: impl Fn(f64) -> String) -> String {
    let Some(Estimate { expected, low, high }) = one else { return "unknown".to_owned() };
    let expected = show(expected);
    let low = show(low);
    let high = show(high);
    if low == high {
        format!("about {expected}")
    } else {
        format!("about {expected} ({low} to {high})")
    }
}
