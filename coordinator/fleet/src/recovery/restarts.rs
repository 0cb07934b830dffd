//! New hosts for the VMs of a dead one, and the removal of their old copies when it returns.

use std::{cmp::Reverse, sync::Arc};

use rackferry_model::{
    Action, End, HostName, RunState, VmName,
    protection::RestartState::{Failed, Started, Starting, Waiting},
};

use super::{
    Recoverer, RecoveryAnswer, RecoveryStep, autostart, change,
    fencing::is_recent,
    of,
    round::{Round, rank},
    unwatched,
};
use crate::{
    hosts::{capacity, cordoned, places},
    ownership::{
        Ownership,
        astray::{alive_beside, renamed, stopped_copies},
        unmanaged::definitions_of,
    },
    protection::{Protector, can_protect, devices, kept, orphans, shared, verdict},
    records::{
        KeptCopy, MINUTE_NS, MigrationRecord, PairStage, Recovery, Restart, Stage, VmRecord,
        shorten,
    },
    state::State,
};

/// Before a removal that has failed is repeated, or a start that has found a lock.
pub(super) const REST_NS: u64 = 5_000_000_000;
/// A VM that so many hosts have refused is given up.
const ATTEMPTS: usize = 8;
/// A dead client keeps its locks for 90 s with NFS 4, and for 5 min with CephFS.
const LEASE_NS: u64 = 6 * MINUTE_NS;
/// So long after the start of a recovery, its VMs hold up those of later priorities.
const TURN_NS: u64 = 2 * MINUTE_NS;
/// A new leader waits so long for agents, which may be the only ones with room.
pub(super) const AGENTS_BACK_NS: u64 = 10_000_000_000;

impl Recoverer {
    pub(super) fn restart(
        &mut self,
        state: &mut State,
        ownership: &mut Ownership,
        protector: &mut Protector,
        fenced: &[(HostName, Arc<Recovery>)],
    ) {
        let mut open = Vec::new();
        let mut round = Round::default();
        for (dead, recovery) in fenced {
            for (name, restart) in recovery.restarts.iter().filter(|(_, it)| !it.is_over()) {
                open.push((name, restart, dead, recovery));
                if let (Some(vm), Some(host)) = (state.store.vm(name), &restart.host)
                    && state.listed_vm(host, name).is_none()
                {
                    round.keep(state, vm, host);
                }
            }
        }
        open.sort_by_cached_key(|(vm, ..)| rank(state, vm));
        self.locked.retain(|locked, _| open.iter().any(|(vm, ..)| *vm == locked));
        for (name, restart, dead, recovery) in open {
            if let Some(why) = lost_on_its_way(state, name, restart, dead, recovery) {
                end(state, dead, name, Err(why));
                continue;
            }
            let Some(vm) = state.store.vm(name).cloned() else {
                end(state, dead, name, Err("it was forgotten".into()));
                continue;
            };
            // A copy is forgotten once the VM has booted from it.
            let is_open = |host: &&HostName| {
                is_alive(state, host)
                    && (vm.owner == *dead || vm.owner == **host && restart.copy.is_none())
            };
            if let Some(host) = restart.host.as_ref().filter(is_open) {
                let is_elsewhere = alive_beside(state, name, &[host]).is_some();
                if is_gone(state, host) || is_elsewhere {
                    explain(
                        state,
                        dead,
                        name,
                        "that host is silent, or another copy runs: see rackferry doctor".into(),
                    );
                } else if state.move_of(name).is_none() {
                    self.take_turn(state, name, recovery, &mut round);
                    self.start(state, &vm, dead, host, true);
                }
            } else if super::fencing::leaving(state, dead).any(|it| it.name == *name) {
                explain(state, dead, name, format!("its migration to {} has not ended", vm.owner));
            } else if vm.owner != *dead {
                end(state, dead, name, Ok(vm.owner));
            } else if let Some(pair) =
                state.store.pair(name).filter(|it| devices::may_be_torn(state, name, it))
            {
                let why = devices::explain_torn(name, pair).join("; ");
                end(state, dead, name, Err(why));
            } else if let Some(backup) = state.store.pair(name).map(|pair| pair.backup.clone()) {
                // Such a pair ends with the next tick, and a kept copy may remain.
                let is_ending = state.is_declared_dead(&backup)
                    || state.store.pair(name).is_some_and(|it| it.stage == PairStage::Seeding);
                if is_gone(state, &backup) && !is_ending {
                    end(state, dead, name, Err(format!("its backup's host {backup} is silent")));
                } else if shared::is_ahead_of_backup(state, name) {
                    if let Err(why) = protector.prefer_disks(state, name) {
                        end(state, dead, name, Err(why));
                    }
                } else if recovery.is_automatic && is_unproven(state, name) {
                    let why = format!(
                        "its disks on {dead} may be much newer than its backup; bring {dead} back, \
                         or lose those writes: rackferry recover {dead}"
                    );
                    end(state, dead, name, Err(why));
                } else if let Err(why) = protector.fail_over(state, name, &backup, true) {
                    // A pair without a checkpoint ends by itself.
                    explain(state, dead, name, why.to_string());
                }
            } else if state.move_of(name).is_none()
                && let Err(why) = self.place(state, ownership, &vm, restart, recovery, &mut round)
            {
                end(state, dead, name, Err(why));
            }
        }
    }

