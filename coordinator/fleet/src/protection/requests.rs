//! The requests `protect`, `unprotect` and `failover`. A refused one changes nothing.

use rackferry_model::{
    HostName, RunState, VmName,
    protection::{ProtectionMode, ReplicaCause, ReplicaState},
};

use super::{
    PROTECTED_VMS, Protector, devices, kept, orphans, place, policy, shared,
    verdict::{Side, awaits_operator, may_be_outdated},
};
use crate::{
    hosts::places,
    records::{ByPolicy, Pair, PairStage, ProtectionRecord, log_version},
    refusal::{Refusal, Risk},
    state::State,
};

/// What is not given stays as it was.
#[derive(Clone, Debug)]
pub struct ProtectRequest {
    pub vm: VmName,
    pub places: Vec<String>,
    pub mode: Option<ProtectionMode>,
    pub budget_percent: Option<u32>,
}

impl Protector {
    /// True if the VM was not protected before.
    pub(crate) fn protect(
        &mut self,
        state: &mut State,
        request: ProtectRequest,
    ) -> Result<bool, Refusal> {
        let mut record = wanted(state, request)?;
        policy::permits(state, &record)?;
        let vm = record.vm.clone();
        let pair = record.pair.clone();
        let refused = |why| Refusal::Unprotectable(vm.clone(), why);
        let old = record_of(state, &vm)?;
        let old = old.as_ref().filter(|old| old.is_wanted);
        let fits = |pair: &Pair| {
            old.is_some_and(|old| old.mode == record.mode)
                && place::allowed(state, &record).contains(&pair.backup)
        };
        if !pair.as_ref().is_some_and(fits) {
            may_discard(state, &vm, pair.as_ref())?;
            kept::give_up(state, &mut record);
            record.pair = Some(place::new_pair(state, &record).map_err(refused)?);
        }
        self.save(state, record);
        Ok(old.is_none())
    }

    pub(crate) fn unprotect(
        &mut self,
        state: &mut State,
        vm: &VmName,
        force: bool,
    ) -> Result<(), Refusal> {
        if let Some(orphan) = orphans::open(state, vm) {
            let refused = |why| Refusal::Protection(vm.clone(), format!("is held: {why}"));
            if !force {
                return Err(refused(orphans::explain(state, vm, orphan).join("; ")));
            }
            let mut record = state.store.protections()[vm].clone();
            orphans::give_up(state, &mut record).map_err(refused)?;
            self.save(state, record);
            return Ok(());
        }
        if let Some(mut record) = policy::record(state, vm).filter(|it| it.ended_on.is_some()) {
            (record.is_wanted, record.policy, record.ended_on) = (false, None, None);
            self.save(state, record);
            return Ok(());
        }
        let Some(mut record) = record_of(state, vm)? else { return Ok(()) };
        record.is_wanted = false;
        record.policy = policy::of(state, vm).map(|_| ByPolicy::default());
        let pair = record.pair.take_if(|pair| {
            pair.stage != PairStage::TakenOver || force && devices::may_be_torn(state, vm, pair)
        });
        may_discard(state, vm, pair.as_ref().filter(|_| !force))?;
        let has_backup = pair.is_some_and(|pair| pair.stage != PairStage::Seeding);
        if let Some(kept) = kept::usable(state, vm).filter(|_| !force && !has_backup)
            && (kept.is_last && record.pair.is_none() || state.silent_for(&kept.owner).is_some())
        {
            let why = format!(
                "may have no more than {}; {}; to give it up: rackferry unprotect --force {vm}",
                kept::describe(state, vm, kept),
                kept::advice(kept)
            );
            return Err(Refusal::Protection(vm.clone(), why));
        }
        let forgets = force && shared::writer_of_shared(state, vm).is_none();
        record.kept.iter_mut().for_each(|kept| kept.is_last &= !forgets);
        kept::follow_owner(state, &mut record);
        self.save(state, record);
        Ok(())
    }

