//! The HTML report: one page that needs neither the network nor other files.

mod area;
mod tables;
mod topology;

use std::fmt::Write;

use area::Area;
use rackferry_charts::{Line, card, document, downtimes, escape, progress};

use super::{
    units::{bytes, percent, rate, stop, time},
    words::{self, Words},
};
use crate::{
    run::Outcome,
    scenario::Scenario,
    study::{Study, Verdict},
};

/// Where a report comes from: it can be made again.
#[derive(Clone, Debug)]
pub struct Origin<'a> {
    /// The command that makes it.
    pub command: String,
    /// The program's version.
    pub version: &'a str,
    /// The text of the scenario.
    pub text: &'a str,
    /// Digests of everything that was read, with names.
    pub digests: Vec<(String, String)>,
}

pub use rackferry_charts::BEGINNING;

/// Links that are drawn by themselves at most.
const LINKS: usize = 9;

pub fn page(scenario: &Scenario, study: &Study, origin: &Origin<'_>) -> String {
    let words = words::of(scenario, study);
    let name = escape(&study.name);
    let mut html = String::new();
    head(study, &words, &name, &mut html);
    cards(scenario, study, &mut html);
    if let Some(run) = study.runs.first() {
        links(scenario, run, &mut html);
        courses(study, &mut html);
    }
    tables::strategies(scenario, study, &mut html);
    tables::heat_map(scenario, study, &mut html);
    tables::failures(scenario, study, &mut html);
    tables::contents(study, &mut html);
    end(scenario, origin, &mut html);
    document(&format!("{}: {}", words.verdict, study.name), &html)
}

fn head(study: &Study, words: &Words, name: &str, html: &mut String) {
    let class = match study.answer.verdict {
        Verdict::Yes => "yes",
        Verdict::Perhaps => "perhaps",
        Verdict::No => "no",
    };
    let _ = write!(
        html,
        "<h1>{name}</h1><p class=\"verdict {class}\">{}</p><p class=\"headline\">{}</p>",
        words.verdict,
        escape(&words.headline)
    );
}

fn cards(scenario: &Scenario, study: &Study, html: &mut String) {
    let answer = &study.answer;
    let low = time(answer.seconds_low);
    let high = time(answer.seconds_high);
    let part = study.deadline_seconds.map(|deadline| answer.seconds / deadline);
    let runs = format!("{low} to {high} in 8 of 10 runs");
    let floor = study.runs.first().map_or(0.0, |run| run.floor.bytes as f64);
    let tenants = if scenario.tenants.load == 0 {
        card("none", "Tenants", None, "the scenario has no other traffic")
    } else {
        let worst = if answer.tenants_lost_most > 0.0 {
            let most = percent(answer.tenants_lost_most);
            format!("on the most affected link; {most} at the worst moment")
        } else {
            "on any link, at any moment".to_owned()
        };
        card(&percent(answer.tenants_lost), "Other traffic lost", None, &worst)
    };
    let [median, most, longest] = answer.stop_ms.map(stop);
    let stops = format!("median; 99 % at most {most}, longest {longest}");
    let least = format!("the minimum possible is {}", bytes(floor));
    html.push_str("<div class=\"cards\">");
    html.push_str(&card(&time(answer.seconds), "Time until the racks are empty", part, &runs));
    html.push_str(&tenants);
    html.push_str(&card(&median, "Downtime of a VM", None, &stops));
    html.push_str(&card(&bytes(answer.core_bytes), "Sent between racks", None, &least));
    html.push_str("</div>");
}