    /// A locked VM only keeps its room: its lease may take minutes.
    fn take_turn(&self, state: &State, vm: &VmName, recovery: &Recovery, round: &mut Round) {
        if !self.locked.contains_key(vm) && state.now.since(recovery.since) < TURN_NS {
            round.take_turn(state, vm);
        }
    }

    fn is_idle(&self, state: &State, host: &HostName) -> bool {
        can_protect(state, host) && !self.open.contains_key(host)
    }

    fn place(
        &mut self,
        state: &mut State,
        ownership: &mut Ownership,
        vm: &VmRecord,
        restart: &Restart,
        recovery: &Recovery,
        round: &mut Round,
    ) -> Result<(), String> {
        if let Some(held) = orphans::refuse_start(state, &vm.name) {
            return Err(held.advice);
        }
        let host = match kept::usable(state, &vm.name) {
            Some(kept) => self.host_of_copy(state, vm, kept, restart, recovery)?,
            None => {
                let saved = vm.saved.as_ref().ok_or("its agent had not saved its definition")?;
                if !vm.is_restartable() {
                    return Err(format!("on {}: {}", vm.owner, saved.obstacle));
                }
                match shared::writer(state, &vm.name) {
                    None => self.choose(state, vm, restart, &recovery.places, round)?,
                    Some(host)
                        if is_gone(state, host) || state.now.since(recovery.since) > LEASE_NS =>
                    {
                        return Err(format!(
                            "{host} may still write its disks; recover {host} first"
                        ));
                    }
                    Some(_) => None,
                }
            }
        };
        if let Some(why) = autostart::hindrance(state, vm, restart) {
            // A restart that has failed would forget the host that has died in it.
            if restart.host.is_none() {
                return Err(why);
            }
            explain(state, &vm.owner, &vm.name, why);
            return Ok(());
        }
        let Some(host) = host else {
            // The hosts with room for it may not have found a new leader yet.
            let is_awaited = |host| !can_protect(state, host) && !is_gone(state, host);
            if state.store.hosts().keys().any(is_awaited) {
                self.take_turn(state, &vm.name, recovery, round);
            }
            return Ok(());
        };
        round.keep(state, vm, &host);
        self.take_turn(state, &vm.name, recovery, round);
        let rests = self.locked.get(&vm.name).is_some_and(|it| state.now.since(it.at) < REST_NS);
        let waits = rests || vm.is_domain() && self.roll_call.is_awaited(state);
        if waits || !self.is_idle(state, &host) || !round.is_turn_of(state, &vm.name) {
            return Ok(());
        }
        if let Some((there, name)) = renamed(state, vm) {
            return Err(format!("it runs on {there} under the name {name}"));
        }
        if let Some(lost) = &restart.host {
            ownership.give_up_start(state, &vm.name, lost);
        }
        if let Some(other) = ownership.begin_start(state, &vm.name, &host) {
            return Err(format!("on {}: {}", other.host, other.advice));
        }
        self.start(state, vm, &vm.owner, &host, false);
        let from = kept::usable(state, &vm.name).map(|it| kept::describe(state, &vm.name, it));
        update(state, &vm.owner, &vm.name, |it| {
            (it.state, it.host) = (Starting, Some(host));
            it.copy = from;
        });
        Ok(())
    }

