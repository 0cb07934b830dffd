//! Conversion of forecasts.

use rackferry_dedup_index::{Estimate, PAGE_SIZE};
use rackferry_fleet::{Manner, PlannedFigures, RackName, VmName};
use rackferry_forecast::{
    Busiest, Ending, PlanForecast, RackSharing, Sharing, ShutOffForecast, TimeLeft, VmForecast,
    Writes,
};
use rackferry_proto::v1;

/// Adds what was forecast to a plan, and what policies make of its migrations.
pub fn with_forecast(mut plan: v1::Evacuation, forecast: &PlanForecast) -> v1::Evacuation {
    if forecast.vms.is_empty() {
        return plan;
    }
    for one in &mut plan.migrations {
        let vm = forecast.vms.get(&VmName::from(one.vm.as_str()));
        one.forecast = vm.map(vm_forecast);
        one.policies = vm.and_then(|vm| policies(&vm.manner));
    }
    plan.forecast = Some(from_its_start(forecast));
    plan
}

/// The forecast of an evacuation that has not begun.
pub fn from_its_start(forecast: &PlanForecast) -> v1::EvacuationForecast {
    evacuation(forecast, Some(forecast.all.seconds))
}

/// Adds the files of shut-off domains to a plan: those that are `due`, and `all` of them to what it
/// would take unprepared.
pub fn add_shut_off(
    forecast: &mut v1::EvacuationForecast,
    due: Option<&ShutOffForecast>,
    all: &ShutOffForecast,
) {
    let known = |it: Option<v1::Estimate>| {
        let v1::Estimate { expected, low, high } = it.unwrap_or_default();
        Estimate { expected, low, high }
    };
    let add = |to: Option<v1::Estimate>, more: Estimate| {
        let Estimate { expected, low, high } = known(to);
        let (low, high) = (low + more.low, high + more.high);
        estimate(Estimate { expected: expected + more.expected, low, high })
    };
    if let Some(prepared) = &mut forecast.prepared {
        prepared.unprepared_core_bytes = add(prepared.unprepared_core_bytes, all.core_bytes);
        prepared.unprepared_seconds = add(prepared.unprepared_seconds, all.seconds);
    }
    let Some(due) = due else { return };
    let link = &mut forecast.busiest_link;
    let link_seconds = link.as_ref().map_or(0.0, |it| it.seconds);
    forecast.seconds = estimate(due.beside(known(forecast.seconds), link_seconds));
    forecast.core_bytes = add(forecast.core_bytes, due.core_bytes);
    forecast.disk_bytes = forecast.disk_bytes.saturating_add(due.core_bytes.expected as u64);
    match (link, due.busiest.as_ref().map(link_forecast)) {
        (Some(link), Some(own)) if link.link == own.link => {
            link.bytes = link.bytes.saturating_add(own.bytes);
            link.seconds += own.seconds;
        }
        (link, Some(own)) if own.seconds > link_seconds => *link = Some(own),
        _ => {}
    }
}

fn link_forecast(Busiest { link, bytes, seconds }: &Busiest) -> v1::LinkForecast {
    v1::LinkForecast { link: link.to_string(), bytes: *bytes as u64, seconds: *seconds }
}

/// None if no policy is for the VM.
fn policies(manner: &Manner) -> Option<v1::AppliedPolicies> {
    let Manner { policies, priority, options } = manner;
    (!policies.is_empty()).then(|| v1::AppliedPolicies {
        names: policies.clone(),
        priority: (*priority).into(),
        max_downtime_ms: options.max_downtime_ms,
        post_copy: Some(options.post_copy),
        disruption: v1::Disruption::from(options.disruption).into(),
    })
}

/// Adds the time left to a running evacuation of which so many VMs wait, some for so many jobs.
pub fn with_rest(
    mut shown: v1::Evacuation,
    forecast: &PlanForecast,
    left: Option<TimeLeft>,
    vms_waiting: u32,
    busy_jobs: u32,
) -> v1::Evacuation {
    // Without moves of its own it waits for those that it has taken over.
    if shown.ended_unix_ms != 0 || forecast.vms.is_empty() {
        return shown;
    }
    let seconds = left.as_ref().map(|left| left.all);
    shown.forecast =
        Some(v1::EvacuationForecast { vms_waiting, busy_jobs, ..evacuation(forecast, seconds) });
    for one in &mut shown.migrations {
        let left = left.as_ref().and_then(|left| left.vms.get(&VmName::from(one.vm.as_str())));
        one.eta_ms = left.map(|seconds| (seconds * 1e3) as u64);
    }
    shown
}

/// Adds to a batch of moves what its accepted ones were forecast to take.
pub fn with_forecasts(mut batch: v1::MoveBatch, forecast: &PlanForecast) -> v1::MoveBatch {
    for one in batch.moves.iter_mut().filter(|one| one.verdict() == v1::MoveVerdict::Accepted) {
        one.forecast = forecast.vms.get(&VmName::from(one.vm.as_str())).map(vm_forecast);
    }
    batch
}

