//! Asks the manager for a migration, and follows it to its end.

use std::collections::BTreeMap;

use rackferry_model::manager::{
    ManagedHostState, ManagedMigration, ManagedMigrationState as Its, ManagedVmState,
    ManagerAnswer, ManagerCall, ManagerError,
};
use rackferry_model::{Connection, End, MigrationId, WaitCode};

use super::verdict::{SHOWS_WITHIN_NS, Seen, Shown, Verdict};
use super::{Answer, SECOND_NS, savings, under_way, vetoes};
use crate::limits::WAIT_LIMIT_NS;
use crate::ownership::reconcile::end_migration;
use crate::records::{Before, Delegation, MigrationRecord, Moment, Stage};
use crate::scheduling::{harm, managed::vm_gone};
use crate::state::{Session, Setback, State, Wait};

const ASK_EVERY_NS: u64 = SECOND_NS / 2;
/// Until a carrier reports the stream: calls slow down the manager's own preparation.
const ASK_CALMLY_NS: u64 = 2 * SECOND_NS;
/// While a carrier reports progress, or the manager fails.
const ASK_RARELY_NS: u64 = 5 * SECOND_NS;
/// Nova accepts a cancel while it prepares, and may ignore it.
const CANCEL_EVERY_NS: u64 = 15 * SECOND_NS;
/// No other migration of a VM is expected to begin and end within this.
const PROMPT_NS: u64 = 5 * SECOND_NS;
/// A start call that the manager has confirmed shows in its records within this.
const LAG_NS: u64 = 20 * SECOND_NS;
/// A carrier that has just connected, or has a new leader, reports within this.
const CARRIER_REPORTS_NS: u64 = 10 * SECOND_NS;

#[derive(Debug, Default)]
struct Followed {
    is_calling: bool,
    /// The start call was turned away. It is repeated if the next status shows no trace of it.
    is_turned_away: bool,
    /// When the last status call was made.
    status_asked: Moment,
    /// Until then a migration that has failed may be somebody else's, with ours still to show.
    shows_by: Option<Moment>,
    /// When the last call was answered.
    answered: Option<Moment>,
    /// Since when the manager has not answered.
    silent: Option<Moment>,
    /// The VM's migrations so far, if it has just been found ready.
    ready: Option<Vec<String>>,
    /// The manager's id, if the next call may cancel it.
    cancellable: Option<String>,
    cancelled: Option<Moment>,
    /// What the manager shows of it, and since when.
    shown: Option<(Shown, Moment)>,
    /// The agents whose carriers worked at both ends when the manager was asked.
    carriers: Option<[Connection; 2]>,
    /// Since when a link limit would not hold.
    over_limit: Option<Moment>,
}

#[derive(Debug, Default)]
pub(super) struct Delegations(BTreeMap<MigrationId, Followed>);

impl Delegations {
    pub(super) fn calls(&mut self, state: &mut State) -> Vec<(MigrationId, ManagerCall)> {
        self.0.retain(|id, _| state.live.contains_key(id));
        let own = asked_for(state);
        let call = |record: MigrationRecord| {
            let followed = self.0.entry(record.id).or_default();
            let call = followed.call(state, &record)?;
            followed.is_calling = true;
            Some((record.id, call))
        };
        own.into_iter().filter_map(call).collect()
    }

    /// Nobody follows them once the settings have no manager.
    pub(super) fn end_all(state: &mut State) {
        for record in asked_for(state) {
            let why =
                "the coordinator's settings have no [manager], and only that knows the outcome";
            end_migration(state, record.id, End::Cancelled, why.to_owned());
        }
    }

