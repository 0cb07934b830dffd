//! Drawing of racks and links, with the load of each link over time.

use std::{collections::BTreeSet, fmt::Write};

use serde_json::json;

use rackferry_charts::escape;

use crate::{run::Outcome, scenario::Scenario};

/// Places in a column at most; those with the least traffic are left out.
const PLACES: usize = 14;
const WIDTH: f64 = 900.0;
const STEP: f64 = 42.0;
const BOX: f64 = 92.0;
/// Moments that the page can show at most.
const MOMENTS: usize = 240;

/// A place, and the middle of its box.
struct Node<'a> {
    name: &'a str,
    x: f64,
    y: f64,
}

/// The SVG element, and what its script needs, as JSON; nothing if no links are crossed.
pub fn draw(scenario: &Scenario, run: &Outcome) -> Option<(String, String)> {
    let emptied: BTreeSet<&str> = scenario.racks_emptied().collect();
    let traffic = |name: &str| -> f64 {
        let lanes = run.lanes.iter().filter(|lane| lane.ends.0 == name || lane.ends.1 == name);
        lanes.map(|lane| lane.bytes).sum()
    };
    let racks: BTreeSet<&str> = scenario.site.racks.iter().map(|rack| rack.name.as_str()).collect();
    let column = |of: &dyn Fn(&str) -> bool| {
        let ends = run.lanes.iter().flat_map(|lane| [lane.ends.0.as_str(), lane.ends.1.as_str()]);
        let names: BTreeSet<&str> = ends.filter(|end| of(end)).collect();
        let mut names: Vec<&str> = names.into_iter().collect();
        names.sort_by(|a, b| traffic(b).total_cmp(&traffic(a)));
        let hidden = names.len().saturating_sub(PLACES);
        names.truncate(PLACES);
        names.sort_unstable();
        (names, hidden)
    };
    let columns = [
        column(&|name| emptied.contains(name)),
        column(&|name| !racks.contains(name)),
        column(&|name| racks.contains(name) && !emptied.contains(name)),
    ];
    if run.lanes.is_empty() {
        return None;
    }
    let rows = columns.iter().map(|(names, _)| names.len()).max().unwrap_or(1).max(3) as f64;
    let height = rows * STEP + 30.0;
    let mut nodes = Vec::new();
    for ((names, _), x) in
        columns.iter().zip([BOX / 2.0 + 4.0, WIDTH / 2.0, WIDTH - BOX / 2.0 - 4.0])
    {
        for (place, &name) in names.iter().enumerate() {
            let y = 26.0 + (place as f64 + 0.5) * (height - 26.0) / names.len() as f64;
            nodes.push(Node { name, x, y });
        }
    }
    let mut svg = format!(
        "<svg class=\"wide\" viewBox=\"0 0 {WIDTH} {height:.0}\" role=\"img\" aria-label=\"links between racks\">\
         <text x=\"4\" y=\"14\">to be emptied</text>\
         <text x=\"{}\" y=\"14\" text-anchor=\"end\">take the VMs{}</text>",
        WIDTH - 4.0,
        match columns[2].1 {
            0 => String::new(),
            hidden => format!(" ({hidden} more carry less)"),
        }
    );
    links(run, &nodes, &mut svg);
    for node in &nodes {
        let x = node.x - BOX / 2.0;
        let y = node.y - 13.0;
        let name = escape(node.name);
        let _ = write!(
            svg,
            "<rect x=\"{x}\" y=\"{y:.1}\" width=\"{BOX}\" height=\"26\" rx=\"6\" \
             style=\"fill:var(--card);stroke:var(--line)\"/>\
             <text class=\"strong\" x=\"{}\" y=\"{:.1}\" text-anchor=\"middle\">{name}</text>",
            node.x,
            node.y + 4.0
        );
    }
    Some((svg + "</svg>", loads(run)))
}

/// Lines in the direction of the moves, the busier the darker.
fn links(run: &Outcome, nodes: &[Node<'_>], svg: &mut String) {
    let find = |name: &str| nodes.iter().find(|node| node.name == name);
    let mut labels = String::new();
    for (number, lane) in run.lanes.iter().enumerate() {
        let (Some(from), Some(to)) = (find(&lane.ends.0), find(&lane.ends.1)) else { continue };
        if from.x >= to.x {
            continue;
        }
        let x1 = from.x + BOX / 2.0;
        let x2 = to.x - BOX / 2.0;
        let load = mean_load(lane);
        let name = escape(&lane.name);
        let _ = write!(
            svg,
            "<line id=\"lane-{number}\" class=\"lane\" style=\"--load:{load}\" \
             x1=\"{x1}\" y1=\"{:.1}\" x2=\"{x2}\" y2=\"{:.1}\"><title>{name}</title></line>",
            from.y, to.y
        );
        // Lines that meet have their figures at different distances.
        let begins = from.x < WIDTH / 4.0;
        let other = if begins { to } else { from };
        let place = nodes.iter().filter(|node| node.x == other.x && node.y < other.y).count();
        let apart = 0.1 + 0.11 * (place % 4) as f64;
        let part = if begins { apart } else { 1.0 - apart };
        let x = x1 + (x2 - x1) * part;
        let y = from.y + (to.y - from.y) * part;
        let _ = write!(
            labels,
            "<text id=\"load-{number}\" class=\"load\" x=\"{x:.1}\" y=\"{:.1}\" \
             text-anchor=\"middle\">{load}%</text>",
            y + 4.0
        );
    }
    svg.push_str(&labels);
}

/// Percent of what a lane can carry, tenants included, in the mean.
fn mean_load(lane: &crate::run::LaneUse) -> u32 {
    let sum: f64 = lane.moves.iter().chain(&lane.tenants).sum();
    (sum / lane.moves.len().max(1) as f64 / lane.rate * 100.0).round() as u32
}

/// Loads of all lanes over time, percent.
fn loads(run: &Outcome) -> String {
    let bins = run.lanes.iter().map(|lane| lane.moves.len()).max().unwrap_or(0);
    let each = bins.div_ceil(MOMENTS).max(1);
    let lanes = run.lanes.iter().map(|lane| {
        let both: Vec<f64> = lane.moves.iter().zip(&lane.tenants).map(|(m, t)| m + t).collect();
        let means = both.chunks(each).map(|part| part.iter().sum::<f64>() / part.len() as f64);
        means.map(|mean| (mean / lane.rate * 100.0).round() as u32).collect::<Vec<u32>>()
    });
    let lanes: Vec<Vec<u32>> = lanes.collect();
    json!({ "seconds": run.bin_seconds * each as f64, "lanes": lanes }).to_string()
}
