//! The choice of a backup's host.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use rackferry_model::{HostName, RunState, VmName};

use super::{DOUBLINGS, duties::can_protect, orphans};
use crate::{
    hosts::{anti_affinity, capacity, cordoned, places, reserve::Reserve},
    ownership::spec,
    records::{MigrationRecord, Pair, PairFailure, PairStage, ProtectionRecord, VmRecord, shorten},
    state::State,
};

/// Their specs must fit into one message.
const BACKUPS_PER_HOST: usize = 32;
const SECOND_NS: u64 = 1_000_000_000;

/// Why a VM cannot get a backup now.
#[derive(Clone, Debug)]
pub struct Hindrance {
    pub cause: String,
    /// None if the cause says it all.
    pub fix: Option<String>,
}

impl Hindrance {
    pub(super) fn new(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), fix: None }
    }

    fn with_fix(cause: &str, fix: &str) -> Self {
        Self { fix: Some(fix.to_owned()), ..Self::new(cause) }
    }
}

/// Does what [`unhindered`] does, and gives cause and fix as one text.
pub(super) fn protectable<'a>(state: &'a State, name: &VmName) -> Result<&'a VmRecord, String> {
    unhindered(state, name).map_err(|Hindrance { cause, fix }| match fix {
        Some(fix) => format!("{cause}; {fix}"),
        None => cause,
    })
}

/// The record of a VM that can get a backup now.
pub(super) fn unhindered<'a>(state: &'a State, name: &VmName) -> Result<&'a VmRecord, Hindrance> {
    let vm = state.store.vm(name).ok_or_else(|| Hindrance::new("it is not known"))?;
    if state.store.is_managed(name) {
        return Err(Hindrance::new("it belongs to a manager, which would not follow a failover"));
    }
    if !can_protect(state, &vm.owner) || state.mixes_dedup_domains(&vm.owner) {
        return Err(Hindrance::new(away(&vm.owner)));
    }
    if let Some(orphan) = orphans::open(state, name) {
        let [cause, fix] = orphans::explain(state, name, orphan);
        return Err(Hindrance::with_fix(&cause, &fix));
    }
    if let Some(migration) = state.begun_move_of(name) {
        return Err(Hindrance::new(format!("it takes part in {migration}")));
    }
    let listed = state.listed_vm(&vm.owner, name).filter(|it| it.run_state == RunState::Running);
    let listed =
        listed.ok_or_else(|| Hindrance::with_fix("it is not running", "start or resume it"))?;
    if listed.lacks_pages() {
        return Err(Hindrance::new("its post-copy is not complete"));
    }
    if !listed.devices.is_empty() {
        return Err(Hindrance::new("checkpoints do not cover the devices of its host"));
    }
    if spec::spec_differs(state, &vm.owner, listed) || state.reports.astray.contains(name) {
        return Err(Hindrance::with_fix(
            "its spec has changed, or it runs twice",
            "see rackferry doctor",
        ));
    }
    Ok(vm)
}

fn away(host: &HostName) -> String {
    format!("the agent of {host} is not connected, or too old")
}

/// The hosts that a record allows. A place may have been forgotten since.
pub(super) fn allowed(state: &State, record: &ProtectionRecord) -> Vec<HostName> {
    if record.places.is_empty() {
        return state.store.hosts().keys().cloned().collect();
    }
    record.places.chunks(1).flat_map(|place| places::resolve(state, place)).flatten().collect()
}

/// A host for the backup, if no retry can find one: the VM has been moved to the only host that
/// `--to` allows, or those hosts have been forgotten.
pub(crate) fn way_out(state: &State, record: &ProtectionRecord) -> Option<HostName> {
    let owner = &state.store.vm(&record.vm)?.owner;
    if allowed(state, record).iter().any(|host| host != owner) {
        return None;
    }
    choose(state, record, &Vec::from_iter(state.store.hosts().keys().cloned())).ok()
}

