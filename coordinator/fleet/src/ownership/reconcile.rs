//! Actions that follow from the ownership table.

use crate::{
    Action, End, Fleet, HostName, MigrationId, MigrationRecord, Moment, Order, RunState, Stage,
    Standing, VmName, VmRecord, VmReport,
    live::{Live, Session},
    ownership::{Passed, Source, Target, Verdict, decide},
};

/// An agent sends its last message about a migration when it has cleaned up.
const LAST_MESSAGE_WITHIN_NS: u64 = 10_000_000_000;
/// Agents find a new leader within this.
const RETURNS_WITHIN_NS: u64 = 10_000_000_000;

/// Why a migration ends whose VM has nothing left to move.
pub(crate) const POWERED_OFF: &str = "its guest powered itself off";
/// The same of a source that removes a domain: its agent gives libvirt 90 s for that.
const DOMAIN_REMOVED_WITHIN_NS: u64 = 100_000_000_000;

impl Fleet {
    /// Does what the table says about a migration, as often as one step opens the next.
    pub(crate) fn reconcile(&mut self, id: MigrationId) {
        if self.stage(id) == Some(&Stage::Settling) {
            return self.reconcile_settling(id);
        }
        while let Some(passed) = self.passed(id) {
            let Some(live) = self.live.get(&id) else { return };
            match decide(passed, live.source, live.target) {
                Verdict::Wait if passed == Passed::Preparing => return self.start_source(id),
                #[cfg(feature = "planted-bugs")]
                Verdict::Wait
                    if passed == Passed::Committed
                        && self.has(crate::PlantedBug::ResumesBeforeStopped) =>
                {
                    return self.resume_early(id);
                }
                Verdict::Wait => return self.go_on_cancelling(id, passed),
                Verdict::CallOff => {
                    return self.call_off(id, "the target's copy is gone");
                }
                Verdict::RollBack => return self.roll_back(id),
                // Nor is the source recorded as stopped: the next leader would resume the target.
                Verdict::MarkStopped | Verdict::Resume if live.restarted => {
                    return self.conflict(id);
                }
                Verdict::MarkStopped => self.stand_committed(id, true),
                Verdict::Resume => return self.resume_target(id),
                Verdict::Abort => return self.abort(id),
                Verdict::Settle => return self.settle(id),
                Verdict::Lost => return self.lose(id),
                Verdict::Conflict => return self.conflict(id),
            }
        }
    }

    pub(super) fn passed(&self, id: MigrationId) -> Option<Passed> {
        let migration = self.store.migrations().get(&id)?;
        let standing = self.store.vms().get(&migration.vm)?.standing;
        match (&migration.stage, standing) {
            (Stage::Preparing { .. }, _) => Some(Passed::Preparing),
            (Stage::Started { .. }, Standing::Committed { source_stopped, .. }) => {
                Some(if source_stopped { Passed::Stopped } else { Passed::Committed })
            }
            (Stage::Started { .. }, _) => Some(Passed::Copying),
            _ => None,
        }
    }

    pub(crate) fn stage(&self, id: MigrationId) -> Option<&Stage> {
        self.store.migrations().get(&id).map(|migration| &migration.stage)
    }

    /// A migration with what is known of it, if it is active.
    pub(crate) fn active(&mut self, id: MigrationId) -> Option<(MigrationRecord, &mut Live)> {
        let migration = self.store.migrations().get(&id)?.clone();
        Some((migration, self.live.get_mut(&id)?))
    }

    /// Writes down a commit, or that the source stopped after it.
    pub(crate) fn stand_committed(&mut self, id: MigrationId, source_stopped: bool) {
        let Some((migration, _)) = self.active(id) else { return };
        if !self.store.vms().contains_key(&migration.vm) {
            return;
        }
        self.store.change_vm(&migration.vm, |vm| {
            vm.owner = migration.target;
            vm.generation = migration.generation;
            vm.standing = Standing::Committed { migration: id, source_stopped };
        });
        self.free_room(&migration.source);
        self.scheduling.seize_slot(id);
    }

    fn resume_target(&mut self, id: MigrationId) {
        let Some((migration, _)) = self.active(id) else { return };
        let ends = [&migration.source, &migration.target];
        // Who claims a part in a migration of others lies, and must not keep its VM stopped.
        let counts = |copy: &VmReport| copy.migration != Some(id);
        let beside = self.copy_beside(&migration.vm, &ends, counts).is_some()
            || self.unmanaged_copies(&migration.vm).next().is_some();
        if !beside && !self.may_have_restarted(&migration) {
            self.tell(&migration.target, Order::ResumeTarget(id, migration.generation));
        }
    }