    /// A protected VM has local disks, so only this host can boot it. None if it has to wait.
    fn host_of_copy(
        &self,
        state: &State,
        vm: &VmRecord,
        kept: &KeptCopy,
        restart: &Restart,
        recovery: &Recovery,
    ) -> Result<Option<HostName>, String> {
        let host = &kept.host;
        let copy = kept::describe(state, &vm.name, kept);
        if restart.refused_by.contains(host) {
            return Err(restart.reason.clone());
        } else if is_gone(state, host) {
            return Err(format!("it needs {copy}, but {host} is silent"));
        } else if recovery.is_automatic && !is_recent(state, kept) {
            let dead = &vm.owner;
            return Err(format!(
                "its data on {dead} are newer than {copy}; to boot from that: rackferry recover {dead}"
            ));
        }
        let is_fenced = state.store.is_fenced(host, &vm.name);
        // Its disk may have failed, and the dead host cannot return while this waits.
        if is_fenced && state.now.since(recovery.since) > LEASE_NS {
            return Err(format!("it needs {copy}, but {host} has not set that aside; see its log"));
        }
        Ok((!is_fenced).then(|| host.clone()))
    }

    /// Prefers an idle host, then the most free memory. None if a host may yet get room.
    fn choose(
        &self,
        state: &State,
        vm: &VmRecord,
        restart: &Restart,
        places: &[String],
        round: &Round,
    ) -> Result<Option<HostName>, String> {
        let mut hosts: Vec<_> = match places {
            [] => state.store.hosts().keys().cloned().collect(),
            places => places::resolve(state, places).map_err(|why| why.to_string())?,
        };
        hosts.retain(|host| {
            restart.refused_by.len() < ATTEMPTS
                && !restart.refused_by.contains(host)
                && !is_gone(state, host)
                && !cordoned::is_cordoned(state, host)
        });
        let demand = capacity::demand(state, &vm.name, vm.memory_bytes);
        let mut obstacles =
            Vec::from_iter(Some(restart.reason.clone()).filter(|it| !it.is_empty()));
        let rooms = hosts.iter().filter(|host| can_protect(state, host)).filter_map(|host| {
            let room = capacity::room_for(state, &demand, host, None, MigrationRecord::is_active);
            room.admit(&demand).map_err(|why| obstacles.push(why.explain(host))).ok().map(|()| room)
        });
        let rooms: Vec<_> = rooms.map(|room| round.rest_of(room)).collect();
        // Room that is kept for another VM is free again if that one fails.
        let is_hopeless = rooms.is_empty() && hosts.iter().all(|host| self.is_idle(state, host));
        // The host that a lock prefers may be stuck in another start.
        let lock = self.locked.get(&vm.name).filter(|it| state.now.since(it.at) < TURN_NS);
        let best =
            rooms.into_iter().filter(|room| room.admit(&demand).is_ok()).min_by_key(|room| {
                let is_busy = !self.is_idle(state, &room.host);
                (lock.map(|it| it.preference(&room.host)), is_busy, Reverse(room.free_bytes))
            });
        match best {
            None if is_hopeless => Err(match obstacles.is_empty() {
                true if places.is_empty() => "no other host is connected and takes VMs".into(),
                true => format!("no host of {} takes VMs; name others with --to", shorten(places)),
                false => shorten(&obstacles),
            }),
            best => Ok(best.map(|room| room.host)),
        }
    }

    fn start(
        &mut self,
        state: &State,
        vm: &VmRecord,
        dead: &HostName,
        host: &HostName,
        is_repeated: bool,
    ) {
        if can_protect(state, host) {
            let spec = vm.spec.clone().map(String::from).unwrap_or_default();
            let copy = kept::usable(state, &vm.name).map(|kept| kept.session);
            let packed = match vm.saved.as_deref() {
                Some(saved) if saved.packed.is_empty() && copy.is_some() => {
                    saved.network_disks.clone()
                }
                saved => saved.map(|it| it.packed.clone()).unwrap_or_default(),
            };
            let step = RecoveryStep::Start {
                vm: vm.name.clone(),
                uuid: vm.uuid.clone(),
                from: dead.clone(),
                spec,
                packed,
                copy,
                is_repeated,
                is_unwatched: unwatched::must_not_boot(state, vm, dead),
                unheard: self.roll_call.unheard(state, dead, host).filter(|_| vm.is_domain()),
                stopped_copies: stopped_copies(state, &vm.name),
            };
            self.order(state, host, step);
        }
    }

