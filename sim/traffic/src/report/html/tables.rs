//! Tables of the report: strategies, heat map, failed links, contents.

use std::fmt::Write;

use rackferry_fleet::LinkLimit;

use rackferry_charts::escape;

use super::super::text::core_bytes;
use super::super::units::{bytes, lost, percent, rate, stop, time};
use crate::{scenario::Scenario, strategy::Strategy, study::Study};

fn shown(seconds: Option<f64>) -> String {
    seconds.map_or_else(|| "<span class=\"never\">never</span>".to_owned(), time)
}

fn bar(part: f64) -> String {
    let width = (part.clamp(0.0, 1.0) * 90.0).max(1.0);
    format!("<i class=\"bar\" style=\"width:{width:.0}px\"></i>")
}

/// All strategies in the same scenario.
pub fn strategies(scenario: &Scenario, study: &Study, html: &mut String) {
    if study.others.is_empty() {
        return;
    }
    html.push_str(
        "<h2>Comparison with other methods</h2><p>The same VMs, links and other traffic.</p><figure><table><tr>\
         <th></th><th>time</th><th>core traffic</th><th>of the minimum</th><th>pause, median</th><th>pause, 99 %</th>\
         <th>other traffic lost</th></tr>",
    );
    let runs = || study.runs.iter().take(1).chain(&study.others);
    let most = runs().map(|run| run.bytes.total()).max().unwrap_or(1).max(1) as f64;
    let known = Strategy::all();
    for (number, run) in runs().enumerate() {
        let about = known.iter().find(|one| one.name == run.strategy).map_or("", |one| one.about);
        let core = run.bytes.total() as f64;
        let _ = write!(
            html,
            "<tr{}><td>{}<small>{}</small></td><td>{}</td><td>{}{}</td><td>{:.1} \u{d7}</td><td>{}</td><td>{}</td><td>{}</td></tr>",
            if number == 0 { " class=\"first\"" } else { "" },
            run.strategy,
            escape(about),
            shown(run.emptied().then_some(run.seconds)),
            core_bytes(run),
            bar(core / most),
            core / run.floor.bytes.max(1) as f64,
            stop(run.stop_ms(50)),
            stop(run.stop_ms(99)),
            lost(scenario, run.tenants_lost())
        );
    }
    html.push_str("</table></figure>");
}

/// Time by oversubscription and limit; the knee of each row is framed.
pub fn heat_map(scenario: &Scenario, study: &Study, html: &mut String) {
    const CELL: (f64, f64) = (118.0, 44.0);
    if study.links.is_empty() {
        return;
    }
    let (mut rows, mut columns): (Vec<u32>, Vec<u8>) =
        study.links.iter().map(|case| (case.oversubscription, case.limit_percent)).unzip();
    rows.dedup();
    columns.sort_unstable();
    columns.dedup();
    let times = || study.links.iter().filter_map(|case| case.seconds);
    let least = times().fold(f64::MAX, f64::min).ln();
    let most = times().fold(1.0, f64::max).ln();
    let width = 70.0 + CELL.0 * columns.len() as f64;
    let height = 26.0 + CELL.1 * rows.len() as f64 + 4.0;
    let mut svg = format!(
        "<svg class=\"wide\" viewBox=\"0 0 {width} {height}\" role=\"img\" aria-label=\"time by oversubscription and limit\">\
         <text x=\"0\" y=\"16\">core</text>"
    );
    for (column, limit) in columns.iter().enumerate() {
        let x = 70.0 + (column as f64 + 0.5) * CELL.0;
        let _ =
            write!(svg, "<text x=\"{x}\" y=\"16\" text-anchor=\"middle\">limit {limit} %</text>");
    }
    for (row, &oversubscription) in rows.iter().enumerate() {
        let y = 26.0 + row as f64 * CELL.1;
        let knee = study.knee(oversubscription);
        let _ = write!(svg, "<text x=\"0\" y=\"{}\">{oversubscription}:1</text>", y + 25.0);
        for (column, &limit) in columns.iter().enumerate() {
            let case = study.links.iter().find(|case| {
                case.oversubscription == oversubscription && case.limit_percent == limit
            });
            let Some(case) = case else { continue };
            let part = case.seconds.map_or(1.0, |s| (s.ln() - least) / (most - least).max(1e-9));
            let late =
                study.deadline_seconds.is_some_and(|end| case.seconds.is_none_or(|s| s > end));
            let ink = if part > 0.55 { "var(--paper)" } else { "var(--ink)" };
            let middle = 70.0 + (column as f64 + 0.5) * CELL.0;
            let lost = if case.tenants_lost < 0.001 {
                String::new()
            } else {
                format!(
                    "<text x=\"{middle:.0}\" y=\"{}\" text-anchor=\"middle\" style=\"fill:{ink};font-size:10px\">tenants \u{2212}{}</text>",
                    y + 33.0,
                    percent(case.tenants_lost)
                )
            };
            let frame = if knee == Some(limit) { "var(--ink)" } else { "var(--card)" };
            let _ = write!(
                svg,
                "<rect x=\"{x:.0}\" y=\"{y}\" width=\"{}\" height=\"{}\" rx=\"4\" style=\"fill:color-mix(in oklab,var(--hot) \
                 {:.0}%,var(--cool));stroke:{frame};stroke-width:2\"/><text x=\"{:.0}\" y=\"{}\" text-anchor=\"middle\" \
                 style=\"fill:{};font-weight:{}\">{}{}</text>{lost}",
                CELL.0 - 4.0,
                CELL.1 - 4.0,
                part * 100.0,
                middle,
                y + if lost.is_empty() { 25.0 } else { 19.0 },
                ink,
                if late { 400 } else { 600 },
                case.seconds.map_or_else(|| "never".to_owned(), time),
                if late { " \u{2717}" } else { "" },
                x = 72.0 + column as f64 * CELL.0,
            );
        }
    }
    html.push_str(&heat_map_heading(scenario));
    let _ = write!(html, "<figure>{svg}</svg></figure>");
}

