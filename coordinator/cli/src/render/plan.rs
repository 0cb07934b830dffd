//! Table of a plan.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{
    Severity, counted, counted_as,
    view::{Evacuation, Finding, Migration, Plan, Staying, VmCheck},
};

use super::{forecast, table};
use crate::units::{bytes, first_names};

/// VMs that a warning names.
const NAMED: usize = 5;

/// What the terminal and the dashboard show before they ask whether to start.
pub fn preview(plan: &Plan) -> String {
    let mut text = screen(&plan.evacuation, &plan.blocked, &plan.evacuation.staying);
    text += &warnings(&plan.warned);
    if !plan.uncordoned_hosts.is_empty() {
        text += &format!("\n{}", uncordoned(&plan.uncordoned_hosts, true));
    }
    text.extend(plan.warnings.iter().map(|warning| format!("\nwarning: {warning}")));
    text
}

/// Every move, then the counts, and last what does not move: a terminal shows the end.
pub fn screen(plan: &Evacuation, blocked: &[VmCheck], staying: &[Staying]) -> String {
    let moves = movable(plan, blocked);
    let rows = moves.iter().map(|one| {
        vec![
            one.vm.clone(),
            one.source_host.clone(),
            one.target_host.clone(),
            bytes(one.memory_bytes),
        ]
    });
    let mut text = String::new();
    if !moves.is_empty() {
        text = table(&["vm", "from", "to", "memory"], &["memory"], rows) + "\n\n";
    }
    let what = match plan.restores.as_deref() {
        None => "evacuate".to_owned(),
        Some(id) => format!("move back the VMs of {id}:"),
    };
    // As a whole or not at all.
    let (feasible, will) = match blocked {
        [] => ("feasible", "will move    "),
        _ => ("NOT FEASIBLE", "could move   "),
    };
    let from = plan.sources.join(", ");
    let to = super::evacuation::targets(plan, ", ");
    text += &format!("Plan: {what} {from} -> {to}  {feasible}\n");
    let all = moves.iter().map(|one| one.memory_bytes);
    text += &format!("  {will}  {}", count(moves.len(), all.sum()));
    for (host, (vms, memory)) in by_target(&moves) {
        text += &format!("\n    to {host}: {}", count(vms, memory));
    }
    if !plan.definitions.is_empty() {
        text += &format!(
            "\n  shut off       {}{}",
            counted(plan.definitions.len(), "domain"),
            shut_off(plan)
        );
    }
    if let Some(limits) = super::evacuation::limits(&plan.evacuation_options.link_limits) {
        text += &format!("\n  limits         {limits}");
    }
    if let Some(all) = &plan.forecast {
        text += &forecast::plan(all);
        text += &forecast::deadline(all, plan.evacuation_options.deadline_ms);
    }
    if blocked.is_empty() && !plan.evacuation_options.no_cordon && plan.restores.is_none() {
        text += &format!("\n  will cordon    {from}");
    }
    let left = blocked.len() + staying.len() + plan.left_out.len();
    if left > 0 {
        text += &format!("\n  NOT            {}", counted(left, "VM"));
        blocked.iter().for_each(|vm| text += &obstacles(vm));
        staying.iter().chain(&plan.left_out).for_each(|vm| text += &stays(vm));
    }
    if !plan.remaining.is_empty() || !plan.silent_hosts.is_empty() {
        text += "\n  the sources will not be empty: what stays";
        plan.remaining.iter().for_each(|one| text += &stays(one));
        let silent = plan.silent_hosts.iter();
        silent.for_each(|host| text += &format!("\n    {host}: its agent is not connected"));
    }
    text
}

/// The domains that move while they are shut off, one per line.
pub fn shut_off(evacuation: &Evacuation) -> String {
    let mut text = String::new();
    for one in &evacuation.definitions {
        text += &format!("\n    {}: {} -> {}", one.vm, one.source_host, one.target_host);
        if one.disk_bytes > 0 {
            text += &format!(", with {} of disks", bytes(one.disk_bytes));
        }
    }
    text
}