    pub(super) fn answered(
        &mut self,
        state: &mut State,
        id: MigrationId,
        call: &ManagerCall,
        answer: Answer,
    ) {
        let (Some(followed), Some((record, _))) = (self.0.get_mut(&id), state.active(id)) else {
            return;
        };
        followed.note_answer(state.now, call, &answer);
        state.show_wait(id, answer.as_ref().err().map(|error| wait(error.text())));
        let end = match (call, answer, &record.stage) {
            (
                ManagerCall::Start { .. },
                Err(ManagerError::Refused(why) | ManagerError::Apart(why)),
                _,
            ) => Some(Verdict::stays(Setback::Veto, format!("its manager refused: {why}"))),
            (ManagerCall::Start { .. }, Err(ManagerError::Unmovable(why)), _) => {
                Some(Verdict::stays(
                    Setback::Lasting,
                    format!("its manager cannot migrate it live: {why}"),
                ))
            }
            (ManagerCall::Start { .. }, Err(_), _) if planted!(state, AsksManagerAgain) => {
                ask_again(state, &record)
            }
            (
                _,
                Ok(ManagerAnswer::Status(status)),
                Stage::Managed(Delegation::Asked { known, before }),
            ) => {
                let is_new = |it: &&ManagedMigration| {
                    !known.contains(&it.id) || planted!(state, OldManagerRecordCounts)
                };
                let new: Vec<_> = status.migrations.iter().filter(is_new).collect();
                let is_untouched = new.is_empty() && is_idle(state, &record);
                if std::mem::take(&mut followed.is_turned_away) && is_untouched {
                    ask_again(state, &record)
                } else {
                    followed.follow(state, &record, *before, &new)
                }
            }
            (_, Ok(ManagerAnswer::Status(status)), _) => {
                followed.ready = is_ready(state, &record)
                    .then(|| status.migrations.into_iter().map(|it| it.id).collect());
                vm_gone(state, &record).map(|(end, why)| Verdict {
                    end,
                    why,
                    setback: Setback::Lasting,
                    advice: None,
                })
            }
            _ => None,
        };
        let (Some(Verdict { end, why, setback, advice }), Some(live)) =
            (end, state.live.get_mut(&id))
        else {
            return;
        };
        live.setback = setback;
        if setback == Setback::Veto && matches!(call, ManagerCall::Status { .. }) {
            vetoes::learn(state, &record);
        }
        let (end, mut why) = if end == End::RolledBack && record.cancelled {
            (End::Cancelled, format!("cancelled; {why}"))
        } else {
            (end, why)
        };
        if end == End::Moved {
            why.extend(savings::conclude(state, &record, followed.carriers));
        }
        if let Some(advice) = advice {
            let plain = Some(why.clone());
            state.store.change_migration(id, |it| it.result.reason_without_advice = plain);
            why += &format!("; at that time, {advice}");
        }
        end_migration(state, id, end, why);
    }
}

fn asked_for(state: &State) -> Vec<MigrationRecord> {
    let own = under_way(state).filter(|(_, it)| !matches!(it, Delegation::Observed(_)));
    own.map(|(record, _)| record.clone()).collect()
}

fn wait(why: &str) -> Wait {
    Wait::new(WaitCode::Manager, why)
}

fn ask_again(state: &mut State, record: &MigrationRecord) -> Option<Verdict> {
    if record.cancelled {
        return Some(Verdict::stays(Setback::Failure, "its manager was not reached".to_owned()));
    }
    state.store.change_migration(record.id, |it| it.stage = Stage::Managed(Delegation::Due));
    None
}

/// Other VMs may have been harmed since a migration got its turn. It then waits, or ends.
fn may_ask(state: &mut State, record: &MigrationRecord) -> bool {
    if harm::has_stopped_batch(state, record) {
        let why = "its manager has harmed other VMs of its batch (rackferry doctor)";
        end_migration(state, record.id, End::RolledBack, why.to_owned());
        return false;
    }
    let Some(wait) = harm::caution(state, record) else { return true };
    state.show_wait(record.id, Some(wait));
    false
}

fn is_idle(state: &State, record: &MigrationRecord) -> bool {
    let vm = record.managed.as_ref().and_then(|uuid| state.manager.by_uuid(uuid));
    vm.is_some_and(|vm| {
        vm.host == record.source
            && matches!(vm.state, ManagedVmState::Running | ManagedVmState::Paused)
    })
}