/// Prefers a host that has not failed, then another rack, then free memory.
pub(super) fn choose(
    state: &State,
    record: &ProtectionRecord,
    hosts: &[HostName],
) -> Result<HostName, String> {
    let vm = protectable(state, &record.vm)?;
    let demand = capacity::demand(state, &vm.name, vm.memory_bytes);
    let mut backups: BTreeMap<&HostName, Vec<(&VmName, &Pair)>> = BTreeMap::new();
    for other in state.store.pairs().filter(|(other, _)| **other != vm.name) {
        backups.entry(&other.1.backup).or_default().push(other);
    }
    // A backup that only moves, as in an evacuation, may use the reserve.
    let moves = record.pair.is_some() || state.move_of(&vm.name).is_some();
    let reserve = if moves { Reserve::default() } else { Reserve::of(state) };
    let room = |host: &HostName| {
        let backups = backups.get(host).map_or(&[][..], Vec::as_slice);
        if !can_protect(state, host) || state.mixes_dedup_domains(host) {
            return Err(away(host));
        } else if cordoned::is_cordoned(state, host) {
            return Err(format!("{host} is cordoned"));
        } else if record.fenced.contains_key(host) || state.listed_vm(host, &vm.name).is_some() {
            return Err(format!("{host} still has a copy of it"));
        } else if backups.len() >= BACKUPS_PER_HOST {
            return Err(format!("{host} has {BACKUPS_PER_HOST} backups, which is the limit"));
        }
        let mut room = capacity::room_for(
            state,
            &demand,
            host,
            state.move_of(&vm.name),
            MigrationRecord::is_active,
        );
        for &(other, pair) in backups {
            let group = anti_affinity::group_of(state, other);
            room.groups.extend(group.map(|group| (group.clone(), other.clone())));
            // Its agent may not have deducted it yet.
            if let (PairStage::Seeding, Some(other)) = (pair.stage, state.store.vm(other)) {
                room.free_bytes = room.free_bytes.saturating_sub(other.memory_bytes);
            }
        }
        room.free_bytes = room.free_bytes.saturating_sub(reserve.share_bytes(state, host));
        room.admit(&demand).map(|()| room).map_err(|why| reserve.explain(state, &why, host))
    };
    let hosts = hosts.iter().filter(|host| **host != vm.owner);
    let mut obstacles = Vec::new();
    let rooms = hosts.filter_map(|host| room(host).map_err(|why| obstacles.push(why)).ok());
    let best = rooms.min_by_key(|room| {
        let failures = record.failure.iter().flat_map(|failure| &failure.hosts);
        let is_near = state.rack_of(&room.host) == state.rack_of(&vm.owner);
        (failures.filter(|host| **host == room.host).count(), is_near, Reverse(room.free_bytes))
    });
    best.map(|room| room.host).ok_or_else(|| match obstacles.is_empty() {
        true => format!("its backup needs another host than {}", vm.owner),
        false => format!("no host takes its backup: {}", shorten(&obstacles)),
    })
}

pub(super) fn new_pair(state: &mut State, record: &ProtectionRecord) -> Result<Pair, String> {
    protectable(state, &record.vm)?;
    let limited = |why| match &record.places[..] {
        [] => why,
        places => format!("{why} (--to allows {})", places.join(", ")),
    };
    let backup = choose(state, record, &allowed(state, record)).map_err(limited)?;
    Ok(pair_with(state, &record.vm, backup))
}

/// For a host that [`choose`] has returned.
pub(super) fn pair_with(state: &mut State, vm: &VmName, backup: HostName) -> Pair {
    let primary = state.store.vms()[vm].owner.clone();
    // Pairs between the same racks share their claims.
    let racks = |hosts: [&HostName; 2]| hosts.map(|host| state.rack_of(host));
    let is_beside =
        |pair: &&Pair| racks([&pair.primary, &pair.backup]) == racks([&primary, &backup]);
    let shared =
        state.store.pairs().map(|(_, pair)| pair).find(is_beside).map(|pair| pair.crossing);
    let crossing = shared.unwrap_or_else(|| state.store.next());
    let session = state.store.next();
    let stage = PairStage::Seeding;
    let installation = state.store.host(&primary).and_then(|it| it.installation.clone());
    Pair {
        session,
        primary,
        installation,
        backup,
        crossing,
        stage,
        since: state.now,
        device_writer: None,
        is_handed_over: false,
    }
}

/// The pause before a new backup doubles with each failure.
pub(super) fn pauses(state: &State, record: &ProtectionRecord) -> bool {
    record.failure.as_ref().is_some_and(|it| state.now.since(it.at) < SECOND_NS << it.hosts.len())
}

/// Finds a new backup. The VMs of policies wait for their [turn](super::seeding) instead.
pub(super) fn retry(state: &mut State, record: &mut ProtectionRecord) {
    let waits = record.policy.is_some() || record.ended_on.is_some() || pauses(state, record);
    if !record.is_wanted || waits {
        return;
    }
    match new_pair(state, record) {
        Ok(pair) => record.pair = Some(pair),
        Err(why) => explain(state, record, why),
    }
}

/// Records why no host was found.
pub(super) fn explain(state: &State, record: &mut ProtectionRecord, why: String) {
    let first = || PairFailure { why: String::new(), hosts: Vec::new(), at: state.now };
    record.failure.get_or_insert_with(first).why = why;
}

/// After a refusal, tries a host that has not refused yet. Only an agent knows its free space.
pub(super) fn try_next(state: &mut State, record: &mut ProtectionRecord) {
    let failure = record.failure.as_ref().filter(|it| it.hosts.len() < DOUBLINGS);
    let Some(failure) = failure.filter(|_| record.is_wanted) else { return };
    let mut hosts = allowed(state, record);
    hosts.retain(|host| !failure.hosts.contains(host));
    if let Ok(backup) = choose(state, record, &hosts) {
        record.pair = Some(pair_with(state, &record.vm, backup));
        record.failure.iter_mut().for_each(|failure| failure.why.clear());
    }
}