    /// The source of a domain has just connected, and its first report is yet to say whether
    /// libvirt has started the domain.
    fn may_have_restarted(&self, migration: &MigrationRecord) -> bool {
        let is_domain = self.store.vms().get(&migration.vm).is_some_and(VmRecord::is_domain);
        let source = self.ownership.agents.get(&migration.source);
        is_domain && source.is_some_and(|agent| agent.is_heard_in_part(self.now))
    }

    /// Tells the source to cancel; its answer ends the migration.
    pub(crate) fn call_off(&mut self, id: MigrationId, why: &str) {
        let Some((migration, live)) = self.active(id) else { return };
        if let Some(why) = live.call_off.tell(why) {
            self.tell(&migration.source, Order::Cancel(id, why));
            self.outbox.publish = true;
        }
    }

    /// A move that is being cancelled must not be forgotten, whichever process was restarted
    /// meanwhile. If the source stays silent it ends here: the source owns its VM, and a commit
    /// will be refused.
    fn go_on_cancelling(&mut self, id: MigrationId, passed: Passed) {
        let Some((migration, live)) = self.active(id) else { return };
        if passed != Passed::Copying || !(migration.cancelled || live.call_off.why().is_some()) {
            return;
        }
        if live.source != Source::Unknown {
            return self.call_off(id, "cancelled");
        }
        let timeout = self.limits.host_silence_timeout_ns;
        if migration.cancelled && self.silent_for(&migration.source).is_some_and(|ns| ns > timeout)
        {
            self.roll_back(id);
        }
    }

    /// The VM stays with its source, which owns it all the time.
    pub(crate) fn roll_back(&mut self, id: MigrationId) {
        let Some((migration, live)) = self.active(id) else { return };
        let reason = failure(&migration, live);
        let end = if migration.cancelled { End::Cancelled } else { End::RolledBack };
        self.stand_stable(&migration, &migration.source.clone());
        self.leave_source(&migration, reason, end);
    }

    /// The commit is undone.
    fn abort(&mut self, id: MigrationId) {
        let Some((migration, live)) = self.active(id) else { return };
        let reason = failure(&migration, live);
        self.stand_stable(&migration, &migration.source.clone());
        let generation = self.store.next();
        let kept = planted!(self, AbortKeepsGeneration);
        let generation = if kept { migration.generation } else { generation };
        self.store.change_vm(&migration.vm, |vm| vm.generation = generation);
        self.leave_source(&migration, reason, End::RolledBack);
    }

    /// Ends a migration whose VM is its source's: the target's copy goes, a stopped source goes on.
    fn leave_source(&mut self, migration: &MigrationRecord, reason: String, end: End) {
        let stopped = self.live.get(&migration.id).is_some_and(|l| l.source == Source::Stopped);
        self.tell(&migration.target, Order::DiscardTarget(migration.id, reason.clone()));
        if stopped {
            self.release(migration, &migration.source, true);
        }
        self.end(migration.id, end, reason);
    }

    /// The target owns the VM for good; its source is heard next.
    pub(crate) fn settle(&mut self, id: MigrationId) {
        let Some((migration, _)) = self.active(id) else { return };
        self.stand_stable(&migration, &migration.target.clone());
        self.store.change_vm(&migration.vm, |vm| vm.generation = migration.generation);
        self.store.change_migration(id, |record| record.stage = Stage::Settling);
        self.scheduling.free_slot(id);
        self.look_at_group_of(&migration.vm);
        self.free_ends(&migration.source, &migration.target);
        self.reconcile_settling(id);
    }

    /// The VM runs at the target. The migration ends when both agents have finished: only then can
    /// the VM migrate again.
    fn reconcile_settling(&mut self, id: MigrationId) {
        let Some((migration, live)) = self.active(id) else { return };
        let source = live.source;
        match source {
            Source::Moving => {}
            Source::Stopped => {
                if self.listed_vm(&migration.source, &migration.vm).is_some_and(is_moved_out) {
                    self.release(&migration, &migration.source, false);
                }
            }
            Source::Unknown if self.ownership.agents.contains_key(&migration.source) => {}
            Source::Runs => {
                let MigrationRecord { vm, source, target, .. } = &migration;
                self.note(
                    true,
                    format!("{id}: {source} reports that it runs VM {vm}, but {target} owns it"),
                );
                self.ownership.astray.insert(vm.clone(), source.clone());
                self.end(id, End::Moved, String::new());
            }
            Source::Unknown | Source::Gone | Source::Died => {
                if !self.awaits_source(&migration) && !self.awaits_target(&migration) {
                    self.end(id, End::Moved, String::new());
                } else if let Some(live) = self.live.get_mut(&id) {
                    live.awaits_last_message.get_or_insert(self.now);
                }
            }
        }
    }