/// The manager would take the call: it is not working on the VM, and has lifted the target's cordon.
fn is_ready(state: &State, record: &MigrationRecord) -> bool {
    let is_lifting = state.store.host(&record.target).is_some_and(|host| !host.cordoned)
        && state
            .manager
            .hosts
            .get(&record.target)
            .is_some_and(|it| it.state == ManagedHostState::Cordoned && it.failure.is_none());
    let evacuation = record.evacuation.and_then(|id| state.store.evacuation(id));
    let is_reached = !state.manager.unreached.contains(&record.source);
    is_idle(state, record) && is_reached && !is_lifting && !evacuation.is_some_and(|it| it.paused)
}

/// Between two status calls.
fn pause(state: &State, record: &MigrationRecord) -> u64 {
    let carrier = state.reports.agents.get(&record.source).and_then(|it| it.carrier.as_ref());
    let is_awaited = carrier.is_some_and(|it| it.trouble.is_empty())
        && record.stage != Stage::Managed(Delegation::Due);
    match state.live.get(&record.id) {
        Some(live) if live.session == Session::Heard && live.told.is_some() => ASK_RARELY_NS,
        Some(live) if live.session != Session::Ended && is_awaited => ASK_CALMLY_NS,
        _ => ASK_EVERY_NS,
    }
}

impl Followed {
    fn note_answer(&mut self, now: Moment, call: &ManagerCall, answer: &Answer) {
        (self.is_calling, self.answered) = (false, Some(now));
        self.silent = answer.is_err().then(|| self.silent.unwrap_or(now));
        match (call, answer) {
            (ManagerCall::Cancel { .. }, Ok(_)) => self.cancelled = Some(now),
            (ManagerCall::Start { .. }, Ok(_)) => {
                let is_prompt = now.since(self.status_asked) <= PROMPT_NS;
                self.shows_by = Some(now.after(if is_prompt { 0 } else { LAG_NS }));
            }
            (ManagerCall::Start { .. }, Err(ManagerError::Unavailable(_))) => {
                self.is_turned_away = true
            }
            _ => {}
        }
    }

    /// A migration that would escape a link limit waits a moment for its carriers, and then ends.
    fn keeps_limits(&mut self, state: &mut State, record: &MigrationRecord) -> bool {
        let Some((cause, fix)) = savings::over_limit(state, record, &record.target) else {
            self.over_limit = None;
            return true;
        };
        if state.now.since(*self.over_limit.get_or_insert(state.now)) < CARRIER_REPORTS_NS {
            state.show_wait(record.id, Some(wait(&cause)));
            return false;
        }
        if let Some(live) = state.live.get_mut(&record.id) {
            live.setback = Setback::Lasting;
        }
        let end = if record.cancelled { End::Cancelled } else { End::RolledBack };
        end_migration(state, record.id, end, format!("{cause}: {fix}"));
        false
    }

    fn call(&mut self, state: &mut State, record: &MigrationRecord) -> Option<ManagerCall> {
        let id = record.id;
        let uuid = record.managed.clone().filter(|_| !self.is_calling)?;
        let now = state.now;
        let (since, why) = match record.stage {
            Stage::Managed(Delegation::Due) => (record.started, "it could not begin for an hour"),
            _ => (
                self.silent,
                "its manager has not answered for an hour, and only it knows the outcome",
            ),
        };
        if since.is_some_and(|since| now.since(since) > WAIT_LIMIT_NS) {
            end_migration(state, id, End::RolledBack, why.to_owned());
            return None;
        }
        // Without a list the manager's names of hosts are not known.
        if let Some(why) = state.manager.silence().filter(|_| state.manager.hosts.is_empty()) {
            state.show_wait(id, Some(wait(why)));
            self.silent.get_or_insert(now);
            return None;
        }
        if record.stage == Stage::Managed(Delegation::Due)
            && !(may_ask(state, record) && self.keeps_limits(state, record))
        {
            self.ready = None;
            return None;
        }
        if let Some(known) = self.ready.take() {
            let name = |host| state.manager.hosts.get(host).map_or(host, |it| &it.name).clone();
            let source = name(&record.source);
            let target = name(&record.target);
            let before = Before {
                ran: state
                    .manager
                    .by_uuid(&uuid)
                    .is_some_and(|vm| vm.state == ManagedVmState::Running),
                had_qemu: state.has_qemu(&record.source, &uuid) == Some(true),
            };
            // The call leaves only when this is committed.
            state.store.change_migration(id, |record| {
                record.stage = Stage::Managed(Delegation::Asked { known, before })
            });
            self.carriers = savings::carriers(state, record);
            let or_any_of = vetoes::offer(state, record);
            return Some(ManagerCall::Start { uuid, source, target, or_any_of });
        }
        let is_due = self.cancelled.is_none_or(|at| now.since(at) >= CANCEL_EVERY_NS);
        if let Some(migration) = self.cancellable.take_if(|_| record.cancelled && is_due) {
            return Some(ManagerCall::Cancel { uuid, migration });
        }
        let pause = if self.silent.is_some() { ASK_RARELY_NS } else { pause(state, record) };
        if self.answered.is_some_and(|at| now.since(at) < pause) {
            return None;
        }
        self.status_asked = now;
        Some(ManagerCall::Status { uuid })
    }