/// The drawing of the site, and the busiest links over time.
fn links(scenario: &Scenario, run: &Outcome, html: &mut String) {
    let Some((drawing, loads)) = topology::draw(scenario, run) else { return };
    let last = run.lanes.iter().map(|lane| lane.moves.len()).max().unwrap_or(1);
    let last = last / last.div_ceil(240).max(1);
    let _ = write!(
        html,
        "<h2>Load of the links</h2><p>Migrations and other traffic together, in percent of each link's capacity. Move \
         the slider to see another moment.</p><figure><label class=\"time\" hidden><input id=\"moment\" type=\"range\" \
         min=\"0\" max=\"{}\" value=\"{}\" \
         aria-label=\"moment\"><output id=\"moment-shown\"></output></label>{drawing}</figure>\
         <script type=\"application/json\" id=\"loads\">{loads}</script><script>{}</script>",
        last.saturating_sub(1),
        last / 3,
        include_str!("page.js")
    );
    let mut lanes: Vec<_> = run.lanes.iter().filter(|lane| lane.bytes > 0.0).collect();
    lanes.sort_by(|a, b| (b.bytes / b.allowed).total_cmp(&(a.bytes / a.allowed)));
    html.push_str(
        "<p class=\"note\" style=\"margin-top:18px\">The busiest links over time: <b \
         style=\"color:var(--s0)\">migrations</b> on top of other traffic (grey). The upper line is the link's \
         capacity, the dashed line the limit for migrations.</p><div class=\"small\">",
    );
    for lane in lanes.iter().take(LINKS) {
        // The last bin is over before it is full.
        let full = lane.moves.len().saturating_sub(1).max(1);
        let parts = |rates: &[f64]| -> Vec<f64> {
            rates.iter().take(full).map(|rate| rate / lane.rate).collect()
        };
        let area = Area {
            name: &lane.name,
            note: format!("peak {} of {}", rate(lane.peak), rate(lane.rate)),
            tenants: &parts(&lane.tenants),
            moves: &parts(&lane.moves),
            allowed: (lane.allowed < lane.rate).then(|| lane.allowed / lane.rate),
            end: time(lane.moves.len() as f64 * run.bin_seconds),
        };
        let _ = write!(html, "<figure>{}</figure>", area.draw());
    }
    html.push_str("</div>");
}

/// VMs moved over time, and stops, for all strategies.
fn courses(study: &Study, html: &mut String) {
    let runs: Vec<&Outcome> = study.runs.iter().take(1).chain(&study.others).collect();
    let answer = study.answer.seconds;
    let longest = runs.iter().map(|run| run.seconds).fold(answer, f64::max);
    // One slow tool, or a deadline far off, would squeeze all others into a corner.
    let right = longest.min(3.0 * answer).max(1.0) * 1.02;
    let deadline = study.deadline_seconds;
    let beyond = deadline.filter(|at| *at > right).map_or_else(String::new, |at| {
        format!(" The deadline, {}, is beyond the chart.", time(at))
    });
    let moved = (0..)
        .zip(&runs)
        .map(|(n, run)| Line::progress(run.strategy, n, &run.moved_at, run.vms, right));
    let stops = (0..).zip(&runs).map(|(n, run)| Line::distribution(run.strategy, n, &run.stops_ms));
    let _ = write!(
        html,
        "<h2>Progress and downtime</h2><div class=\"pair\"><figure>{}<figcaption>Share of VMs that run on their targets, \
         over time.{beyond}</figcaption></figure><figure>{}<figcaption>Share of VMs whose pause is at most this \
         long.</figcaption></figure></div>",
        progress(moved.collect(), right, deadline.map(|at| (at, "deadline"))),
        downtimes(stops.collect())
    );
}

/// What was taken for granted, and how to make the page again.
fn end(scenario: &Scenario, origin: &Origin<'_>, html: &mut String) {
    html.push_str("<h2>Assumptions</h2><ul>");
    for assumption in words::assumptions(scenario) {
        let _ = write!(html, "<li>{}</li>", escape(&assumption));
    }
    let _ = write!(
        html,
        "</ul><h2>Reproduce this report</h2><pre>{}</pre><p class=\"note\">rackferry-sim {}; the same input gives the \
         same page.",
        escape(&origin.command),
        escape(origin.version)
    );
    for (name, digest) in &origin.digests {
        let _ = write!(html, "<br>{}: BLAKE3 {}", escape(name), escape(digest));
    }
    let _ = write!(
        html,
        "</p><details><summary>The scenario</summary><pre>{}</pre></details>",
        escape(origin.text)
    );
}
