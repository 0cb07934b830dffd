//! Protected VMs: their backups, and which copy continues after a failure (decision 68).
//!
//! **Invariant:** a pair either ends before [`PairStage::TakenOver`], and its backup never runs, or
//! reaches that stage, and its primary is never released. Agents act only on their list of
//! duties, which is a function of the committed records.

pub(crate) mod check;
pub(crate) mod devices;
pub(crate) mod down;
mod duties;
pub(crate) mod kept;
pub(crate) mod moves;
pub(crate) mod orphans;
mod place;
pub(crate) mod policy;
mod requests;
mod seeding;
pub(crate) mod shared;
pub(crate) mod verdict;

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{
    Action, HostName, VmName,
    protection::{ReplicaReport, ReplicaState},
};

use self::verdict::Verdict;
use crate::{
    records::{MINUTE_NS, Moment, Pair, PairFailure, PairStage, ProtectionRecord, Record},
    state::{Signal, State},
};

pub(crate) use duties::can_protect;
pub(crate) use place::way_out;
pub use requests::ProtectRequest;

/// Each is checked every second, and one message lists all.
const PROTECTED_VMS: usize = 4096;
/// Failures in a row after which the pause before a new backup stops doubling.
const DOUBLINGS: usize = 9;
/// A backup that has lasted so long ends a row of failures.
const LASTED_NS: u64 = 10 * MINUTE_NS;

#[derive(Debug, Default)]
pub(crate) struct Protector {
    /// VMs whose reports or records have changed.
    due: BTreeSet<VmName>,
    /// Hosts that need their list of duties.
    outdated: BTreeSet<HostName>,
    /// VMs whose backups were told to wait for a silent host.
    held: BTreeSet<VmName>,
    claims_dropped: Moment,
    /// When a host was last looked for, for the VMs of policies.
    turns: BTreeMap<VmName, Moment>,
}

impl Protector {
    pub(crate) fn reported(&mut self, state: &mut State, host: &HostName, all: Vec<ReplicaReport>) {
        let orphan =
            |it: &ReplicaReport| Some((it.vm.clone(), orphans::of_report(state, host, it)?));
        let found: Vec<_> = all.iter().filter_map(orphan).collect();
        let Some(agent) = state.reports.agents.get_mut(host) else { return };
        let vms: Vec<_> = all.iter().map(|one| one.vm.clone()).collect();
        let all = all.into_iter().map(|one| (one.vm.clone(), one)).collect();
        down::note_ended_replicas(agent, &all, state.now);
        if agent.replicas.replace((all, state.now)).is_none() {
            self.outdated.insert(host.clone());
            let all = state.store.protections().values();
            self.due.extend(all.filter(|it| !it.orphans.is_empty()).map(|it| it.vm.clone()));
            vms.iter().for_each(|vm| shared::fence_returned(state, vm, host));
        }
        for (vm, orphan) in found {
            // The earlier cluster may have had as many as this one.
            let has_room = state.store.protections().len() < 2 * PROTECTED_VMS;
            let new = || has_room.then(|| ProtectionRecord::new(vm.clone()));
            if let Some(mut record) = policy::record(state, &vm).or_else(new) {
                orphans::learn(state, &mut record, orphan);
                orphans::settle(state, &mut record);
                self.save(state, record);
            }
        }
        self.due.extend(vms);
    }

    /// Has all VMs looked at that are protected, or should be.
    pub(crate) fn review(&mut self, state: &State) {
        self.due.extend(state.store.protections().keys().cloned());
        self.due.extend(state.topology().into_iter().flat_map(|it| it.protected.keys()).cloned());
    }

    pub(crate) fn hear(&mut self, state: &State, signal: &Signal) {
        if let Signal::VmChanged(vm) | Signal::VmReported(vm) = signal
            && policy::of(state, vm).is_some()
        {
            self.due.insert(vm.clone());
        }
    }

    pub(crate) fn tick(&mut self, state: &mut State) {
        let over = state.store.protections().values().filter(|it| policy::is_over(state, it));
        for vm in over.map(|it| it.vm.clone()).collect::<Vec<_>>() {
            let force = planted!(state, BackupGoesWithLabel);
            // After a refusal the VM stays protected, and is listed so.
            if self.unprotect(state, &vm, force).is_ok() {
                state.note(false, format!("no policy protects VM {vm} any more"));
            }
        }
        self.seed(state);
        self.review(state);
        if !self.due.is_empty() {
            state.raise(Signal::ActivityChanged);
        }
        // A new view drops the claims of pairs that are seeded: they would fill the index.
        if state.now.since(self.claims_dropped) > MINUTE_NS {
            self.claims_dropped = state.now;
            let hosts: Vec<_> = state.store.pairs().map(|(_, pair)| pair.primary.clone()).collect();
            hosts.into_iter().for_each(|host| state.raise(Signal::RackChanged(host)));
        }
    }

    pub(crate) fn advance(&mut self, state: &mut State) {
        for vm in std::mem::take(&mut self.due) {
            let Some(mut record) = policy::record(state, &vm) else { continue };
            let exists = state.store.vms().contains_key(&vm);
            record.ended_on.take_if(|_| exists);
            record.is_wanted &= exists || record.ended_on.is_some();
            kept::follow_owner(state, &mut record);
            record.fenced.retain(|host, session| {
                let replica = state.replica(host, &vm, *session);
                replica.is_none_or(|one| one.state != ReplicaState::Done)
            });
            orphans::settle(state, &mut record);
            down::watch(state, &mut record);
            devices::learn(state, &mut record);
            let was_held = self.held.remove(&vm);
            match record.pair.clone() {
                Some(pair) => {
                    let is_held = duties::awaits_host(state, &pair);
                    if is_held {
                        self.held.insert(vm.clone());
                    }
                    if is_held != was_held || duties::is_contested(state, &record, &pair) {
                        self.outdated.insert(pair.backup.clone());
                    }
                    let verdict = verdict::of(state, &record, &pair);
                    apply(state, &mut record, pair, verdict);
                }
                None if record.is_wanted => place::retry(state, &mut record),
                None => {}
            }
            moves::steer(state, &mut record);
            self.save(state, record);
        }
        duties::send(state, std::mem::take(&mut self.outdated));
    }

