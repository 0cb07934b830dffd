//! What a host still does for VMs that are not, or not only, its own. Such a host is not empty,
//! whatever its agent's last list says: that may be older than the records.

use std::collections::BTreeSet;

use rackferry_model::{HostName, RunState, VmName, control::VmReport, protection::RestartState};

use super::definitions;
use crate::{
    hosts::cordoned,
    ownership::{adopt, leftovers},
    protection::kept,
    records::{MigrationRecord, OwnerState, Pages, ProtectionRecord, Stage},
    state::State,
};

/// A host, a VM that needs it, and why.
pub(super) type Obligation<'a> = (&'a HostName, &'a VmName, String);

/// All of these hosts. Of several for one VM and host, the first says most.
pub(super) fn of<'a>(state: &'a State, hosts: &'a BTreeSet<HostName>) -> Vec<Obligation<'a>> {
    let mut all = Vec::new();
    for host in hosts.iter().filter(|host| !state.is_declared_dead(host)) {
        all.extend(of_migrations(state, host));
        all.extend(of_copies(state, host));
    }
    for record in state.store.protections().values() {
        all.extend(of_protection(state, record));
    }
    for one in definitions::definition_moves(state).filter(|one| one.is_on_its_way()) {
        let why = "its definition and disks are being sent from here";
        all.push((&one.source, &one.vm, why.to_owned()));
    }
    for dead in state.store.hosts().values() {
        let restarts = dead.recovery.iter().flat_map(|recovery| &recovery.restarts);
        for (vm, restart) in restarts.filter(|(_, it)| it.state == RestartState::Starting) {
            let why = format!("it is being started here, because {} is dead", dead.name);
            all.extend(restart.host.as_ref().map(|host| (host, vm, why)));
        }
    }
    all.retain(|(host, ..)| hosts.contains(*host) && !state.is_declared_dead(host));
    all
}

/// Migrations that have begun to leave a host, and those that bring VMs to it. One that waits counts
/// too, unless the host takes none or it would end for an evacuation.
fn of_migrations<'a>(state: &'a State, host: &'a HostName) -> Vec<Obligation<'a>> {
    let (index, record) = (state.store.index(), |id| state.store.migration(id));
    let leaving = index.begun_from(host).filter_map(record).map(|one| {
        let MigrationRecord { id, vm, target, .. } = one;
        let why = if one.awaits_pages() {
            format!("it runs on {target}, and may still need its pages from here ({id})")
        } else {
            format!("{id} has not finished moving it to {target}")
        };
        (host, vm, why)
    });
    let is_open = !cordoned::is_cordoned(state, host);
    let comes =
        |one: &&MigrationRecord| one.stage != Stage::Queued || is_open && one.batch.is_none();
    let coming = index.reaching(host).filter_map(record).filter(comes);
    leaving.chain(coming.map(|one| (host, &one.vm, format!("{} brings it here", one.id)))).collect()
}

/// What a host's list shows or lacks, although no running migration explains it.
fn of_copies<'a>(state: &'a State, host: &'a HostName) -> Vec<Obligation<'a>> {
    let Some(agent) = state.reports.agents.get(host) else { return Vec::new() };
    let needed = |copy: &'a VmReport| Some((host, &copy.name, why_needed(state, copy)?.to_owned()));
    let owned = state.store.index().vms_of_host(host).filter_map(|vm| state.store.vm(vm));
    let unlisted = owned.filter(|vm| {
        vm.standing == OwnerState::Stable
            && !agent.vms.contains_key(&vm.name)
            && !state.store.is_managed(&vm.name)
            && !state.store.lost(host, vm.generation)
    });
    let why = "it belongs here, and its agent has not listed it yet";
    let unlisted = unlisted.map(|vm| (host, &vm.name, why.to_owned()));
    agent.vms.values().filter_map(needed).chain(unlisted).collect()
}

/// The target's word that it is complete may be newer than the list with this copy.
pub(super) fn lends(state: &State, copy: &VmReport) -> bool {
    let migration = copy.migration.and_then(|id| state.store.migration(id));
    copy.lends_pages() && migration.is_none_or(|it| it.result.pages != Some(Pages::Complete))
}

fn why_needed(state: &State, copy: &VmReport) -> Option<&'static str> {
    let migration = copy.migration.and_then(|id| state.store.migration(id));
    if lends(state, copy) {
        return Some("its target may still need its pages");
    }
    let is_loss = copy.migration.is_some_and(|id| leftovers::is_loss(state, id));
    if is_loss && copy.run_state == RunState::MovedOut {
        return Some("its target has died, and it may be the only copy: see rackferry doctor");
    }
    let is_stopped = matches!(copy.run_state, RunState::Loaded | RunState::MovedOut);
    (is_stopped && migration.is_none() && !adopt::runs_at_owner(state, &copy.name))
        .then_some("a migration that is not on record has stopped it, and it may be the only copy")
}

/// The backup of a pair is not among these, because an evacuation moves it.
fn of_protection<'a>(state: &'a State, record: &'a ProtectionRecord) -> Vec<Obligation<'a>> {
    let vm = &record.vm;
    let mut all = Vec::new();
    if let Some(pair) = record.pair.as_ref().filter(|pair| pair.is_failing_over()) {
        all.push((&pair.primary, vm, format!("its failover to {} is not complete", pair.backup)));
    }
    for host in record.fenced.keys() {
        all.push((host, vm, "it has failed over, and its old copy is not removed yet".to_owned()));
    }
    for host in record.open_orphans().flat_map(|it| [&it.primary, &it.backup]) {
        let why = "a copy from before the coordinators' restore is here: see rackferry doctor";
        all.push((host, vm, why.to_owned()));
    }
    if let Some(kept) = kept::usable(state, vm)
        && state.listed_vm(&kept.owner, vm).is_none()
        && (kept.is_last || !state.is_connected(&kept.owner))
    {
        let why = format!("a copy of its disks is here, and {} may not have them", kept.owner);
        all.push((&kept.host, vm, why));
    }
    all
}