    /// `force`: the caller has made sure that a silent primary does not run.
    pub(crate) fn fail_over(
        &mut self,
        state: &mut State,
        vm: &VmName,
        to: &HostName,
        force: bool,
    ) -> Result<(), Refusal> {
        let refused = |why: String| Refusal::Protection(vm.clone(), why);
        let risky = |risk, why: String| Refusal::RiskyFailover(vm.clone(), risk, why);
        let record = record_of(state, vm)?;
        let mut record =
            record.ok_or_else(|| refused(format!("is not protected: rackferry protect {vm}")))?;
        if state.store.vm(vm).is_some_and(|vm| vm.owner == *to) {
            return Ok(());
        }
        let not_ready = || {
            let advice =
                kept::usable(state, vm).map_or("see rackferry protection list".into(), |it| {
                    format!(
                        "it can boot from {}: {}",
                        kept::describe(state, vm, it),
                        kept::advice(it)
                    )
                });
            refused(format!("has no backup that is ready; {advice}"))
        };
        let pair = record.pair.as_mut().filter(|pair| pair.backup == *to).ok_or_else(not_ready)?;
        let [primary, backup] = Side::both(state, vm, pair);
        let host = &pair.primary;
        let is_paused =
            state.listed_vm(host, vm).is_some_and(|vm| vm.run_state == RunState::Paused);
        let may_write = devices::are_in_use(state, vm, pair);
        let is_safe = record.mode == ProtectionMode::Full && !may_write;
        let stage = match (pair.stage, primary.state) {
            (PairStage::Loading, _) if awaits_operator(state, vm, pair) => force
                .then_some(PairStage::Loading)
                .ok_or_else(|| refuse_unproven(vm, host, may_write))?,
            (PairStage::Loading | PairStage::TakenOver, _) => return Ok(()),
            (PairStage::Seeding, _) => return Err(not_ready()),
            _ if backup.state != Some(ReplicaState::Ready) => return Err(not_ready()),
            (PairStage::Protected, Some(ReplicaState::Ready)) if is_paused => {
                return Err(refused(format!(
                    "is paused; on {host}: rackferry-agent vm resume {vm}"
                )));
            }
            (_, Some(ReplicaState::Ready | ReplicaState::HandedOver)) => PairStage::HandingOver,
            (_, Some(ReplicaState::Died)) if !force && shared::is_ahead_of_backup(state, vm) => {
                return Err(risky(Risk::NewerDisks, shared::explain_ahead(vm)));
            }
            _ if !force
                && record.mode == ProtectionMode::Full
                && may_be_outdated(state, vm, pair) =>
            {
                return Err(refuse_unproven(vm, host, may_write));
            }
            (_, Some(ReplicaState::Died)) => PairStage::Loading,
            (_, Some(_)) if may_write => {
                return Err(refused(format!(
                    "may still write to its block devices; first end its QEMU with kill -9, or \
                     power {host} off"
                )));
            }
            _ if may_write && !force => {
                let why = format!(
                    "does not answer on {host}, but may still write to its block devices; power \
                     {host} off, then add --force; if it has written to them since its backup lost \
                     it, it can only boot anew: rackferry recover {host} --force"
                );
                return Err(risky(Risk::SecondWriter, why));
            }
            _ if is_safe || force => PairStage::Loading,
            _ if state
                .replica(host, vm, pair.session)
                .is_some_and(|it| it.cause == ReplicaCause::DiskError) =>
            {
                return Err(refused(format!(
                    "is paused by a disk error on {host}; repair that and resume it, or add \
                     --force to lose what it has done since its last checkpoint"
                )));
            }
            _ => {
                return Err(refused(format!(
                    "does not answer on {host}, but may still run there; power {host} off or \
                     disconnect it, then add --force to lose what it has done since its last checkpoint"
                )));
            }
        };
        if pair.stage != stage {
            pair.device_writer = devices::writer_at(state, vm, pair, stage);
        }
        (pair.stage, pair.since, record.failure) = (stage, state.now, None);
        self.save(state, record);
        Ok(())
    }
}

/// The same `--force` also vouches that nothing writes the block devices, so the refusal says both.
fn refuse_unproven(vm: &VmName, host: &HostName, may_write: bool) -> Refusal {
    let (risk, first) = if may_write {
        (
            Risk::SecondWriter,
            format!("power {host} off, as it may still write to its block devices"),
        )
    } else {
        (Risk::NewerDisks, "make sure that it does not run".to_owned())
    };
    let why = format!(
        "may have much newer disks on {host} than its backup, if somebody has started it there; to \
         lose those writes, {first}, then add --force"
    );
    Refusal::RiskyFailover(vm.clone(), risk, why)
}

/// The record that a request asks for, still with the pair that the VM has.
pub(super) fn wanted(state: &State, request: ProtectRequest) -> Result<ProtectionRecord, Refusal> {
    let ProtectRequest { vm, places, mode, budget_percent } = request;
    let refused = |why| Refusal::Unprotectable(vm.clone(), why);
    let old = record_of(state, &vm)?;
    let promised = state.topology().map_or(0, |it| policy::count(state, it));
    match state.store.protections().len().max(promised) {
        0 if state.log_version < log_version::PROTECTIONS => {
            return Err(Refusal::OlderCoordinator);
        }
        PROTECTED_VMS.. if old.is_none() => {
            return Err(refused(format!("the limit is {PROTECTED_VMS} protected VMs")));
        }
        _ => {}
    }
    places::resolve(state, &places)?;
    place::protectable(state, &vm).map_err(refused)?;
    let pair = state.store.pair(&vm).cloned();
    if pair.as_ref().is_some_and(Pair::is_failing_over) {
        return Err(refused("it is failing over; try again in a moment".into()));
    }
    let mut record = old.clone().unwrap_or_else(|| ProtectionRecord::new(vm.clone()));
    let old = old.as_ref().filter(|old| old.is_wanted);
    (record.is_wanted, record.failure) = (true, None);
    record.places = old.filter(|_| places.is_empty()).map_or(places, |old| old.places.clone());
    if let Some(policy) = policy::of(state, &vm) {
        record.set_mode(mode.unwrap_or(policy.mode), budget_percent.or(policy.budget_percent));
    } else {
        let chosen = old.filter(|old| !old.has_default_budget).map(|old| old.budget_percent);
        let mode = mode.or(old.map(|old| old.mode)).unwrap_or_default();
        record.set_mode(mode, budget_percent.or(chosen));
        record.policy = None;
    }
    Ok(record)
}

/// Refuses to give up a backup unless its primary is known to live.
fn may_discard(state: &State, vm: &VmName, pair: Option<&Pair>) -> Result<(), Refusal> {
    let Some(pair) = pair.filter(|pair| pair.stage != PairStage::Seeding) else { return Ok(()) };
    let [primary, _] = Side::both(state, vm, pair);
    if matches!(primary.state, Some(ReplicaState::Ready | ReplicaState::HandedOver)) {
        return Ok(());
    }
    let why = format!(
        "may be down on {}, and its backup the only copy; to continue from it: rackferry failover \
         {vm}; to discard it: rackferry unprotect --force {vm}",
        pair.primary
    );
    Err(Refusal::Protection(vm.clone(), why))
}

fn record_of(state: &State, vm: &VmName) -> Result<Option<ProtectionRecord>, Refusal> {
    state.known_vm(vm)?;
    Ok(policy::record(state, vm))
}
