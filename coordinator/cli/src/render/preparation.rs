//! What `prepare` and `unprepare` print.

use std::collections::BTreeMap;

use rackferry_model::{counted, preparation::PreparedState, view::Preparation};

use super::{dash, json::resulting, readiness, table};
use crate::{
    exit::Code,
    units::{bytes, millis, utc},
};

/// `3/8 VMs ready, sent 1.2 GiB`.
pub fn standing(one: &Preparation) -> String {
    let with = |state: PreparedState| one.vms.iter().filter(move |vm| vm.state == state);
    let under_way: u64 = with(PreparedState::Sending).map(|vm| vm.round.wire_bytes).sum();
    let failed = match with(PreparedState::Failed).count() {
        0 => String::new(),
        failed => format!(", {failed} failed"),
    };
    format!(
        "{}/{} ready{failed}, sent {}",
        with(PreparedState::Ready).count(),
        counted(one.vms.len(), "VM"),
        bytes(one.wire_bytes.saturating_add(under_way))
    )
}

/// The VMs, and what became of the command.
pub fn outcome(one: &Preparation, code: Code) -> String {
    let size = |size: u64| dash(size, bytes(size));
    let prepared = one.vms.iter().map(|vm| {
        let ends = [vm.vm.clone(), vm.source_host.clone(), vm.target_host.clone()];
        let sizes = [vm.held.memory_bytes, vm.held.disk_bytes, vm.round.wire_bytes].map(size);
        let reason = vm.reason.clone().unwrap_or_default();
        ends.into_iter()
            .chain([vm.state.to_string()])
            .chain(sizes)
            .chain([reason])
            .collect::<Vec<_>>()
    });
    let left_out = one.left_out.iter().map(|vm| {
        let host = vm.host.as_deref().unwrap_or("-");
        [&*vm.vm, host, "-", "left out", "-", "-", "-", &*vm.reason].map(str::to_owned).to_vec()
    });
    let header = ["vm", "host", "target", "state", "memory", "disks", "sent", "reason"];
    let vms = table(&header, &["memory", "disks", "sent"], prepared.chain(left_out));
    let next = match code {
        Code::StillRunning => goes_on(one),
        _ => format!("{} To end it: rackferry unprepare {}", upkeep(one), one.id),
    };
    let leaves = readiness::leaves(one)
        .map(|time| format!("{} can leave {time}.\n", one.sources.join(", ")));
    let leaves = leaves.unwrap_or_default();
    format!(
        "{vms}\n\n{}: {}. That takes {} of the targets' memory and {} of their storage.\n{leaves}{next}",
        one.id,
        standing(one),
        bytes(one.held.taken_memory_bytes),
        bytes(one.held.taken_storage_bytes)
    )
}

fn upkeep(one: &Preparation) -> String {
    let refresh = match one.every_ms {
        Some(every) => format!("It is refreshed every {}", millis(every)),
        None => "It is not refreshed".to_owned(),
    };
    match one.ends_unix_ms {
        Some(end) => format!("{refresh}, and ends at {}.", utc(end)),
        None => format!("{refresh}, and ends when its VMs have left."),
    }
}

/// What goes on while the command no longer waits.
pub fn goes_on(Preparation { id, .. }: &Preparation) -> String {
    format!("{id} continues. To see it: rackferry status; to end it: rackferry unprepare {id}")
}

pub fn ended(vms: usize) -> String {
    match vms {
        0 => "Nothing of that was prepared. To see all preparations: rackferry status".to_owned(),
        vms => format!("The targets drop what was sent ahead of {}.", counted(vms, "VM")),
    }
}

pub fn json(one: Option<&Preparation>, code: Code) -> String {
    resulting(code, BTreeMap::from([("preparation", one)]))
}