/// What a VM's memory holds.
pub fn memory(sharing: &Sharing) -> v1::VmMemory {
    let content = &sharing.content;
    let bytes = |pages: u64| pages.saturating_mul(PAGE_SIZE as u64);
    let writes = Writes::fit(&content.dirty_windows).unwrap_or_default();
    v1::VmMemory {
        taken_unix_ms: content.taken_unix_ms,
        zero_bytes: bytes(content.zero_pages),
        duplicate_bytes: bytes(content.duplicate_pages()),
        distinct_bytes: bytes(content.distinct_pages),
        compressed_bytes: content.sketch.bytes().expected as u64,
        shared_ratio: sharing.shared_ratio,
        written_bytes_per_minute: bytes(writes.within(60.0).min(content.pages as f64) as u64),
    }
}

/// What a rack's VMs have in common; of which VMs and hosts it is made is filled in elsewhere.
pub fn rack_sharing(sharing: RackSharing) -> v1::GetRackResponse {
    let part = |(rack, bytes): (RackName, f64)| v1::ServedPart {
        rack: rack.to_string(),
        bytes: bytes as u64,
    };
    v1::GetRackResponse {
        vms_known: sharing.known as u32,
        alone_bytes: sharing.alone_bytes as u64,
        together_bytes: sharing.together_bytes as u64,
        elsewhere: sharing.elsewhere.into_iter().map(part).collect(),
        ..v1::GetRackResponse::default()
    }
}

/// What the log keeps of a forecast.
pub fn kept_figures(forecast: &PlanForecast) -> Option<PlannedFigures> {
    let kept = |it: Estimate, unit: f64| [it.expected, it.low, it.high].map(|n| (n * unit) as u64);
    (!forecast.vms.is_empty()).then(|| PlannedFigures {
        core_bytes: kept(forecast.all.core_bytes, 1.0),
        duration_ms: kept(forecast.all.seconds, 1e3),
        longest_stop_ms: kept(forecast.all.stop_ms, 1.0),
    })
}

pub(super) fn planned(kept: PlannedFigures) -> v1::PlannedFigures {
    let shown = |figures: [u64; 3], unit: f64| {
        let [expected, low, high] = figures.map(|n| n as f64 / unit);
        Some(v1::Estimate { expected, low, high })
    };
    v1::PlannedFigures {
        core_bytes: shown(kept.core_bytes, 1.0),
        seconds: shown(kept.duration_ms, 1e3),
        longest_stop_ms: shown(kept.longest_stop_ms, 1.0),
    }
}

fn estimate(one: Estimate) -> Option<v1::Estimate> {
    let Estimate { expected, low, high } = one;
    Some(v1::Estimate { expected, low, high })
}

fn evacuation(forecast: &PlanForecast, seconds: Option<Estimate>) -> v1::EvacuationForecast {
    v1::EvacuationForecast {
        core_bytes: estimate(forecast.all.core_bytes),
        seconds: seconds.and_then(estimate),
        longest_stop_ms: estimate(forecast.all.stop_ms),
        bound_bytes: forecast.bound_bytes as u64,
        saved_bytes: forecast.instead_of.map(|(spread, this)| (spread - this).max(0.0) as u64),
        busiest_link: forecast.busiest.as_ref().map(link_forecast),
        busy_jobs: 0,
        vms_waiting: 0,
        stock_bytes: forecast.filled_bytes().map(|bytes| bytes as u64),
        disk_bytes: forecast.disk_bytes() as u64,
        vms_unknown: forecast.unknown,
        vms_diverging: forecast.diverging,
        fewer_bytes: forecast.thriftiest.map(|one| v1::FewerBytes {
            saved_bytes: one.saved_bytes as u64,
            more_seconds: one.more_seconds,
        }),
        prepared: forecast.prepared.map(|one| v1::PreparedForecast {
            vms: one.vms,
            age_ms: one.age_ms,
            unprepared_core_bytes: estimate(one.unprepared.core_bytes),
            unprepared_seconds: estimate(one.unprepared.seconds),
        }),
    }
}

pub fn vm_forecast(one: &VmForecast) -> v1::MigrationForecast {
    let forecast = v1::MigrationForecast {
        core_bytes: estimate(one.forecast.core_bytes),
        seconds: estimate(one.forecast.seconds),
        stop_ms: estimate(one.forecast.stop_ms),
        diverges: one.forecast.ending != Ending::Converges,
        ..v1::MigrationForecast::default()
    };
    let Some(cost) = &one.cost else { return forecast };
    let (rack, extra) =
        cost.elsewhere.clone().map(|(rack, extra)| (rack.to_string(), extra)).unzip();
    v1::MigrationForecast {
        known: true,
        new_bytes: cost.new_bytes.expected as u64,
        shared_bytes: cost.shared_bytes as u64,
        served_bytes: cost.served_bytes as u64,
        next_best_rack: rack.unwrap_or_default(),
        next_best_extra_bytes: extra.unwrap_or_default() as i64,
        ..forecast
    }
}