    /// The source is connected, and has not yet sent the figures of its session, or reported that
    /// its copy is gone.
    fn awaits_source(&self, migration: &MigrationRecord) -> bool {
        let Some(live) = self.live.get(&migration.id) else { return false };
        let listed = self.listed_vm(&migration.source, &migration.vm);
        self.ownership.agents.contains_key(&migration.source)
            && (live.session != Session::Ended || listed.is_some_and(ends_by_report))
    }

    /// The target is connected, and has not yet reported that the VM is its own, or is gone.
    fn awaits_target(&self, migration: &MigrationRecord) -> bool {
        let Some(live) = self.live.get(&migration.id) else { return false };
        let is_own = |copy: &VmReport| copy.migration.is_none() && copy.run_state != RunState::Dead;
        let has_finished = live.arrived
            || matches!(live.target, Target::Gone | Target::Died)
            || self.listed_vm(&migration.target, &migration.vm).is_some_and(is_own);
        self.ownership.agents.contains_key(&migration.target) && !has_finished
    }

    fn lose(&mut self, id: MigrationId) {
        let Some((migration, live)) = self.active(id) else { return };
        let (died, source_gone) = (live.target == Target::Died, live.source == Source::Gone);
        let ran_on = live.source == Source::Died;
        let powered_off = live.powered_off;
        let reason = match (&live.reason, died) {
            _ if powered_off => POWERED_OFF.to_owned(),
            (Some(reason), _) => reason.clone(),
            (None, true) => {
                format!("its QEMU on {} died after the VM may have run there", migration.target)
            }
            (None, false) => "its QEMU died".to_owned(),
        };
        let owner = self.store.vms().get(&migration.vm).map(|vm| vm.owner.clone());
        let mut owner = owner.unwrap_or_else(|| migration.source.clone());
        if ran_on && !died && owner != migration.source {
            // What died last is what is left of it: the commit is undone.
            owner.clone_from(&migration.source);
            let generation = self.store.next();
            self.store.change_vm(&migration.vm, |vm| vm.generation = generation);
        }
        self.stand_stable(&migration, &owner);
        // What died where the VM belongs is its user's to start again, or to remove.
        if !died || owner != migration.target {
            self.tell(&migration.target, Order::DiscardTarget(id, reason.clone()));
        }
        if powered_off {
            self.note(false, format!("VM {} has ended: {reason}", migration.vm));
            return self.end(id, End::Ended, reason);
        }
        let is_destroyed = self.listed_vm(&owner, &migration.vm).is_some_and(|vm| vm.destroyed);
        let is_removed = is_destroyed || (source_gone && self.was_removed(&migration));
        if owner == migration.source && is_removed {
            let reason = format!("it was ended on {owner}");
            self.note(false, format!("VM {} has ended: {reason}", migration.vm));
            return self.end(id, End::Ended, reason);
        }
        self.note(true, format!("VM {} is lost: {reason}", migration.vm));
        self.end(id, End::Lost, reason);
    }

    /// The source's operator has removed the VM: a host lists what has died by itself.
    fn was_removed(&self, migration: &MigrationRecord) -> bool {
        let source = &migration.source;
        let generation = self.store.vms().get(&migration.vm).map(|vm| vm.generation);
        self.ownership.agents.contains_key(source)
            && self.listed_vm(source, &migration.vm).is_none()
            && generation.is_some_and(|generation| !self.store.lost(source, generation))
    }

    fn conflict(&mut self, id: MigrationId) {
        let Some((migration, live)) = self.active(id) else { return };
        if std::mem::replace(&mut live.conflict, true) {
            return;
        }
        let (source, target) = (live.source, live.target);
        let MigrationRecord { vm, source: from, target: to, .. } = &migration;
        self.note(
            true,
            format!("{id}: the owner of VM {vm} is uncertain: {from} says {source:?}, {to} says {target:?}"),
        );
        let detail = format!("{from} says {source:?}, {to} says {target:?}");
        self.happened(Action::OwnerUncertain, format!("VM {vm} in {id}"), &detail);
        self.outbox.publish = true;
    }

