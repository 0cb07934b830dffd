//! Requests that start or cancel moves: evacuations, single migrations, restores and batches.

use rackferry_model::{BatchId, EvacuationId, MigrationId, VmName};

use super::Fleet;
use crate::{
    balance::Balance,
    message::Effect,
    planning::{
        evacuate::{self, EvacuationRequest, MigrationRequest, Move},
        left_out::Plan,
        planned,
        restore::RestoreRequest,
    },
    records::{BatchRequest, Checked, Moment, StayingVm},
    refusal::Refusal,
};

impl Fleet {
    pub fn create_evacuation(
        &mut self,
        request: &EvacuationRequest,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<EvacuationId, Refusal> {
        self.request(now, out, |fleet| {
            let plan = match fleet.new_plan(request) {
                // Empty hosts may still need their cordon.
                Err(Refusal::NothingToMove) => Plan::default(),
                plan => plan?,
            };
            if let Some(known) = fleet.begun(request)? {
                return Ok(known.id);
            }
            fleet.planning.start_exactly(&mut fleet.state, &mut fleet.scheduling, request, &plan)
        })
    }

    pub fn start_evacuation(
        &mut self,
        request: &EvacuationRequest,
        plan: &Plan,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<EvacuationId, Refusal> {
        self.request(now, out, |fleet| {
            if let Some(known) = fleet.begun(request)? {
                return Ok(known.id);
            }
            fleet.planning.start_exactly(&mut fleet.state, &mut fleet.scheduling, request, plan)
        })
    }

    pub fn create_migration(
        &mut self,
        request: &MigrationRequest,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<MigrationId, Refusal> {
        self.request(now, out, |fleet| {
            let moves = fleet.new_move(request)?;
            evacuate::start_migration(
                &mut fleet.state,
                &mut fleet.scheduling,
                request,
                moves.first(),
            )
        })
    }

    pub fn start_migration(
        &mut self,
        request: &MigrationRequest,
        step: Option<&Move>,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<MigrationId, Refusal> {
        self.request(now, out, |fleet| {
            evacuate::start_migration(&mut fleet.state, &mut fleet.scheduling, request, step)
        })
    }

    pub fn cancel_evacuation(
        &mut self,
        id: EvacuationId,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| evacuate::cancel_evacuation(&mut fleet.state, id))
    }

    pub fn cancel_migration(
        &mut self,
        id: MigrationId,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| evacuate::cancel_migration(&mut fleet.state, id))
    }

    pub fn apply_evacuation(
        &mut self,
        request: &EvacuationRequest,
        plan: &Plan,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<EvacuationId, Refusal> {
        self.request(now, out, |fleet| {
            if let Some(id) = planned::applied(&fleet.state, request, plan)? {
                return Ok(id);
            }
            fleet.planning.start_exactly(&mut fleet.state, &mut fleet.scheduling, request, plan)
        })
    }

    pub fn restore_evacuation(
        &mut self,
        request: &RestoreRequest,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(EvacuationId, Vec<StayingVm>), Refusal> {
        self.request(now, out, |fleet| {
            let plan = fleet.new_restore(request)?.map(|it| it.plan()).unwrap_or_default();
            fleet.planning.start_restore(&mut fleet.state, &mut fleet.scheduling, request, &plan)
        })
    }

    pub fn start_restore(
        &mut self,
        request: &RestoreRequest,
        planned: &Plan,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(EvacuationId, Vec<StayingVm>), Refusal> {
        self.request(now, out, |fleet| {
            fleet.planning.start_restore(&mut fleet.state, &mut fleet.scheduling, request, planned)
        })
    }

    pub fn submit_moves(
        &mut self,
        request: &BatchRequest,
        checked: &Checked,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<BatchId, Refusal> {
        self.request(now, out, |fleet| {
            let Self { state, scheduling, publisher, .. } = fleet;
            Balance::submit_moves(state, scheduling, publisher, request, checked)
        })
    }

    pub fn cancel_batch(
        &mut self,
        id: BatchId,
        vms: &[VmName],
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.request(now, out, |fleet| fleet.balance.cancel_batch(&mut fleet.state, id, vms))
    }
}
