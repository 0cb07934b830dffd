//! The report of an evacuation: text, HTML and CSV.

use rackferry_charts::{Line, card, document, downtimes, escape, progress};
use rackferry_model::{
    EvacuationState, Phase,
    view::{Estimate, Evacuation, Migration, PlannedFigures},
};
use serde::Serialize;

use super::{
    evacuation::{self, OUTCOME, OUTCOME_NUMBERS},
    fields,
    forecast::{time, with_interval},
};
use crate::units::{bytes, millis, utc};

/// The byte-order mark makes spreadsheets read UTF-8.
pub const CSV_BEGINNING: &str = "\u{feff}evacuation,vm,";
const CSV_REST: &str =
    "from,to,outcome,reason,attempt,started,ended,time_ms,downtime_ms,memory_bytes,sent_bytes\n";

/// A figure beside its forecast, as text.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Compared {
    name: &'static str,
    actual: String,
    planned: String,
}

pub fn compared(one: &Evacuation, now_unix_ms: u64) -> [Compared; 3] {
    let row = |name,
               actual: Option<f64>,
               planned: fn(PlannedFigures) -> Estimate,
               show: fn(f64) -> String| Compared {
        name,
        actual: actual.map_or_else(|| "-".to_owned(), show),
        planned: with_interval(one.planned.map(planned), show),
    };
    let longest = one.vms.iter().filter_map(downtime_ms).max().map(f64::from);
    let mut rows = [
        row(
            "Time",
            Some(seconds(one, one.ended_unix_ms.unwrap_or(now_unix_ms))),
            |it| it.seconds,
            time,
        ),
        row(
            "Sent",
            Some(one.totals.counters.wire as f64),
            |it| it.core_bytes,
            |it| bytes(it as u64),
        ),
        row("Longest downtime", longest, |it| it.longest_stop_ms, |it| millis(it as u64)),
    ];
    if let Some(slowest) =
        one.vms.iter().filter(|vm| downtime_ms(vm).is_some()).max_by_key(|vm| downtime_ms(vm))
    {
        rows[2].actual += &format!(" ({})", slowest.vm);
    }
    if one.planned.is_some() {
        rows[1].planned += " between racks";
    }
    // No VM was expected to converge.
    if one.planned.is_some_and(|it| it.longest_stop_ms.expected == 0.0) {
        rows[2].planned = "unknown".to_owned();
    }
    rows
}

fn seconds(one: &Evacuation, at_unix_ms: u64) -> f64 {
    at_unix_ms.saturating_sub(one.created_unix_ms) as f64 / 1e3
}

fn downtime_ms(one: &Migration) -> Option<u32> {
    Some(one.figures.blackout_ms).filter(|ms| *ms > 0 && one.phase == Phase::Done)
}

/// Progress and downtimes, as HTML.
pub fn charts(one: &Evacuation, now_unix_ms: u64) -> String {
    let moved = one.vms.iter().filter(|vm| evacuation::has_moved(vm));
    let mut ends: Vec<_> = moved.filter_map(|vm| Some(seconds(one, vm.ended_unix_ms?))).collect();
    let mut stops: Vec<_> = one.vms.iter().filter_map(downtime_ms).map(f64::from).collect();
    ends.sort_by(f64::total_cmp);
    stops.sort_by(f64::total_cmp);
    let passed = seconds(one, one.ended_unix_ms.unwrap_or(now_unix_ms));
    let planned = one.planned.map(|it| it.seconds.expected);
    let span = passed.max(planned.unwrap_or_default()).max(1.0) * 1.05;
    let known = if one.ended_unix_ms.is_some() { span } else { passed };
    let line = Line::progress("moved", 0, &ends, one.vms.len(), known);
    format!(
        "<div class=\"pair\"><figure>{}<figcaption>Share of VMs that run on their targets.</figcaption></figure>\
         <figure>{}<figcaption>Share of moved VMs whose downtime was at most this long.</figcaption></figure></div>",
        progress(vec![line], span, planned.map(|at| (at, "planned end"))),
        downtimes(vec![Line::distribution("VMs", 0, &stops)]),
    )
}

fn heading(one: &Evacuation) -> String {
    format!("{}: {} to {}", one.id, one.sources.join(", "), evacuation::targets(one, ", "))
}

