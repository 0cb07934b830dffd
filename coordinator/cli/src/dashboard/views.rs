//! What the page shows of a site. No answer grows with the number of VMs.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use rackferry_client::{Site, ending};
use rackferry_model::{
    Phase, Saving, label,
    protection::{Protection, ProtectionState},
    view::{Evacuation, Event, Host, Migration, Problem, Staying, Vm},
};
use serde::Serialize;

use super::window::{GLANCE, Rows, Window, occurs};
use crate::{
    render::{evacuation, forecast, report},
    waits,
};

/// VMs that a wait names.
const NAMED: usize = 3;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Overview {
    pub hosts: Vec<Host>,
    /// All that run, or else the latest.
    evacuations: Vec<EvacuationRow>,
    moving: Rows<MigrationRow>,
    /// Those first that do not end by themselves.
    waits: Rows<Wait>,
    /// The bytes of pages in all migrations of the history.
    logical_bytes: u64,
    wire_bytes: u64,
    /// What those migrations have saved that have counted it.
    saving: Saving,
    protections: Rows<Protection>,
    /// None until they were checked.
    problems: Option<Rows<Problem>>,
    events: Vec<Event>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Wait {
    reason: String,
    /// Other migrations go first.
    is_turn: bool,
    count: usize,
    /// The first of them.
    vms: Vec<String>,
}

/// Its lists of VMs are empty.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EvacuationRow {
    #[serde(flatten)]
    evacuation: Evacuation,
    /// As `status` prints it.
    time_left: Option<String>,
    /// The share of its guest memory that has moved, 0 to 1.
    progress: f64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MigrationRow {
    #[serde(flatten)]
    migration: Migration,
    outcome: String,
    /// Why it waits, or why its VM stayed.
    why: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EvacuationDetail {
    evacuation: EvacuationRow,
    compared: [report::Compared; 3],
    charts_html: String,
    /// The latest attempts: first what needs attention, then what runs, waits and has moved,
    /// each by downtime.
    migrations: Rows<MigrationRow>,
    staying: Rows<Staying>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HostDetail {
    host: Host,
    vms: Rows<Arc<Vm>>,
    problems: Vec<Problem>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct VmHistory {
    /// None if it is no longer on record.
    vm: Option<Arc<Vm>>,
    protection: Option<Protection>,
    /// None if the VM has moved since.
    left_behind: Option<LeftBehind>,
    /// All attempts, the latest first.
    migrations: Rows<MigrationRow>,
    problems: Vec<Problem>,
}

/// The latest evacuation that has left a VM on its host.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct LeftBehind {
    evacuation_id: String,
    reason: String,
}

/// Hosts that own VMs and have no agent. An empty host may be off on purpose.
pub fn silent_hosts(site: &Site) -> Vec<Host> {
    site.hosts.values().filter(|host| !host.connected && host.vms > 0).cloned().collect()
}

pub fn overview(site: &Site) -> Overview {
    let active = || site.migrations.values().filter(|one| one.ended_unix_ms.is_none());
    let all = latest_first(site);
    let running = all.iter().filter(|one| !ending::is_over(one)).count();
    let counters = site.migrations.values().map(|one| one.counters);
    let mut saving = Saving::default();
    counters.clone().filter_map(|it| it.known_saving()).for_each(|one| saving += one);
    Overview {
        hosts: site.hosts.values().cloned().collect(),
        evacuations: all
            .into_iter()
            .take(running.max(1))
            .map(|one| evacuation_row(site, one))
            .collect(),
        moving: GLANCE
            .cut(active().filter(|one| one.phase != Phase::Queued), |one| migration_row(one)),
        waits: GLANCE.cut(grouped(active()), |wait| wait),
        logical_bytes: counters.clone().map(|it| it.logical).fold(0, u64::saturating_add),
        wire_bytes: counters.map(|it| it.wire).fold(0, u64::saturating_add),
        saving,
        protections: protections(site, &GLANCE),
        problems: problems(site, &GLANCE),
        events: GLANCE.cut(site.events.iter().rev(), Clone::clone).rows,
    }
}

fn grouped<'a>(migrations: impl Iterator<Item = &'a Arc<Migration>>) -> Vec<Wait> {
    let mut groups = BTreeMap::<_, Vec<&String>>::new();
    for (reason, vm) in migrations.filter_map(|one| Some((one.wait_reason.as_ref()?, &one.vm))) {
        groups.entry((waits::is_turn(reason), evacuation::wait(reason))).or_default().push(vm);
    }
    let wait = |((is_turn, reason), vms): (_, Vec<&String>)| Wait {
        reason,
        is_turn,
        count: vms.len(),
        vms: vms.into_iter().take(NAMED).cloned().collect(),
    };
    let mut all: Vec<_> = groups.into_iter().map(wait).collect();
    all.sort_by_key(|wait| (wait.is_turn, Reverse(wait.count)));
    all
}

/// VMs without a ready backup first, then the oldest backups.
pub fn protections(site: &Site, window: &Window) -> Rows<Protection> {
    let mut all: Vec<_> = site
        .protections
        .iter()
        .filter(|it| window.finds(&[it.vm.as_str(), it.host.as_str()]))
        .collect();
    // Ages within 10 s count as equal, so that rows do not jump.
    all.sort_by_key(|it| {
        (
            it.state == ProtectionState::Protected,
            Reverse(it.checkpoint_age_ms.map(|ms| ms / 10_000)),
        )
    });
    window.cut(window.sorted(all), Clone::clone)
}

pub fn problems(site: &Site, window: &Window) -> Option<Rows<Problem>> {
    let is_found = |it: &&Problem| {
        window.finds(&[
            &it.cause,
            it.host.as_deref().unwrap_or_default(),
            it.vm.as_deref().unwrap_or_default(),
        ])
    };
    Some(window.cut(window.sorted(site.problems.as_ref()?.iter().filter(is_found)), Clone::clone))
}

/// The VMs of a host, or of all hosts.
pub fn vms(site: &Site, host: Option<&str>, window: &Window) -> Rows<Arc<Vm>> {
    let labels = || site.vms.values().map(|vm| &vm.labels);
    let (selector, words) = window.selector_and_words(|it| label::doubts(it, labels()).is_empty());
    let has = |vm: &Vm, word: &str| {
        let condition = vm.condition.0.map_or("", rackferry_model::Word::as_str);
        label::selects(word, &vm.labels) || occurs(word, &[&vm.name, &vm.host, &vm.rack, condition])
    };
    let all = site.vms.values().filter(|vm| host.is_none_or(|host| vm.host == host));
    let selected = all.filter(|vm| label::selects(&selector, &vm.labels));
    let found = selected.filter(|vm| words.iter().all(|word| has(vm, word)));
    let doubts = label::doubts(&selector, labels());
    Rows {
        warnings: doubts.iter().map(ToString::to_string).collect(),
        ..window.cut(window.sorted(found.cloned()), |vm| vm)
    }
}

pub fn host(site: &Site, name: &str, window: &Window) -> Option<HostDetail> {
    let problems = site.problems.as_deref().unwrap_or_default().iter();
    Some(HostDetail {
        host: site.hosts.get(name)?.clone(),
        vms: vms(site, Some(name), window),
        problems: problems.filter(|it| it.host.as_deref() == Some(name)).cloned().collect(),
    })
}

pub fn vm(site: &Site, name: &str, window: &Window) -> Option<VmHistory> {
    let problems = site.problems.as_deref().unwrap_or_default().iter();
    let mut all: Vec<_> =
        site.migrations.values().map(|one| &**one).filter(|one| one.vm == name).collect();
    all.sort_by_key(|&one| Reverse((one.id.len(), &one.id)));
    let vm = site.vms.get(name).cloned();
    (vm.is_some() || !all.is_empty()).then(|| VmHistory {
        protection: site.protections.iter().find(|it| it.vm.as_str() == name).cloned(),
        left_behind: vm.as_ref().and_then(|vm| left_behind(site, vm, &all)),
        vm,
        migrations: window.cut(window.sorted(all), migration_row),
        problems: problems.filter(|it| it.vm.as_deref() == Some(name)).cloned().collect(),
    })
}

fn left_behind(site: &Site, vm: &Vm, migrations: &[&Migration]) -> Option<LeftBehind> {
    let moves = migrations.iter().filter(|one| evacuation::has_moved(one));
    let moved_at = moves.filter_map(|one| one.ended_unix_ms).max();
    let is_here =
        |it: &&Staying| it.vm == vm.name && it.host.as_ref().is_none_or(|host| *host == vm.host);
    latest_first(site).into_iter().find_map(|one| {
        // The first list is made at the evacuation's end, the second at its start.
        let remaining = one.remaining.iter().filter(|_| moved_at <= one.ended_unix_ms);
        let left_out = one.left_out.iter().filter(|_| moved_at <= Some(one.created_unix_ms));
        let reason = remaining.chain(left_out).find(is_here)?.reason.clone();
        Some(LeftBehind { evacuation_id: one.id.clone(), reason })
    })
}

/// Those that run come first.
fn latest_first(site: &Site) -> Vec<&Evacuation> {
    let mut all: Vec<_> = site.evacuations.values().map(|one| &**one).collect();
    all.sort_by_key(|&one| (ending::is_over(one), Reverse((one.id.len(), &one.id))));
    all
}

pub fn evacuations(site: &Site, window: &Window) -> Rows<EvacuationRow> {
    let is_found = |one: &&Evacuation| {
        window.finds(&[&one.id, &one.sources.join(" "), &one.targets.join(" ")])
    };
    let found = latest_first(site).into_iter().filter(is_found);
    window.cut(window.sorted(found), |one| evacuation_row(site, one))
}

fn attempts<'a>(site: &'a Site, id: &'a str) -> impl Iterator<Item = &'a Migration> {
    site.migrations
        .values()
        .map(|one| &**one)
        .filter(move |one| one.evacuation_id.as_deref() == Some(id))
}

fn evacuation_row(site: &Site, one: &Evacuation) -> EvacuationRow {
    let mut moved = one.totals.memory_done_bytes as f64;
    if !ending::is_over(one) {
        let active = attempts(site, &one.id).filter(|it| it.ended_unix_ms.is_none());
        moved += active.map(|it| it.memory_bytes as f64 * it.pass1_ratio).sum::<f64>();
    }
    EvacuationRow {
        evacuation: Evacuation { left_out: Vec::new(), remaining: Vec::new(), ..one.clone() },
        time_left: forecast::time_left(one),
        progress: moved / one.totals.memory_bytes.max(1) as f64,
    }
}

fn migration_row(one: &Migration) -> MigrationRow {
    MigrationRow {
        migration: one.clone(),
        outcome: evacuation::outcome_of(one),
        why: evacuation::wait_or_reason(one),
    }
}

pub fn evacuation(
    site: &Site,
    head: &Evacuation,
    window: &Window,
    now_unix_ms: u64,
) -> EvacuationDetail {
    let mut latest: Vec<_> = attempts(site, &head.id).collect();
    latest.sort_by_key(|&one| (&one.vm, Reverse((one.id.len(), &one.id))));
    latest.dedup_by_key(|&mut one| &one.vm);
    latest.sort_by_key(|one| Reverse(one.figures.blackout_ms));
    latest.sort_by_key(|one| match one.phase.0 {
        Some(Phase::Done) => 4,
        Some(Phase::Queued) if one.wait_reason.as_ref().is_none_or(waits::is_turn) => 3,
        Some(Phase::Queued) => 2,
        phase => i32::from(!phase.is_some_and(|it| it.is_over() || it.is_stuck())),
    });
    let whole = Evacuation { vms: latest.into_iter().cloned().collect(), ..head.clone() };
    let found =
        whole.vms.iter().filter(|it| window.finds(&[&it.vm, &it.source_host, &it.target_host]));
    let staying = if head.remaining.is_empty() { &head.left_out } else { &head.remaining };
    let staying =
        staying.iter().filter(|it| window.finds(&[&it.vm, it.host.as_deref().unwrap_or_default()]));
    EvacuationDetail {
        evacuation: evacuation_row(site, head),
        compared: report::compared(&whole, now_unix_ms),
        charts_html: report::charts(&whole, now_unix_ms),
        migrations: window.cut(window.sorted(found), migration_row),
        staying: window.cut(window.sorted(staying), Clone::clone),
    }
}