    /// Gives up the backup of a dead host's VM, if another host can boot that from its disks.
    pub(crate) fn prefer_disks(&mut self, state: &mut State, vm: &VmName) -> Result<(), String> {
        if !shared::boots_from_shared(state, vm) {
            return Err(format!("it {}", shared::explain_ahead(vm)));
        }
        if let Some(mut record) = policy::record(state, vm)
            && let Some(pair) = record.pair.clone()
        {
            let why = "its shared disks are newer than its last checkpoint".to_owned();
            apply(state, &mut record, pair, Verdict::Alone(why));
            self.save(state, record);
        }
        Ok(())
    }

    fn save(&mut self, state: &mut State, record: ProtectionRecord) {
        let old = state.store.protections().get(&record.vm);
        if old == Some(&record) {
            return;
        }
        let is_stored = old.is_some();
        let hosts = old.into_iter().chain([&record]).flat_map(ProtectionRecord::hosts);
        for host in hosts.cloned().collect::<BTreeSet<_>>() {
            state.raise(Signal::RackChanged(host.clone()));
            self.outdated.insert(host);
        }
        if record.is_wanted
            || record.policy.is_some()
            || record.kept.is_some()
            || !record.orphans.is_empty()
            || record.hosts().next().is_some()
        {
            state.store.put(Record::Protection(Box::new(record)));
        } else if is_stored {
            state.store.remove_protection(&record.vm);
        }
    }
}

fn apply(state: &mut State, record: &mut ProtectionRecord, pair: Pair, verdict: Verdict) {
    let subject = format!("VM {}", record.vm);
    match verdict {
        Verdict::Wait => moves::leave_cordon(state, record),
        Verdict::Enter(stage) => {
            match stage {
                PairStage::Protected => {
                    record.policy.iter_mut().for_each(|by| by.is_proven = true);
                    state.happened(Action::Protected, subject, &format!("by {}", pair.backup));
                }
                PairStage::TakenOver => take_over(state, record, &pair),
                _ => {}
            }
            let device_writer = devices::writer_at(state, &record.vm, &pair, stage);
            let [primary, _] = verdict::Side::both(state, &record.vm, &pair);
            let is_handed_over = pair.is_handed_over
                || stage == PairStage::Loading && primary.state == Some(ReplicaState::HandedOver);
            let since = state.now;
            record.pair = Some(Pair { stage, since, device_writer, is_handed_over, ..pair });
        }
        Verdict::Complete => {
            record.kept.iter_mut().for_each(|kept| kept.is_last = false);
            record.pair = None;
            place::retry(state, record);
        }
        Verdict::Alone(why) => {
            state.note(true, format!("{subject} has no backup: {why}"));
            if pair.stage != PairStage::Seeding {
                state.happened(Action::BackupLost, subject, &why);
            }
            let primary = state.replica(&pair.primary, &record.vm, pair.session);
            if primary.is_some_and(|it| it.state == ReplicaState::Died) {
                down::report(state, record, &pair.primary);
            }
            let has_lasted =
                pair.stage != PairStage::Seeding && state.now.since(pair.since) > LASTED_NS;
            let earlier = record.failure.take().filter(|_| !has_lasted);
            let mut hosts = earlier.map(|failure| failure.hosts).unwrap_or_default();
            hosts.insert(0, pair.backup.clone());
            hosts.truncate(DOUBLINGS);
            let is_refusal =
                pair.stage == PairStage::Seeding && verdict::is_refused(state, &record.vm, &pair);
            kept::give_up(state, record);
            let by_policy = record.policy.as_mut().filter(|_| pair.stage == PairStage::Seeding);
            // One refusal may be due to that host.
            by_policy.into_iter().for_each(|by| by.is_proven &= is_refusal && hosts.len() == 1);
            moves::fail(state, record, &why);
            record.failure = Some(PairFailure { why, hosts, at: state.now });
            if record.policy.is_some() && pair.stage == PairStage::Seeding {
                seeding::failed(state, record, &pair, is_refusal);
            } else if is_refusal {
                place::try_next(state, record);
            }
        }
    }
}

/// Passes ownership, and fences the primary in the same write.
fn take_over(state: &mut State, record: &mut ProtectionRecord, pair: &Pair) {
    let Pair { primary, backup, .. } = pair;
    let generation = state.store.next();
    state.store.change_vm(&record.vm, |vm| {
        (vm.owner, vm.generation, vm.starting_on) = (backup.clone(), generation, None);
    });
    if !planted!(state, PrimaryNotFenced) {
        record.fenced.insert(primary.clone(), pair.session);
    }
    // The two hosts may swap roles.
    if !record.places.is_empty() && !record.places.contains(&primary.to_string()) {
        record.places.push(primary.to_string());
    }
    record.failure = None;
    let age = state.replica(backup, &record.vm, pair.session).map_or(0, |report| report.age_ms);
    record.kept = Some(kept::of_primary(state, pair, age));
    let subject = format!("VM {}", record.vm);
    let detail = format!("from {primary} to {backup}, with a checkpoint {age} ms old");
    state.note(false, format!("{subject} failed over {detail}"));
    state.happened(Action::FailedOver, subject, &detail);
    state.unpublished.host(primary);
    state.raise(Signal::VmChanged(record.vm.clone()));
}
