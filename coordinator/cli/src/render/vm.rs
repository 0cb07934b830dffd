//! Table of one VM.

use rackferry_proto::v1::{GetVmResponse, Ownership, Vm, VmCopy, VmMemory};

use super::{dash, doctor, migration, spec, table, word};
use crate::units::{bytes, millis};

/// A VM, its copies, its migration, its spec, its problems.
pub fn detail(detail: &GetVmResponse, now_unix_ms: u64) -> String {
    let vm = detail.vm.clone().unwrap_or_default();
    let mut text = format!("VM {}  {}  {}", vm.name, owner(&vm), word::condition(vm.condition()));
    let mut line = |name: &str, value: String| {
        if !value.is_empty() {
            text += &format!("\n  {name:<11} {value}");
        }
    };
    line("memory", bytes(vm.memory_bytes));
    line("machine", vm.machine_type.clone());
    if !vm.managed {
        line("generation", vm.generation.to_string());
    }
    line("job", detail.job.clone());
    line("group", group(&detail.suspend_group, &detail.group_stage));
    line(
        "contents",
        detail.memory.as_ref().map_or_else(String::new, |one| contents(one, now_unix_ms)),
    );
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
    match vm.ownership() {
        Ownership::Stable => owner,
        ownership => format!("{owner}, {}", word::ownership(ownership)),
    }
}

fn row(copy: &VmCopy, now_unix_ms: u64) -> Vec<String> {
    let state = match (copy.connected, copy.run_state()) {
        (false, _) => "agent away".to_owned(),
        (true, rackferry_proto::v1::RunState::Unspecified) => "none".to_owned(),
        (true, state) => word::run_state(state),
    };
    vec![
        copy.host.clone(),
        copy.rack.clone(),
        word::copy_role(copy.role()),
        state,
        // Clocks differ.
        millis(now_unix_ms.saturating_sub(copy.since_unix_ms)),
        dash(copy.generation, copy.generation.to_string()),
        dash(copy.memory_bytes, bytes(copy.memory_bytes)),
        dash(copy.qemu_version.as_str(), copy.qemu_version.clone()),
    ]
}
