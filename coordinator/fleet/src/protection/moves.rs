//! The migration of a protected VM is a planned failover to its target. It stays queued meanwhile,
//! so only the pair passes ownership.

use rackferry_model::{Action, End, HostName, VmName, protection::ReplicaState};

use super::{kept, orphans, place, verdict::Side};
use crate::{
    hosts::cordoned,
    ownership::reconcile::end_migration,
    records::{MINUTE_NS, MigrationRecord, Pair, PairStage, ProtectionRecord, Stage},
    state::State,
};

/// An agent ends a pair within this, unless its QEMU or its storage hangs.
const CLEANUP_NS: u64 = 5 * MINUTE_NS;

fn queued<'a>(state: &'a State, vm: &VmName) -> Option<&'a MigrationRecord> {
    state.store.migration(state.move_of(vm)?).filter(|it| it.stage == Stage::Queued)
}

fn has_turn(state: &State, migration: &MigrationRecord) -> bool {
    state.live.get(&migration.id).is_some_and(|live| live.may_fail_over)
}

/// Its failover has begun, and will end it.
pub(crate) fn is_under_way(state: &State, migration: &MigrationRecord) -> bool {
    let Some(record) = state.store.protections().get(&migration.vm) else { return false };
    record.pair.as_ref().is_some_and(Pair::is_failing_over)
        || state.store.vm(&migration.vm).is_some_and(|vm| vm.owner != migration.source)
}

/// The ordinary migration of a policy's VM waits until its hosts have ended its last pair. So
/// does that of any VM whose pair is older than the cluster.
pub(crate) fn awaits_cleanup(state: &State, migration: &MigrationRecord) -> bool {
    let has_replica = |host| state.has_replica(host, &migration.vm);
    state.store.protections().get(&migration.vm).is_some_and(|it| it.policy.is_some())
        && (has_replica(&migration.source) || has_replica(&migration.target))
        || orphans::open(state, &migration.vm).is_some()
}

/// The planned one first.
fn targets(state: &State, migration: &MigrationRecord) -> Vec<HostName> {
    let evacuation = migration.placed_by().and_then(|id| state.store.evacuation(id));
    let others = evacuation.into_iter().flat_map(|it| &it.target_hosts);
    let others = others.filter(|host| **host != migration.target);
    [&migration.target].into_iter().chain(others).cloned().collect()
}

/// Takes the next step of a VM's migration, if it has one.
pub(super) fn steer(state: &mut State, record: &mut ProtectionRecord) {
    let Some(migration) = queued(state, &record.vm).cloned() else { return };
    let Some(owner) = state.store.vm(&record.vm).map(|vm| vm.owner.clone()) else { return };
    if record.pair.as_ref().is_some_and(Pair::is_failing_over) {
        return;
    }
    let MigrationRecord { id, source, .. } = &migration;
    let now = state.now;
    if owner != *source {
        // Its source is empty only when the old copy is gone.
        if record.fenced.contains_key(source) && state.is_connected(source) {
            return;
        }
        if !targets(state, &migration).contains(&owner) {
            return end_migration(state, *id, End::Ended, format!("it failed over to {owner}"));
        }
        state.store.change_migration(*id, |migration| migration.target = owner);
        end_migration(state, *id, End::Moved, String::new());
    } else if record.is_wanted && record.moves_by_failover() && has_turn(state, &migration) {
        if migration.started.is_none() {
            state.store.change_migration(*id, |migration| migration.started = Some(now));
        }
        if let Err(why) = approach(state, record, &targets(state, &migration)) {
            let has_backup = record.pair.as_ref().is_some_and(|it| it.stage != PairStage::Seeding);
            if let Some(by) = record.policy.as_mut().filter(|_| !has_backup) {
                by.is_proven = false;
                kept::give_up(state, record);
            }
            fail(state, record, &why);
        }
    } else if has_turn(state, &migration) && awaits_cleanup(state, &migration) {
        let started = migration.started.unwrap_or(now);
        let since = record.failure.as_ref().map_or(started, |it| it.at.max(started));
        if migration.started.is_none() {
            state.store.change_migration(*id, |migration| migration.started = Some(now));
        } else if now.since(since) > CLEANUP_NS {
            let why = format!(
                "its last protection has not ended on {source} or {}; see rackferry doctor, and the \
                 logs of their agents",
                migration.target
            );
            end_migration(state, *id, End::RolledBack, why);
        }
    }
}