/// What the heat map shows, and where the scenario is in it.
fn heat_map_heading(scenario: &Scenario) -> String {
    let own = (scenario.oversubscription().unwrap_or(0.0) * 10.0).round() / 10.0;
    let limit = match scenario.moves.link_limit {
        None => "none".to_owned(),
        Some(LinkLimit::Percent(percent)) => format!("{percent} %"),
        Some(LinkLimit::Rate(limit)) => rate(limit as f64),
    };
    format!(
        "<h2>Effect of a faster core or a higher limit</h2><p>Time until the racks are empty. Rows: oversubscription, \
         the network cards of a rack relative to its uplinks (yours: {own}:1). Columns: limit for migrations on each \
         link (yours: {limit}). A frame marks the limit above which less than a tenth is gained. \u{2717}: too late. \
         Below each time: other traffic lost on the most affected link.</p>"
    )
}

/// Each uplink down by itself.
pub fn failures(scenario: &Scenario, study: &Study, html: &mut String) {
    if study.failures.is_empty() {
        return;
    }
    html.push_str(
        "<h2>Failure of a link</h2><p>Each uplink of an emptied rack in turn is down from the \
         start.</p><figure><table><tr>\
         <th>failed link</th><th>time</th><th></th><th>other traffic lost</th></tr>",
    );
    let longest = study.failures.iter().filter_map(|case| case.seconds).fold(1.0, f64::max);
    if let Some(run) = study.runs.first().filter(|run| run.emptied()) {
        let _ = write!(
            html,
            "<tr class=\"first\"><td>none</td><td>{}</td><td style=\"text-align:left\">{}</td><td>{}</td></tr>",
            time(run.seconds),
            bar(run.seconds / longest.max(run.seconds)),
            lost(scenario, run.tenants_lost())
        );
    }
    for case in &study.failures {
        let late = study.deadline_seconds.is_some_and(|end| case.seconds.is_none_or(|s| s > end));
        let _ = write!(
            html,
            "<tr><td>{}</td><td>{}</td><td style=\"text-align:left\">{}{}</td><td>{}</td></tr>",
            escape(&case.link),
            shown(case.seconds),
            bar(case.seconds.unwrap_or(0.0) / longest),
            if late { " <span class=\"never\">too late</span>" } else { "" },
            lost(scenario, case.tenants_lost)
        );
    }
    html.push_str("</table></figure>");
}

/// How the result depends on what VMs have in common.
pub fn contents(study: &Study, html: &mut String) {
    if study.contents.is_empty() {
        return;
    }
    html.push_str(
        "<h2>VMs with less shared memory</h2><p>Share of the used memory that all VMs of an image have in common. \
         Machines of \
         different owners share less than 15 %, idle VMs of one image 47 to 67 %, VMs just started from a template 92 %.</p><figure>\
         <table><tr><th>shared</th><th>time</th><th>core traffic</th><th></th></tr>",
    );
    let most = study.contents.iter().map(|case| case.core_bytes).max().unwrap_or(1).max(1) as f64;
    for case in &study.contents {
        let core = case.core_bytes as f64;
        let _ = write!(
            html,
            "<tr><td>{} %</td><td>{}</td><td>{}</td><td style=\"text-align:left\">{}</td></tr>",
            case.shared_percent,
            shown(case.seconds),
            bytes(core),
            bar(core / most)
        );
    }
    html.push_str("</table></figure>");
}