    pub(super) fn remove_old_copies(
        &mut self,
        state: &mut State,
        host: &HostName,
        recovery: &Recovery,
    ) {
        if !can_protect(state, host) || self.rests.contains_key(host) {
            return;
        }
        for (name, restart) in &recovery.restarts {
            // If it is shut off there, this host's autostart has made it the owner again.
            let is_off_there = || {
                definitions_of(state, name, restart.uuid.as_ref())
                    .any(|at| Some(at) == restart.host.as_ref())
            };
            let is_outdated = match state.store.vm(name) {
                Some(vm) => vm.uuid == restart.uuid && (vm.owner != *host || is_off_there()),
                // A domain that is shut off on its new host is on no record.
                None => restart.state == Started && restart.uuid.is_some(),
            };
            // An agent leaves the copy of a pair to its duty, which may remove only a part of it.
            let is_fenced = state.store.is_fenced(host, name)
                || kept::usable(state, name).is_some_and(|kept| kept.owner == *host);
            let lends = super::fencing::leaving(state, host).any(|vm| vm.name == *name);
            if is_outdated && (is_fenced || lends) {
                continue;
            } else if is_outdated {
                let is_owner_silent = state.store.vm(name).is_some_and(|vm| {
                    !can_protect(state, &vm.owner) && !state.is_declared_dead(&vm.owner)
                });
                let step = RecoveryStep::Remove {
                    vm: name.clone(),
                    uuid: restart.uuid.clone(),
                    runs_nowhere_else: !is_owner_silent
                        && state.move_of(name).is_none()
                        && alive_beside(state, name, &[host]).is_none(),
                    age_ms: state.now.since(recovery.since) / 1_000_000,
                };
                self.order(state, host, step);
            } else {
                change(state, host, |recovery| drop(recovery.restarts.remove(name)));
            }
        }
    }

    pub(super) fn removed(
        &mut self,
        state: &mut State,
        host: &HostName,
        vm: &VmName,
        answer: RecoveryAnswer,
    ) {
        if let RecoveryAnswer::Refused(why) | RecoveryAnswer::Unknown(why) = answer {
            state.note(true, format!("{host} keeps its old copy of VM {vm}: {why}"));
            self.rests.insert(host.clone(), state.now);
        } else {
            // An agent keeps a QEMU that somebody has started there since the restart.
            let listed = state.listed_vm(host, vm).map(|it| it.run_state);
            if !matches!(listed, Some(RunState::Running | RunState::Paused)) {
                state.happened(Action::OldCopyRemoved, format!("VM {vm}"), &format!("on {host}"));
            }
            change(state, host, |recovery| drop(recovery.restarts.remove(vm)));
        }
    }
}

/// A VM whose post-copy has failed with the dead host belongs to its target, which has its disks.
fn lost_on_its_way(
    state: &State,
    vm: &VmName,
    restart: &Restart,
    dead: &HostName,
    recovery: &Recovery,
) -> Option<String> {
    if restart.host.is_some() || state.store.vm(vm).is_some_and(|it| it.owner == *dead) {
        return None;
    }
    let MigrationRecord { id, target, stage, options, .. } =
        state.store.migrations().values().rfind(|it| it.vm == *vm && it.source == *dead)?;
    let is_lost = matches!(stage, Stage::Ended { end: End::Lost, at, .. } if *at >= recovery.since);
    (is_lost && options.post_copy)
        .then(|| format!("it was lost in the post-copy of {id}: start it on {target}"))
}

/// A seeding has no checkpoint, and ends by itself.
fn is_unproven(state: &State, vm: &VmName) -> bool {
    let pair = state.store.pair(vm).filter(|pair| pair.stage != PairStage::Seeding);
    pair.is_some_and(|pair| verdict::may_be_outdated(state, vm, pair))
}

fn is_alive(state: &State, host: &HostName) -> bool {
    state.store.host(host).is_some_and(|host| !host.declared_dead)
}

/// The host takes no orders, and is not worth waiting for.
fn is_gone(state: &State, host: &HostName) -> bool {
    let connected = state.reports.agents.get(host).map(|agent| state.now.since(agent.connected));
    let is_new = connected.or(state.silent_for(host)).is_some_and(|ns| ns < AGENTS_BACK_NS);
    !(can_protect(state, host) || is_new && is_alive(state, host))
}