    fn stand_stable(&mut self, migration: &MigrationRecord, owner: &HostName) {
        self.store.change_vm(&migration.vm, |vm| {
            vm.owner = owner.clone();
            vm.standing = Standing::Stable;
        });
    }

    /// A host owns a VM, and no commit says that it leaves. It may be moving once more: a copy that
    /// an earlier move stopped goes on all the same.
    fn stays_with(&self, host: &HostName, vm: &VmName) -> bool {
        self.store.vms().get(vm).is_some_and(|vm| {
            vm.owner == *host && !matches!(vm.standing, Standing::Committed { .. })
        })
    }

    /// Whether the copy that a migration has stopped goes on. Once the VM may have run at the
    /// target that copy is old, whoever owns the VM by now.
    pub(super) fn source_goes_on(&self, migration: &MigrationRecord) -> bool {
        let is_old = migration.has_moved() || migration.is_lost() && !planted!(self, LostGoesOn);
        !is_old && self.stays_with(&migration.source, &migration.vm)
    }

    /// Tells a host what to do with a copy that moved out. It is not run beside another one: the
    /// next list asks again.
    pub(crate) fn release(&mut self, migration: &MigrationRecord, host: &HostName, resume: bool) {
        if resume && self.alive_beside(&migration.vm, &[host]).is_some() {
            return;
        }
        let vm = self.store.vms().get(&migration.vm);
        let generation = vm.map_or(migration.generation, |vm| vm.generation);
        let order = Order::ReleaseSource { migration: migration.id, generation, resume };
        self.tell(host, order);
    }

    /// Ends a migration; ownership is settled before.
    pub(crate) fn end(&mut self, id: MigrationId, end: End, reason: String) {
        let at = self.now;
        let live = self.live.remove(&id);
        self.scheduling.forget(id);
        let not_converged = live.as_ref().is_some_and(|live| live.not_converged);
        let was_uncertain = live.as_ref().is_some_and(|live| live.conflict);
        self.store.change_migration(id, |record| {
            if let Some(live) = live
                && record.result.counters == crate::Counters::default()
            {
                record.result.counters = live.progress.counters;
            }
            record.stage = Stage::Ended { end, reason, at };
        });
        self.count_end(end);
        let Some(record) = self.store.migrations().get(&id).cloned() else { return };
        if end == End::Lost || was_uncertain {
            self.tell_of_end(&record, was_uncertain);
        }
        self.free_ends(&record.source, &record.target);
        self.look_at_group_of(&record.vm);
        self.planning.may_close(record.evacuation);
        self.close_batches_of(&record);
        self.remember_move(&record, end);
        self.watch_outage(&record, not_converged);
        match (end, record.evacuation) {
            (_, Some(evacuation)) if record.batch.is_some() => {
                self.follow_adopted(&record, end, evacuation, not_converged);
            }
            (End::RolledBack, Some(evacuation)) => self.retry(&record, evacuation, not_converged),
            _ => {}
        }
        self.close_crossing(&record);
    }

    /// Operators ask what became of a VM that is lost, or was uncertain.
    fn tell_of_end(&mut self, record: &MigrationRecord, was_uncertain: bool) {
        let Stage::Ended { end, reason, .. } = &record.stage else { return };
        let action = if was_uncertain { Action::OwnerSettled } else { Action::VmLost };
        let dash = if reason.is_empty() { "" } else { ": " };
        let detail = format!("{end}{dash}{reason}");
        self.happened(action, format!("VM {} in {}", record.vm, record.id), &detail);
    }

    /// If a migration was the last of its crossing, its rack forgets what was claimed.
    fn close_crossing(&mut self, last: &MigrationRecord) {
        if !self.store.index().is_open(last.crossing) {
            let rack = self.store.hosts().get(&last.source).map(|host| host.rack.clone());
            self.ownership.racks_due.extend(rack);
        }
    }

