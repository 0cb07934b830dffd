//! Retries of rolled-back migrations, after a pause.

use rackferry_model::{EvacuationId, MigrationId, WaitCode};

use super::{Scheduling, begin, jobs};
use crate::{
    hosts::capacity,
    ownership::{reconcile, unanswered},
    records::{MigrationRecord, Moment, Stage},
    state::{State, Wait},
};

/// The longest pause that doubling comes to.
pub(super) const PAUSE_MAX_NS: u64 = 600_000_000_000;

impl Scheduling {
    /// Queues another attempt: on another host, or on the same if there is no other, or if the VM
    /// itself was the cause.
    pub(crate) fn retry(
        &mut self,
        state: &mut State,
        failed: &MigrationRecord,
        evacuation: EvacuationId,
        not_converged: bool,
    ) {
        let Some(record) = state.store.evacuation(evacuation) else { return };
        // One that never began has waited in vain: the next would, too. But a QEMU may answer
        // again.
        let hangs = unanswered::unanswered(state, failed).is_some();
        let in_vain =
            failed.started.is_none() && !hangs || reconcile::is_given_up(state, &failed.source);
        if record.cancelled || in_vain {
            return;
        }
        let mut others = record.target_hosts.clone();
        others.retain(|host| *host != failed.target && !not_converged);
        let place =
            |hosts: &[_]| capacity::place_one(state, &failed.vm, failed.memory_bytes, hosts);
        // A scheduler that has vetoed a host would do so again.
        let attempts =
            record.vms.get(&failed.vm).filter(|_| failed.managed.is_some()).into_iter().flatten();
        let tried: Vec<_> =
            attempts.filter_map(|id| Some(&state.store.migrations().get(id)?.target)).collect();
        let (tried, untried): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|host| tried.contains(&host));
        let untried = place(&untried);
        // A veto has not touched the VM, and the next host may take it.
        let has_vetoed = |host: &_| state.manager.rules.has_vetoed(&failed.vm, host);
        let searches =
            has_vetoed(&failed.target) && untried.as_ref().is_some_and(|it| !has_vetoed(it));
        if failed.attempt >= state.limits.attempts.saturating_pow(if searches { 2 } else { 1 }) {
            return;
        }
        let target = untried.or_else(|| place(&tried));
        // A balancer's migration that was taken over may have gone elsewhere.
        let same = record.target_hosts.iter().find(|host| **host == failed.target);
        let same = same.or(record.target_hosts.first());
        // Who is brought back has one home.
        let same = same.or(record.restores.map(|_| &failed.target));
        let Some(target) = target.or(same.cloned()) else { return };
        // A batch's migration that was taken over has not waited for its VM's job.
        let job = failed.job.clone().or_else(|| jobs::job_of(state, &failed.vm).cloned());
        if let Some(job) = job.as_ref().filter(|_| failed.job.is_none()) {
            self.drain_job(state, evacuation, job);
        }
        let crossing = begin::crossing(state, Some(evacuation), &failed.source, &target);
        let failures = if searches { 1 } else { failed.attempt };
        let pause = pause_after(state, failures, not_converged || hangs);
        let id: MigrationId = state.store.next();
        let again = MigrationRecord {
            id,
            target,
            batch: None,
            request: None,
            job,
            crossing,
            attempt: failed.attempt + 1,
            not_before: Some(state.now.after(pause)),
            generation: Default::default(),
            stage: Stage::Queued,
            created: state.now,
            started: None,
            result: Default::default(),
            ..failed.clone()
        };
        self.enter(state, again);
        state.store.change_evacuation(evacuation, |record| {
            record.vms.entry(failed.vm.clone()).or_default().push(id);
        });
    }
}

/// The pause behind so many attempts.
pub(crate) fn pause_after(state: &State, attempt: u32, not_converged: bool) -> u64 {
    let limits = &state.limits;
    let first = if not_converged { limits.non_converged_retry_ns } else { limits.retry_pause_ns };
    let doubled = first.saturating_mul(1 << attempt.saturating_sub(1).min(30));
    doubled.min(PAUSE_MAX_NS.max(first))
}

/// Why an attempt must not begin yet: what became of the one before, and how many there may be.
pub(super) fn backs_off(state: &State, migration: &MigrationRecord) -> Option<(Wait, Moment)> {
    if planted!(state, RetriesAtOnce) {
        return None;
    }
    let until = migration.not_before.filter(|&until| state.now < until)?;
    let limit = state.limits.attempts.max(migration.attempt);
    let used = migration.attempt.saturating_sub(1);
    let detail = last_failure(state, migration).unwrap_or_default().to_owned();
    Some((Wait { code: WaitCode::RetryBackoff, detail, limit, used }, until))
}

/// Why the attempt before was undone.
fn last_failure<'a>(state: &'a State, migration: &MigrationRecord) -> Option<&'a str> {
    let evacuation = state.store.evacuation(migration.evacuation?)?;
    let attempts = evacuation.vms.get(&migration.vm)?;
    let before = attempts.iter().rev().find(|&&id| id < migration.id)?;
    match &state.store.migrations().get(before)?.stage {
        Stage::Ended { reason, .. } => Some(reason),
        _ => None,
    }
}
