//! Results in sentences, each understandable when quoted alone.

use super::units::{bytes, count, list, percent, stop, time};
use crate::{
    run::Outcome,
    scenario::Scenario,
    study::{Study, Verdict},
};

/// The answer in sentences.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Words {
    /// One word: yes, perhaps, no.
    pub verdict: &'static str,
    /// Whether it can be done, and how long it takes.
    pub headline: String,
    /// What it does to others and to the VMs, a sentence each.
    pub more: Vec<String>,
}

/// Places that a sentence names at most; it counts the others.
const NAMED: usize = 3;

/// Puts a study into words.
pub fn of(scenario: &Scenario, study: &Study) -> Words {
    let answer = &study.answer;
    let mut places: Vec<&str> = scenario.empty.iter().map(String::as_str).collect();
    let unnamed = places.len().saturating_sub(NAMED);
    let others = format!("{unnamed} more");
    if unnamed > 1 {
        places.truncate(NAMED);
        places.push(&others);
    }
    let are = if places.len() == 1 { "is" } else { "are" };
    let places = list(&places);
    let took = time(answer.seconds);
    let deadline = study.deadline_seconds.map(time);
    let verdict = match answer.verdict {
        Verdict::Yes => "Yes",
        Verdict::Perhaps => "Perhaps",
        Verdict::No => "No",
    };
    let headline = match (answer.verdict, deadline) {
        (Verdict::No, _) if answer.left_behind > 0 => format!(
            "{places} {are} not emptied: {} of {} VMs remain.",
            count(answer.left_behind),
            count(answer.vms)
        ),
        (Verdict::Yes, None) => format!("{places} {are} empty after {took}."),
        (_, None) => {
            format!("{places} {are} empty in {} of all runs.", percent(answer.probability))
        }
        (Verdict::Yes, Some(deadline)) => {
            format!("{places} {are} empty after {took}, within the {deadline} allowed.")
        }
        (Verdict::Perhaps, Some(deadline)) => format!(
            "{places} {are} empty within {deadline} in {} of all runs; the median is {took}.",
            percent(answer.probability)
        ),
        (Verdict::No, Some(deadline)) => {
            format!("{places} {are} empty after {took}, not within the {deadline} allowed.")
        }
    };
    Words { verdict, headline, more: more(scenario, study) }
}

fn more(scenario: &Scenario, study: &Study) -> Vec<String> {
    let answer = &study.answer;
    let mut more = Vec::new();
    if scenario.tenants.load > 0 {
        more.push(if answer.tenants_lost_most < 0.0005 {
            "Other traffic between racks is not affected.".to_owned()
        } else {
            format!(
                "Other traffic loses {} on the most affected link, and {} at the worst moment.",
                percent(answer.tenants_lost),
                percent(answer.tenants_lost_most)
            )
        });
    }
    let [median, most, longest] = answer.stop_ms;
    if answer.left_behind < answer.vms {
        more.push(format!(
        "A VM's downtime is {} (median); for 99 % of the VMs it is at most {}, the longest is {}.",
        stop(median),
        stop(most),
        stop(longest)
    ));
    }
    let floor = study.runs.first().map(|run| &run.floor);
    let is_late = |seconds: f64| {
        seconds.is_finite() && study.deadline_seconds.is_some_and(|deadline| seconds > deadline)
    };
    if let Some(floor) = floor.filter(|floor| is_late(floor.seconds)) {
        more.push(format!(
            "No method takes less than {}, because of {}.",
            time(floor.seconds),
            floor.by
        ));
    }
    more.extend(study.runs.first().and_then(|run| bottleneck(scenario, run)));
    let floor = floor.map_or(0.0, |floor| floor.bytes as f64);
    more.push(format!(
        "{} cross the links between racks; the minimum for any method is {}.",
        bytes(answer.core_bytes),
        bytes(floor)
    ));
    let saving = answer.saving;
    if saving.deduplication_bytes + saving.compression_bytes > 0 {
        more.push(format!(
            "Stock QEMU would send {} for the same pages: deduplication saves {}, compression {}.",
            bytes(saving.stock_bytes as f64),
            bytes(saving.deduplication_bytes as f64),
            bytes(saving.compression_bytes as f64)
        ));
    }
    if saving.disk_stock_bytes > 0 {
        more.push(format!(
            "Local disks make up {} of the traffic; stock QEMU would send {} for them.",
            bytes(saving.disk_wire_bytes as f64),
            bytes(saving.disk_stock_bytes as f64)
        ));
    }
    if study.runs.len() > 1 {
        more.push(format!(
            "Eight of ten runs take between {} and {} ({} runs, each with other random VMs).",
            time(answer.seconds_low),
            time(answer.seconds_high),
            study.runs.len()
        ));
    }
    more
}

/// What would have to be better for the whole to be faster.
fn bottleneck(scenario: &Scenario, run: &Outcome) -> Option<String> {
    let held = run.held_by;
    let speed = bytes(scenario.hosts.per_move as f64);
    let limits = &scenario.moves.limits;
    let from_hosts = limits.outgoing_per_host as usize * scenario.hosts_emptied();
    let short = if from_hosts < limits.moves_total as usize {
        format!("`limits.outgoing_per_host` is {}", limits.outgoing_per_host)
    } else {
        format!("`limits.moves_total` is {}", limits.moves_total)
    };
    let all = [
        (
            held.links,
            "by links between racks or their limits: more bandwidth would help".to_owned(),
        ),
        (held.cards, "by network cards of hosts".to_owned()),
        (held.hosts, "by the CPUs of hosts".to_owned()),
        (
            held.single_moves,
            format!(
                "by the copy rate of a host for one VM ({speed}/s): more concurrent migrations would help ({short})"
            ),
        ),
    ];
    let (part, what) = all.into_iter().max_by(|a, b| a.0.total_cmp(&b.0))?;
    (part > 0.0).then(|| format!("Migrations are limited mostly ({}) {what}.", percent(part)))
}

/// What the model takes for granted; the report lists it.
pub fn assumptions(scenario: &Scenario) -> Vec<String> {
    let hosts = &scenario.hosts;
    vec![
        "Connections share a link fairly, as TCP does in the long run (max-min fairness); bursts, losses and round \
         trips are not simulated."
            .to_owned(),
        format!(
            "A host copies {} of guest memory per second for one VM, and {} for all its VMs; measure your hosts with a \
             single migration.",
            bytes(hosts.per_move as f64),
            bytes(hosts.per_host as f64)
        ),
        format!(
            "A target needs {} to start its QEMU, and a downtime lasts {} in addition to its last pages.",
            stop(hosts.prepare_ns as f64 / 1e6),
            stop(hosts.stop_ns as f64 / 1e6)
        ),
        "The coordinator's own code decides when migrations start and VMs pause, with the settings of the \
         scenario.".to_owned(),
        "The VMs' memory contents follow published measurements, not your VMs; the report shows how the result depends \
         on them."
            .to_owned(),
        "Hosts of the target rack exchange contents over their network cards; the switch within a rack is never a \
         bottleneck."
            .to_owned(),
        "Stock tools have no link limits: they run without those of the scenario.".to_owned(),
    ]
}