    /// Gives up a move whose target is silent for too long and cannot have begun. The VM is not
    /// touched: its source was never told.
    pub(crate) fn give_up_silent(&mut self, id: MigrationId) {
        let now = self.now;
        let Some((migration, live)) = self.active(id) else { return };
        let (session, since) = (live.session, live.awaits_last_message);
        let removes_domain = session != Session::Ended
            && self.listed_vm(&migration.source, &migration.vm).is_some_and(VmReport::is_domain);
        let limit = if removes_domain { DOMAIN_REMOVED_WITHIN_NS } else { LAST_MESSAGE_WITHIN_NS };
        let overdue = since.is_some_and(|since| now.since(since) > limit);
        let timeout = self.limits.host_silence_timeout_ns;
        let target_silent = self.silent_for(&migration.target).is_some_and(|ns| ns > timeout);
        let source_silent = self.silent_for(&migration.source).is_some_and(|ns| ns > timeout);
        match migration.stage {
            Stage::Preparing { .. } if target_silent => {
                if let Some(live) = self.live.get_mut(&id) {
                    live.reason = Some(format!("the agent of {} disconnected", migration.target));
                }
                self.roll_back(id);
            }
            Stage::Started { .. }
                if source_silent
                    && self.passed(id) == Some(Passed::Committed)
                    && planted!(self, SilenceIsEvidence) =>
            {
                self.stand_committed(id, true);
                self.reconcile(id);
            }
            Stage::Preparing { .. } | Stage::Started { .. } if self.is_left(id) => {
                let why = format!("the agent of {} was disconnected for an hour", migration.source);
                if let Some(live) = self.live.get_mut(&id) {
                    live.reason = Some(why);
                }
                self.roll_back(id);
            }
            Stage::Started { .. } if source_silent => {
                if let Some(passed) = self.passed(id) {
                    self.go_on_cancelling(id, passed);
                }
            }
            // What is left of its source is removed whenever that answers.
            Stage::Settling
                if source_silent
                    || overdue
                    || self.is_unanswered(&migration.source, &migration.vm) =>
            {
                self.end(id, End::Moved, String::new());
            }
            _ => {}
        }
    }

    /// A move before its commit whose source has been silent for so long that it is given up: the
    /// source owns the VM, and its commit will be refused.
    fn is_left(&self, id: MigrationId) -> bool {
        let unheard = self.live.get(&id).is_some_and(|live| live.source == Source::Unknown);
        let source = self.store.migrations().get(&id).map(|one| &one.source);
        let before = matches!(self.passed(id), Some(Passed::Preparing | Passed::Copying));
        unheard && before && source.is_some_and(|source| self.is_given_up(source))
    }

    /// How long a host has had no agent.
    pub(crate) fn silent_for(&self, host: &HostName) -> Option<u64> {
        self.ownership.silent_since.get(host).map(|&since| self.now.since(since))
    }

    /// This leader has begun so lately that the host's agent may still be dialling it.
    pub(crate) fn may_return(&self, host: &HostName) -> bool {
        let began = self.ownership.began;
        self.now.since(began) < RETURNS_WITHIN_NS
            && self.ownership.silent_since.get(host) == Some(&began)
    }

    /// This leader began less than so many nanoseconds ago, and a host whose agent may be dialling
    /// it is not heard yet. An agent that goes later is not waited for: it would hold up requests
    /// that have nothing to do with it.
    pub fn awaits_agents(&self, now: Moment, within_ns: u64) -> bool {
        let began = self.ownership.began;
        now.since(began) < within_ns
            && self.ownership.silent_since.values().any(|&since| since == began)
    }
}

/// Only a report of its host says when such a copy has freed its devices, or whether libvirt has
/// removed its definition.
pub(super) fn ends_by_report(copy: &VmReport) -> bool {
    let holds_devices = !copy.devices.is_empty() && copy.run_state != RunState::Dead;
    holds_devices || copy.is_domain()
}

fn is_moved_out(vm: &crate::VmReport) -> bool {
    vm.run_state == RunState::MovedOut
}

/// Why a migration did not move its VM, for people.
fn failure(migration: &MigrationRecord, live: &Live) -> String {
    if migration.cancelled {
        return "cancelled".to_owned();
    }
    // What a session says is nearer to the cause: its other end may have told of the consequence
    // before.
    if let Some(reason) = live.reason.as_deref().or(live.call_off.why()) {
        return reason.to_owned();
    }
    match (live.source, live.target) {
        (_, Target::Gone | Target::Died) => format!("the copy at {} is gone", migration.target),
        (_, Target::Orphaned) => format!("the agent of {} was restarted", migration.target),
        _ => format!("the session at {} is gone", migration.source),
    }
}
