//! End of evacuations: after the last migration and the final reports of the sources.

use rackferry_model::{Action, End, EvacuationId, EvacuationState, HostName, VmName, counted};

use super::{Planning, definitions, policy, remains, yielding};
use crate::{
    ownership::{leftovers, reconcile},
    protection::moves::{is_backup_leaving, is_under_way},
    records::{DefinitionStage, EvacuationRecord, Stage},
    scheduling::Scheduling,
    state::{Setback, Signal, State},
    view::views,
};

impl Planning {
    /// A migration of an evacuation has ended: another attempt may follow, or the evacuation's end.
    pub(crate) fn hear(&mut self, state: &mut State, scheduling: &mut Scheduling, signal: &Signal) {
        let Signal::Ended { migration, end, not_converged, setback } = signal else { return };
        let Some(evacuation) = migration.evacuation else { return };
        self.closing.insert(evacuation);
        let is_left = *end == End::RolledBack && *setback == Setback::Lasting;
        if migration.batch.is_some() {
            yielding::follow_adopted(
                state,
                scheduling,
                migration,
                // Neither gets another attempt.
                if is_left { End::Cancelled } else { *end },
                evacuation,
                *not_converged,
            );
        } else if *end == End::RolledBack && !is_left {
            let mut failed = migration.clone();
            // A client's options were for the one attempt that it asked for.
            if failed.request.is_some()
                && let Some(record) = state.store.evacuation(evacuation)
            {
                failed.options = policy::manner(state, &failed.vm, record.options).options;
            }
            if !has_failed_enough(state, evacuation) {
                scheduling.retry(state, &failed, evacuation, *not_converged);
            }
        }
        if matches!(end, End::RolledBack | End::Lost) && has_failed_enough(state, evacuation) {
            give_up_queued(state, evacuation);
        }
    }

    /// Ends evacuations whose last migration has ended, with what is on their sources then. True if
    /// moves must be looked at again: a cordon was lifted, or is there to stay.
    pub(crate) fn close_evacuations(
        &mut self,
        state: &mut State,
        scheduling: &mut Scheduling,
    ) -> bool {
        let mut more = false;
        for id in std::mem::take(&mut self.closing) {
            more |= self.close_evacuation(state, scheduling, id);
        }
        more
    }

    fn close_evacuation(
        &mut self,
        state: &mut State,
        scheduling: &mut Scheduling,
        id: EvacuationId,
    ) -> bool {
        let goes_on = state.store.index().moves_of_evacuation(id).next().is_some();
        let Some(record) = state.store.evacuation(id) else { return false };
        if goes_on || record.ended.is_some() {
            return false;
        }
        if awaits_lists(state, record) || definitions::awaits_definitions(state, record) {
            self.closing.insert(id);
            return false;
        }
        let late = definitions::definitions_since(state, record);
        if !late.is_empty() && !has_failed_enough(state, id) {
            state.store.change_evacuation(id, |record| record.definitions.extend(late));
            self.closing.insert(id);
            return false;
        }
        let mut remains = remains::remains_of(state, record);
        let cancelled = record.cancelled;
        let now = state.now;
        let sources = record.source_hosts.clone();
        state.store.change_evacuation(id, |record| {
            record.ended = Some(now);
            record.end_definitions(&mut remains);
            record.remains = remains;
        });
        scheduling.forget_evacuation(id);
        tell_of_evacuation(state, id);
        if cancelled {
            return scheduling.lift_cordons_of(state, id);
        }
        sources.iter().for_each(|host| scheduling.look_at_bound_for(state, host));
        sources.iter().any(|host| state.store.index().reaching(host).next().is_some())
    }
}

/// `max_failures` attempts have failed. They are counted in the log, so a new leader agrees.
fn has_failed_enough(state: &State, id: EvacuationId) -> bool {
    let Some(record) = state.store.evacuation(id) else { return false };
    let attempts = record.vms.values().flatten().filter_map(|id| state.store.migrations().get(id));
    let failed = attempts
        .filter(|one| matches!(one.stage, Stage::Ended { end: End::RolledBack | End::Lost, .. }));
    let limit = record.evacuation_options.max_failures as usize;
    limit > 0 && failed.count() >= limit
}

/// Running migrations finish, and the sources stay cordoned.
fn give_up_queued(state: &mut State, id: EvacuationId) {
    let why = format!("{id} has reached its limit of failures (--max-failures)");
    for one in state.store.index().moves_of_evacuation(id).collect::<Vec<_>>() {
        let record = state.store.migration(one);
        if let Some(record) =
            record.filter(|it| it.stage == Stage::Queued && !is_under_way(state, it))
        {
            let why = why.clone() + &last_failure(state, id, &record.vm).unwrap_or_default();
            reconcile::end_migration(state, one, End::Cancelled, why);
        }
    }
    state.store.change_evacuation(id, |record| {
        for one in record.definitions.iter_mut().filter(|it| it.stage == DefinitionStage::Waiting) {
            one.stage = DefinitionStage::Stays { why: why.clone() };
        }
    });
}

/// Results show only a VM's latest attempt, which would hide the failure before it.
fn last_failure(state: &State, id: EvacuationId, vm: &VmName) -> Option<String> {
    let before = state.store.evacuation(id)?.vms.get(vm)?.iter().nth_back(1)?;
    let failed = state.store.migrations().get(before)?;
    let Stage::Ended { reason, .. } = &failed.stage else { return None };
    Some(format!("; {before} to {} failed: {reason}", failed.target))
}

/// An agent of a source is away, and not for so long that it is given up, has not said
/// everything, or is removing a definition, a backup or a copy that has moved: its list may come.
fn awaits_lists(state: &State, evacuation: &EvacuationRecord) -> bool {
    let timeout = state.limits.host_silence_timeout_ns;
    let away = |host: &HostName| match state.reports.agents.get(host) {
        Some(agent) => {
            agent.is_heard_in_part(state.now)
                || agent.awaits_libvirt(state.now, timeout)
                || leftovers::removes_domains(state, host, agent)
                || is_backup_leaving(state, host)
                || is_settling(state, host)
                || state.not_yet_disabled(host).is_some_and(|it| it.failure.is_none())
        }
        None => {
            !state.is_declared_dead(host)
                && state.silent_for(host).is_some_and(|silent| silent <= timeout)
        }
    };
    let is_new = state.now.since(state.reports.began) <= timeout;
    !evacuation.cancelled
        && (evacuation.source_hosts.iter().any(away)
            || state.needs_newer_list(evacuation)
            || is_new && state.manager_silence().is_some())
}

/// A VM has left a host by another command's migration, which ends in a moment.
fn is_settling(state: &State, host: &HostName) -> bool {
    let mut begun = state.store.index().begun_from(host).filter_map(|id| state.store.migration(id));
    begun.any(|one| one.stage == Stage::Settling && !one.awaits_pages())
}

/// Operators ask what became of an evacuation.
fn tell_of_evacuation(state: &mut State, id: EvacuationId) {
    let Some(view) = views::evacuation(state, id) else { return };
    let done = view.totals.done;
    let vms = view.totals.vms;
    let mut detail = format!("{}: {done} of {} moved", view.state, counted(vms, "VM"));
    if view.state == EvacuationState::Incomplete && !view.record.remains.is_empty() {
        detail += "; the sources may not be empty";
    }
    state.happened(Action::EvacuationEnded, id.to_string(), &detail);
}