fn dates(one: &Evacuation) -> [(&'static str, String); 2] {
    [
        ("started", utc(one.created_unix_ms)),
        ("ended", one.ended_unix_ms.map_or_else(|| "not yet".to_owned(), utc)),
    ]
}

pub fn text(one: &Evacuation, now_unix_ms: u64) -> String {
    let rows =
        compared(one, now_unix_ms).map(|it| vec![it.name.to_lowercase(), it.actual, it.planned]);
    let rest = if one.ended_unix_ms.is_some() {
        format!("At its end:\n\n{}{}", evacuation::outcome(one), no_proof(one))
    } else {
        evacuation::detail(one, now_unix_ms)
    };
    format!(
        "{}{}\n\n{}\n\n{rest}{}",
        heading(one),
        fields(dates(one)),
        super::table(&["", "actual", "planned"], &["actual"], rows),
        details(one)
    )
}

/// A report asks no host, so its `done` must not be taken for leave to cut the power.
fn no_proof(one: &Evacuation) -> String {
    if one.state != EvacuationState::Done || one.restores.is_some() {
        return String::new();
    }
    format!(
        "\n\nThis report does not prove that the sources are empty now.\n\
         Before you switch them off, run: rackferry status {}",
        one.id
    )
}

fn details(one: &Evacuation) -> String {
    match one.totals.counters {
        counters if counters.wire == 0 => String::new(),
        counters => format!("\n\nThe bytes in detail:\n{}", super::transfer::details(&counters)),
    }
}

pub fn html(one: &Evacuation, now_unix_ms: u64) -> String {
    let row = |tag: &str, cells: Vec<String>| {
        let cell = |(text, column): (String, &str)| {
            let class = if OUTCOME_NUMBERS.contains(&column) { "" } else { " class=\"text\"" };
            format!("<{tag}{class}>{}</{tag}>", escape(&text))
        };
        format!("<tr>{}</tr>", cells.into_iter().zip(OUTCOME).map(cell).collect::<String>())
    };
    let cards = compared(one, now_unix_ms)
        .map(|it| card(&it.actual, it.name, None, &format!("planned: {}", it.planned)));
    let result = if one.ended_unix_ms.is_some() {
        format!("At its end:\n\n{}{}", evacuation::result(one), no_proof(one))
    } else {
        evacuation::summary(one)
    };
    let body = format!(
        "<h1>{}</h1><p class=\"headline\">{}: {}{}<br><small>{}</small></p><div class=\"cards\">{}</div>{}\
         <h2>Result</h2><pre>{}</pre><h2>VMs</h2><figure><table>{}{}</table></figure>",
        escape(&heading(one)),
        evacuation::state(one),
        evacuation::moved(one),
        escape(&super::left::besides_moved(one)),
        dates(one).map(|(what, when)| format!("{what} {when}")).join(", "),
        cards.concat(),
        charts(one, now_unix_ms),
        escape(&(result + &details(one))),
        row("th", OUTCOME.map(str::to_uppercase).into()),
        one.vms.iter().map(|vm| row("td", evacuation::outcome_cells(vm))).collect::<String>(),
    );
    document(&heading(one), &body)
}

pub fn csv(one: &Evacuation) -> String {
    let mut out = csv::Writer::from_writer([CSV_BEGINNING, CSV_REST].concat().into_bytes());
    let mut row = |texts: [&str; 5], figures: [Option<String>; 7]| {
        let cells = std::iter::once(one.id.clone())
            .chain(texts.map(as_text))
            .chain(figures.map(Option::unwrap_or_default));
        out.write_record(cells).expect("rows of one length are written to memory");
    };
    for vm in &one.vms {
        let [attempt, took, stop, memory, sent] = [
            Some(vm.attempt.into()),
            evacuation::duration_ms(vm),
            downtime_ms(vm).map(u64::from),
            Some(vm.memory_bytes),
            Some(vm.counters.wire),
        ]
        .map(|number| number.map(|it| it.to_string()));
        row(
            [&vm.vm, &vm.source_host, &vm.target_host, &evacuation::outcome_of(vm), &vm.reason],
            [
                attempt,
                vm.started_unix_ms.map(utc),
                vm.ended_unix_ms.map(utc),
                took,
                stop,
                memory,
                sent,
            ],
        );
    }
    for off in &one.definitions {
        row(
            [&off.vm, &off.source_host, &off.target_host, "moved while shut off", ""],
            Default::default(),
        );
    }
    let mut listed: std::collections::BTreeSet<_> = one.vms.iter().map(|it| &it.vm).collect();
    for stays in one.left_out.iter().chain(&one.remaining).filter(|it| listed.insert(&it.vm)) {
        row(
            [&stays.vm, stays.host.as_deref().unwrap_or_default(), "", "stays", &stays.reason],
            Default::default(),
        );
    }
    String::from_utf8_lossy(&out.into_inner().expect("it is written to memory")).into_owned()
}

/// An apostrophe keeps a spreadsheet from reading a formula, a number or a date. Some split cells
/// at semicolons and tabs, too.
fn as_text(cell: &str) -> String {
    let is_number = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_digit())
            && part.chars().all(|c| c.is_ascii_digit() || ".,:/-+eE% ".contains(c))
    };
    let guarded = |part: &str| {
        let is_formula = part.trim_start_matches([' ', '"']).starts_with(['=', '+', '-', '@']);
        if is_formula || is_number(part) { format!("'{part}") } else { part.to_owned() }
    };
    cell.replace(char::is_control, " ").split_inclusive(';').map(guarded).collect()
}
