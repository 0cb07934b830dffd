//! What the page shows of a site. No answer grows with the number of VMs.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use rackferry_client::{Site, ending};
use rackferry_model::{
    Phase, Saving, label,
    protection::{Protection, ProtectionState},
    view::{Evacuation, Event, Host, Migration, Problem, Staying, Vm},
};
use serde::{Deserialize, Serialize};

use crate::{
    render::{evacuation, forecast, report},
    waits,
};

/// Rows of each list of the overview.
const GLANCE: Window = Window { offset: None, limit: Some(12), search: None };
const ROWS: usize = 100;
/// VMs that a wait names.
const NAMED: usize = 3;

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Window {
    /// Rows to skip.
    offset: Option<usize>,
    /// Default: 100.
    limit: Option<usize>,
    /// Words that all occur in a row. A word with `=` is a selector of labels.
    search: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(rename = "{T}Rows"))]
pub struct Rows<T> {
    /// Of all pages.
    total: usize,
    rows: Vec<T>,
    /// Selectors in the search that name what no VM has.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

impl Window {
    pub fn cut<T, U>(&self, all: impl IntoIterator<Item = T>, show: impl FnMut(T) -> U) -> Rows<U> {
        let all: Vec<T> = all.into_iter().collect();
        let total = all.len();
        let rows = all.into_iter().skip(self.offset.unwrap_or(0)).take(self.limit.unwrap_or(ROWS));
        Rows { total, rows: rows.map(show).collect(), warnings: Vec::new() }
    }

    fn words(&self) -> impl Iterator<Item = &str> {
        self.search.as_deref().unwrap_or_default().split_whitespace()
    }

    pub fn finds(&self, texts: &[&str]) -> bool {
        self.words().all(|word| occurs(word, texts))
    }
}

fn occurs(word: &str, texts: &[&str]) -> bool {
    let mut parts = texts.iter().flat_map(|text| text.as_bytes().windows(word.len()));
    parts.any(|part| part.eq_ignore_ascii_case(word.as_bytes()))
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Overview {
    pub hosts: Vec<Host>,
    /// All that run, or else the latest.
    evacuations: Vec<EvacuationRow>,
    moving: Rows<MigrationRow>,
    /// Those first that do not end by themselves.
    waits: Rows<Wait>,
    /// Of all migrations in the history.
    logical_bytes: u64,
    wire_bytes: u64,
    /// Of those migrations that have counted it.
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
    /// Of its guest memory, 0 to 1.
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
    /// All attempts, the latest first.
    migrations: Rows<MigrationRow>,
    problems: Vec<Problem>,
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
    window.cut(all, Clone::clone)
}

pub fn problems(site: &Site, window: &Window) -> Option<Rows<Problem>> {
    let is_found = |it: &&Problem| {
        window.finds(&[
            &it.cause,
            it.host.as_deref().unwrap_or_default(),
            it.vm.as_deref().unwrap_or_default(),
        ])
    };
    Some(window.cut(site.problems.as_ref()?.iter().filter(is_found), Clone::clone))
}

/// Of a host, or of all.
pub fn vms(site: &Site, host: Option<&str>, window: &Window) -> Rows<Arc<Vm>> {
    let has = |vm: &Vm, word: &str| {
        let condition = vm.condition.0.map_or("", rackferry_model::Word::as_str);
        label::selects(word, &vm.labels) || occurs(word, &[&vm.name, &vm.host, &vm.rack, condition])
    };
    let all = site.vms.values().filter(|vm| host.is_none_or(|host| vm.host == host));
    let found = all.filter(|vm| window.words().all(|word| has(vm, word)));
    let selector =
        Vec::from_iter(window.words().filter(|word| word.contains(['=', '!']))).join(",");
    let doubts = label::doubts(&selector, site.vms.values().map(|vm| &vm.labels));
    Rows {
        warnings: doubts.iter().map(ToString::to_string).collect(),
        ..window.cut(found, Clone::clone)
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
    let mut all: Vec<_> = site.migrations.values().filter(|one| one.vm == name).collect();
    all.sort_by_key(|&one| Reverse((one.id.len(), &one.id)));
    let vm = site.vms.get(name).cloned();
    (vm.is_some() || !all.is_empty()).then(|| VmHistory {
        vm,
        migrations: window.cut(all, |one| migration_row(one)),
        problems: problems.filter(|it| it.vm.as_deref() == Some(name)).cloned().collect(),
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
    window.cut(latest_first(site).into_iter().filter(is_found), |one| evacuation_row(site, one))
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
    EvacuationDetail {
        evacuation: evacuation_row(site, head),
        compared: report::compared(&whole, now_unix_ms),
        charts_html: report::charts(&whole, now_unix_ms),
        migrations: window.cut(found, migration_row),
        staying: window.cut(staying.iter().filter(|it| window.finds(&[&it.vm])), Clone::clone),
    }
}