/// How the VMs that could move are moved without the others, if there are any.
pub fn without_blocked(plan: &Evacuation, blocked: &[VmCheck]) -> String {
    match movable(plan, blocked).len() {
        vms if vms == 0 || blocked.is_empty() => String::new(),
        vms => format!(
            "{} cannot move, so {} not start; to move the others alone: --skip-blocked",
            counted(blocked.len(), "VM"),
            counted_as(vms, "other does", "others do")
        ),
    }
}

/// VMs that are not brought back.
pub fn staying(vms: &[Staying]) -> String {
    let each: String = vms.iter().map(stays).collect();
    format!("{} not moved back:{each}", counted_as(vms.len(), "VM is", "VMs are"))
}

/// Warnings about VMs that move, each once for all VMs that it is about.
pub fn warnings(warned: &[VmCheck]) -> String {
    let mut all: BTreeMap<(&str, &str), Vec<&str>> = BTreeMap::new();
    for vm in warned {
        let there = vm.targets.iter().flat_map(|target| &target.findings);
        let warnings = vm.findings.iter().chain(there).filter(|f| f.severity == Severity::Warns);
        for Finding { cause, fix, .. } in warnings {
            let vms = all.entry((cause, fix)).or_default();
            if vms.last() != Some(&vm.vm.as_str()) {
                vms.push(&vm.vm);
            }
        }
    }
    let texts = all.into_iter().map(|((cause, fix), vms)| {
        let named = first_names(&vms, NAMED);
        format!("\n  warning: {cause}\n    for {named}; fix: {fix}")
    });
    texts.collect()
}

/// Hosts that take VMs again because they are targets. `is_plan`: nothing has changed yet.
pub fn uncordoned(hosts: &[String], is_plan: bool) -> String {
    let take = match (is_plan, hosts.len()) {
        (true, _) => "will take",
        (false, 1) => "takes",
        (false, _) => "take",
    };
    let them = if hosts.len() == 1 { "it" } else { "them" };
    let hosts = hosts.join(", ");
    format!("{hosts} {take} VMs again: an earlier evacuation had cordoned {them}.")
}

/// The moves of those that nothing blocks.
pub fn movable<'a>(plan: &'a Evacuation, blocked: &[VmCheck]) -> Vec<&'a Migration> {
    let names: BTreeSet<&str> = blocked.iter().map(|vm| vm.vm.as_str()).collect();
    plan.vms.iter().filter(|one| !names.contains(one.vm.as_str())).collect()
}

/// How many VMs each target gets, and their memory.
pub fn by_target<'a>(moves: &[&'a Migration]) -> BTreeMap<&'a str, (usize, u64)> {
    let mut targets = BTreeMap::new();
    for one in moves {
        let (vms, memory) = targets.entry(one.target_host.as_str()).or_insert((0, 0));
        *vms += 1;
        *memory += one.memory_bytes;
    }
    targets
}

fn count(vms: usize, memory: u64) -> String {
    format!("{}, {}", counted(vms, "VM"), bytes(memory))
}

/// A line for a VM that stays.
pub fn stays(one: &Staying) -> String {
    let at = one.host.as_ref().map(|host| format!(" on {host}")).unwrap_or_default();
    format!("\n    {}{at}: {}", one.vm, one.reason)
}

fn obstacles(vm: &VmCheck) -> String {
    let here = vm.findings.iter().map(|finding| (&vm.host, finding));
    let there = vm.targets.iter().flat_map(|t| t.findings.iter().map(|f| (&t.host, f)));
    let blocks = here.chain(there).filter(|(_, f)| f.severity == Severity::Blocks);
    let line = |(host, finding): (&String, &Finding)| {
        let Finding { cause, fix, .. } = finding;
        format!("\n    {} on {host}: {cause}\n      fix: {fix}", vm.vm)
    };
    blocks.map(line).collect()
}