fn approach(
    state: &mut State,
    record: &mut ProtectionRecord,
    targets: &[HostName],
) -> Result<(), String> {
    place::protectable(state, &record.vm)?;
    let is_there = |it: &&mut Pair| {
        targets.contains(&it.backup)
            && state.silent_for(&it.backup) < Some(MINUTE_NS / 2)
            && !cordoned::is_cordoned(state, &it.backup)
    };
    if let Some(pair) = record.pair.as_mut().filter(is_there) {
        let sides = Side::both(state, &record.vm, pair).map(|side| side.state);
        if pair.stage == PairStage::Protected && sides == [Some(ReplicaState::Ready); 2] {
            (pair.stage, pair.since) = (PairStage::HandingOver, state.now);
        }
    } else if may_replace(state, record) {
        let among = |hosts| place::choose(state, record, hosts);
        let backup = among(&targets[..1]).or_else(|_| among(targets))?;
        replace(state, record, backup, "the VM moves elsewhere");
    }
    Ok(())
}

/// The backup that a migration has waited for is given up. If a policy's VM is not expected to get
/// another, the migration continues as an ordinary one.
pub(super) fn fail(state: &mut State, record: &ProtectionRecord, why: &str) {
    if record.policy.is_some() && !record.moves_by_failover() {
        return;
    }
    if let Some(id) = queued(state, &record.vm).filter(|it| has_turn(state, it)).map(|it| it.id) {
        end_migration(
            state,
            id,
            End::RolledBack,
            format!("it is protected, and cannot fail over: {why}"),
        );
    }
}

/// Its backup cannot be the only copy.
pub(super) fn may_replace(state: &State, record: &ProtectionRecord) -> bool {
    record.pair.as_ref().is_none_or(|pair| match pair.stage {
        PairStage::Seeding => true,
        PairStage::Protected => {
            Side::both(state, &record.vm, pair)[0].state == Some(ReplicaState::Ready)
        }
        _ => false,
    })
}

pub(super) fn replace(
    state: &mut State,
    record: &mut ProtectionRecord,
    backup: HostName,
    why: &str,
) {
    let old = kept::give_up(state, record);
    record.pair = Some(place::pair_with(state, &record.vm, backup));
    if old.is_some_and(|old| old.stage == PairStage::Protected) {
        state.happened(Action::BackupLost, format!("VM {}", record.vm), why);
    }
}

/// Where a backup on a cordoned host can go: a host that its record allows, or else a target of
/// the evacuation.
fn refuge(state: &State, record: &ProtectionRecord) -> Option<HostName> {
    let host = &record.pair.as_ref()?.backup;
    if !cordoned::is_cordoned(state, host) || !may_replace(state, record) {
        return None;
    }
    place::choose(state, record, &place::allowed(state, record)).ok().or_else(|| {
        let evacuation = state.store.evacuation(cordoned::cordoned_by(state, host)?)?;
        place::choose(state, record, &evacuation.target_hosts).ok()
    })
}

pub(super) fn leave_cordon(state: &mut State, record: &mut ProtectionRecord) {
    if let Some(backup) = refuge(state, record) {
        replace(state, record, backup, "its host is cordoned");
    }
}

/// A backup is about to leave this host, or its agent is removing one.
pub(crate) fn is_backup_leaving(state: &State, host: &HostName) -> bool {
    let Some(agent) = state.reports.agents.get(host) else { return false };
    let replicas = agent.replicas.iter().flat_map(|(all, _)| all.keys().cloned());
    // The list of domains comes apart from that of replicas, and may have the backup for longer.
    let domains = agent.strangers.iter().flat_map(|all| all.off.iter().chain(&all.names));
    let vms = replicas.chain(domains.map(|name| VmName::from(name.as_str())));
    let is_recent = |at| state.now.since(at) < MINUTE_NS;
    vms.filter_map(|vm| state.store.protections().get(&vm)).any(|record| match &record.pair {
        Some(pair) if pair.backup == *host => refuge(state, record).is_some(),
        Some(pair) => pair.primary != *host && is_recent(pair.since),
        // The backup that was to replace it has failed already.
        None => record.kept.as_ref().is_some_and(|kept| kept.host == *host && is_recent(kept.at)),
    })
}
