//! Table of one VM.

use rackferry_model::{
    Ownership,
    view::{Vm, VmCopy, VmDetail, VmMemory},
};

use super::{dash, doctor, fields, inventory, migration, spec, table};
use crate::units::{bytes, millis};

/// A VM, its copies, its migration, its spec, its problems.
pub fn detail(detail: &VmDetail, now_unix_ms: u64) -> String {
    let vm = &detail.vm;
    let mut text = format!("VM {}  {}  {}", vm.name, owner(vm), vm.condition);
    text += &fields([
        ("memory", bytes(vm.memory_bytes)),
        ("machine", vm.machine_type.clone()),
        ("generation", if vm.managed { String::new() } else { vm.generation.to_string() }),
        ("labels", inventory::labels(vm)),
        ("dedup", inventory::dedup_domain(vm).map(|it| format!("domain {it}")).unwrap_or_default()),
        ("job", detail.job.clone()),
        ("group", group(&detail.suspend_group, &detail.group_stage)),
        ("contents", detail.memory.map(|one| contents(&one, now_unix_ms)).unwrap_or_default()),
    ]);
    let rows = detail.copies.iter().map(|copy| row(copy, now_unix_ms));
    let header = ["copy on", "rack", "role", "state", "for", "generation", "memory", "qemu"];
    if !vm.managed {
        text += &format!("\n\n{}", table(&header, &["for", "generation", "memory"], rows));
    }
    if let Some(moves) = &detail.migration {
        text += &format!("\n\n{}", migration::detail(moves, now_unix_ms));
    }
    let spec = spec::part(detail);
    if !spec.is_empty() {
        text += &format!("\n\n{spec}");
    }
    if !detail.problems.is_empty() {
        text += &format!("\n\n{}", doctor::list(&detail.problems).trim_end());
    }
    text
}

fn group(name: &str, stage: &str) -> String {
    match stage {
        "" => name.to_owned(),
        "prepare" => format!("{name}, which prepares a suspension"),
        stage => format!("{name}, which is suspended: {stage}"),
    }
}

/// What its memory holds, in plain words.
fn contents(memory: &VmMemory, now_unix_ms: u64) -> String {
    format!(
        "{} zeros, {} repeated, {} of its own ({} compressed; other VMs of the rack have {:.0} % of that); writes {} per minute; {} ago",
        bytes(memory.zero_bytes),
        bytes(memory.duplicate_bytes),
        bytes(memory.distinct_bytes),
        bytes(memory.compressed_bytes),
        memory.shared_ratio * 100.0,
        bytes(memory.written_bytes_per_minute),
        millis(now_unix_ms.saturating_sub(memory.taken_unix_ms)),
    )
}

fn owner(vm: &Vm) -> String {
    let manager = if vm.managed { "its manager, on " } else { "" };
    let owner = format!("owned by {manager}{} ({})", vm.host, vm.rack);
    if vm.ownership == Ownership::Stable { owner } else { format!("{owner}, {}", vm.ownership) }
}

fn row(copy: &VmCopy, now_unix_ms: u64) -> Vec<String> {
    let state = match (copy.connected, copy.run_state) {
        (false, _) => "agent away".to_owned(),
        (true, None) => "none".to_owned(),
        (true, Some(state)) => state.to_string(),
    };
    vec![
        copy.host.clone(),
        copy.rack.clone(),
        copy.role.to_string(),
        state,
        // Clocks differ.
        millis(now_unix_ms.saturating_sub(copy.since_unix_ms)),
        dash(copy.generation, copy.generation.unwrap_or_default().to_string()),
        dash(copy.memory_bytes, bytes(copy.memory_bytes)),
        dash(copy.qemu_version.as_str(), copy.qemu_version.clone()),
    ]
}