    /// The end, if the manager's records and the agents show one. `new` are its migrations since
    /// the request. Others may have asked just before or after it, and no record says who has.
    fn follow(
        &mut self,
        state: &mut State,
        record: &MigrationRecord,
        before: Before,
        new: &[&ManagedMigration],
    ) -> Option<Verdict> {
        let MigrationRecord { id, source, target, .. } = record;
        let uuid = record.managed.as_ref()?;
        // Not the newest: after our failure, that may be somebody else's.
        let begun = new.iter().find(|it| it.state != Its::Vetoed);
        self.cancellable = begun
            .filter(|it| matches!(it.state, Its::Waiting | Its::Running))
            .map(|it| it.id.clone());
        if begun.is_some_and(|it| it.state == Its::Running) {
            state.live.get_mut(id)?.session.hear();
            state.touch(*id);
        }
        let Some(vm) = state.manager.by_uuid(uuid) else {
            return Some(Verdict::ended(format!("its manager no longer lists it on {source}")));
        };
        let is_away = vm.host != *source;
        let its = new.iter().rfind(|it| is_away || it.state != Its::Vetoed).or(new.last());
        // An unconfirmed start call, also an earlier leader's, may still be on its way.
        let shows_by = *self.shows_by.get_or_insert(Moment(state.now.0 + SHOWS_WITHIN_NS));
        let may_yet_begin = self.status_asked < shows_by
            && !is_away
            && matches!(vm.state, ManagedVmState::Running | ManagedVmState::Paused);
        let shown = Shown { migration: its.map(|it| it.state), vm: vm.state, is_away };
        if shown.migration == Some(Its::Completed) && planted!(state, ManagerBelieved) {
            return Some(Verdict::moved());
        }
        if self.shown.take_if(|(earlier, _)| *earlier != shown).is_some() {
            self.cancelled = None;
        }
        let at_source = state.has_qemu(source, uuid);
        let seen = Seen {
            source,
            target,
            host: &vm.host,
            before,
            shown,
            lasts_ns: state.now.since(self.shown.get_or_insert((shown, state.now)).1),
            at_source,
            is_source_awaited: at_source.is_none()
                && state.silent_for(source) < Some(state.limits.host_silence_timeout_ns),
            lacks_qemu: before.had_qemu && state.lacks_qemu(&vm.host, uuid),
        };
        let verdict = seen.verdict();
        let is_suspect = is_away && seen.ailment().is_some();
        let reason = its.map(|it| it.reason.clone());
        let advice = state.manager.why_stuck(vm);
        let live = state.live.get_mut(id)?;
        live.is_suspect = is_suspect;
        let mut verdict = verdict.filter(|it| it.end != End::RolledBack || !may_yet_begin)?;
        if matches!(verdict.end, End::RolledBack | End::Lost) {
            let more = [reason, live.reason.clone()].into_iter().flatten();
            more.filter(|text| !text.is_empty())
                .for_each(|text| verdict.why += &format!("; {text}"));
            verdict.advice = advice;
        }
        Some(verdict)
    }
}
