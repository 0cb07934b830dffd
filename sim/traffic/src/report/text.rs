//! Tables for terminals.

use std::fmt::Write;

use comfy_table::{ContentArrangement, Table, presets};

use super::{
    units::{bytes, count, lost, rate, stop, time},
    words,
};
use crate::{run::Outcome, scenario::Scenario, study::Study, validate::Check};

fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.iter().map(|name| name.to_uppercase()));
    table.add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt() + "\n"
}

/// The answer in words, and the links.
pub fn answer(scenario: &Scenario, study: &Study) -> String {
    let words = words::of(scenario, study);
    let mut text = format!("{}. {}\n", words.verdict, words.headline);
    for sentence in words.more {
        text += &format!("  {sentence}\n");
    }
    let Some(run) = study.runs.first() else { return text };
    text += "\n";
    text += &links(scenario, run);
    if scenario.tenants.load == 0 {
        text += "The scenario has no other traffic; [tenants] adds some.\n";
    }
    text
}

/// The simulator's figures beside those that they should come to, as Markdown; misses are marked.
pub fn validation(checks: &[Check]) -> String {
    let mut text =
        "| source | quantity | reference | simulated | error | allowed |\n|---|---|---|---|---|---|\n"
            .to_owned();
    for check in checks {
        let (decimals, unit) = check.unit;
        let miss = if check.holds() { "" } else { " **missed**" };
        let off = format!("{:+.1} %", 100.0 * check.error())
            .replace("-0.0", "0.0")
            .replace("+0.0", "0.0");
        let _ = writeln!(
            text,
            "| {} | {} | {:.decimals$} {unit} | {:.decimals$} {unit} | {off}{miss} | {} % |",
            check.source,
            check.what,
            check.theirs,
            check.ours,
            (1e6 * check.tolerance).round() / 1e4
        );
    }
    text
}

/// The links that carry most, against what they may carry.
fn links(scenario: &Scenario, run: &Outcome) -> String {
    const SHOWN: usize = 8;
    let mut lanes: Vec<_> = run.lanes.iter().collect();
    lanes.sort_by(|a, b| (b.bytes / b.allowed).total_cmp(&(a.bytes / a.allowed)));
    let rows = lanes.iter().take(SHOWN).map(|lane| {
        [
            lane.name.clone(),
            bytes(lane.bytes),
            rate(lane.peak),
            rate(lane.five_minutes_p95),
            rate(lane.allowed),
            rate(lane.rate),
            lost(scenario, lane.tenants_lost),
        ]
    });
    let header = ["link", "moved", "peak", "5 min p95", "limit", "capacity", "other traffic lost"];
    let mut text = table(header, rows);
    if lanes.len() > SHOWN {
        text += &format!("and {} more with less load\n", lanes.len() - SHOWN);
    }
    text
}

/// The traffic between racks, with the part of disks if there are some.
pub(super) fn core_bytes(run: &Outcome) -> String {
    let all = bytes(run.bytes.total() as f64);
    match run.saving.disk_wire_bytes {
        0 => all,
        disks => format!("{all} (disks {})", bytes(disks as f64)),
    }
}

/// All strategies, a line each.
pub fn comparison(scenario: &Scenario, study: &Study) -> String {
    let rows = study.runs.iter().take(1).chain(&study.others).map(|run| {
        let all = if run.emptied() { time(run.seconds) } else { "never".to_owned() };
        [
            run.strategy.to_owned(),
            all,
            format!("{} of {}", count(run.moved), count(run.vms)),
            core_bytes(run),
            format!("{:.2} \u{d7}", run.bytes.total() as f64 / run.floor.bytes.max(1) as f64),
            stop(run.stop_ms(50)),
            stop(run.stop_ms(99)),
            lost(scenario, run.tenants_lost()),
        ]
    });
    let header = [
        "strategy",
        "time",
        "VMs moved",
        "core bytes",
        "of minimum",
        "median downtime",
        "99 % downtime",
        "other traffic lost",
    ];
    table(header, rows)
}

/// Other links, links that are down, other contents.
pub fn sweeps(scenario: &Scenario, study: &Study) -> String {
    let shown = |seconds: Option<f64>| seconds.map_or_else(|| "never".to_owned(), time);
    let mut text = String::new();
    if !study.links.is_empty() {
        let rows = study.links.iter().map(|case| {
            let knee = study.knee(case.oversubscription) == Some(case.limit_percent);
            [
                format!("{}:1", case.oversubscription),
                format!("{} %", case.limit_percent),
                shown(case.seconds),
                lost(scenario, case.tenants_lost),
                if knee { "a higher limit gains little".to_owned() } else { String::new() },
            ]
        });
        text += &table(["core", "limit", "time", "other traffic lost", ""], rows);
        text += "\n";
    }
    if !study.contents.is_empty() {
        let rows = study.contents.iter().map(|case| {
            [
                format!("{} %", case.shared_percent),
                shown(case.seconds),
                bytes(case.core_bytes as f64),
            ]
        });
        text += &table(["shared memory", "time", "core bytes"], rows);
        text += "\n";
    }
    if !study.failures.is_empty() {
        let rows = study.failures.iter().map(|case| {
            [case.link.clone(), shown(case.seconds), lost(scenario, case.tenants_lost)]
        });
        text += &table(["failed link", "time", "other traffic lost"], rows);
    }
    text
}