pub(super) fn answered(
    state: &mut State,
    ownership: &mut Ownership,
    vm: &VmName,
    dead: &HostName,
    host: &HostName,
    answer: RecoveryAnswer,
) {
    let restart = of(state, dead).and_then(|recovery| recovery.restarts.get(vm));
    if restart.is_none_or(|it| it.is_over() || it.host.as_ref() != Some(host)) {
        return;
    }
    let is_owner = state.store.vm(vm).is_some_and(|vm| vm.owner == *host);
    let has_died = state.listed_vm(host, vm).is_some_and(|vm| vm.run_state == RunState::Dead);
    let is_leased = of(state, dead).is_some_and(|it| state.now.since(it.since) < LEASE_NS);
    match answer {
        RecoveryAnswer::Unknown(why) if planted!(state, SilenceIsRefusal) => {
            answered(state, ownership, vm, dead, host, RecoveryAnswer::Refused(why))
        }
        RecoveryAnswer::Unknown(why) => explain(state, dead, vm, why),
        RecoveryAnswer::Locked(why) | RecoveryAnswer::Hung(why) if is_leased => {
            ownership.give_up_start(state, vm, host);
            let why =
                format!("a disk is locked or may be in use, so this is retried; on {host}: {why}");
            update(state, dead, vm, |it| (it.state, it.host, it.reason) = (Waiting, None, why));
        }
        RecoveryAnswer::Locked(why) => {
            ownership.give_up_start(state, vm, host);
            let why = format!(
                "a disk is still locked or may be in use after {} min; locks of NFS 3 never expire: \
                 release those of {dead} on the storage server; then: rackferry recover {dead}; on {host}: {why}",
                LEASE_NS / MINUTE_NS
            );
            end(state, dead, vm, Err(why));
        }
        RecoveryAnswer::Refused(why) | RecoveryAnswer::Hung(why) => {
            ownership.give_up_start(state, vm, host);
            update(state, dead, vm, |it| {
                (it.state, it.reason) = (Waiting, format!("on {host}: {why}"));
                it.refused_by.extend(it.host.take());
            });
        }
        RecoveryAnswer::Warned(warning) if is_owner => {
            end(state, dead, vm, Ok(host.clone()));
            state.note(true, format!("restart of VM {vm} on {host}: {warning}"));
            update(state, dead, vm, |it| {
                it.reason = format!("{}; {warning}", it.reason).trim_start_matches("; ").to_owned();
            });
        }
        _ if is_owner => end(state, dead, vm, Ok(host.clone())),
        _ if has_died => {
            ownership.give_up_start(state, vm, host);
            end(state, dead, vm, Err(format!("on {host}: its QEMU has ended at once")));
        }
        // The order is repeated until the host lists it.
        _ => {}
    }
}

fn explain(state: &mut State, dead: &HostName, vm: &VmName, why: String) {
    if of(state, dead).and_then(|it| it.restarts.get(vm)).is_some_and(|it| it.reason != why) {
        update(state, dead, vm, |restart| restart.reason = why);
    }
}

fn end(state: &mut State, dead: &HostName, vm: &VmName, outcome: Result<HostName, String>) {
    let (detail, fields) = match outcome {
        Ok(host) => {
            shared::fence(state, vm, dead);
            let restart = of(state, dead).and_then(|it| it.restarts.get(vm));
            let reason = restart.filter(|it| it.host.as_ref() == Some(&host)).and_then(|it| {
                let copy = it.copy.as_ref().map(|copy| format!("booted from {copy}"));
                copy.or_else(|| unwatched::describe_boot(state, it, dead))
            });
            let reason =
                reason.or_else(|| kept::describe_loss(state, vm, dead)).unwrap_or_default();
            let detail = format!("from {dead} on {host} {reason}").trim_end().to_owned();
            (detail, (Started, Some(host), reason))
        }
        Err(why) => (format!("failed: {why}"), (Failed, None, why)),
    };
    state.note(fields.0 == Failed, format!("restart of VM {vm} {detail}"));
    state.happened(Action::Restarted, format!("VM {vm}"), &detail);
    update(state, dead, vm, |it| (it.state, it.host, it.reason) = fields);
}

fn update(state: &mut State, dead: &HostName, vm: &VmName, update: impl FnOnce(&mut Restart)) {
    change(state, dead, |recovery| _ = recovery.restarts.get_mut(vm).map(update));
}
