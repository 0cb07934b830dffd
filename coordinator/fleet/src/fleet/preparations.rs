//! Requests and questions about preparations.

use rackferry_model::{PreparationId, VmName};

use super::Fleet;
use crate::{
    message::Effect,
    planning::left_out::Plan,
    preparation::{requests, view::PreparationView},
    records::{Moment, PreparationRequest},
    refusal::Refusal,
};

impl Fleet {
    /// The preparation that a request has begun already, or why it can begin none.
    pub fn begun_preparation(
        &self,
        request: &PreparationRequest,
    ) -> Result<Option<PreparationId>, Refusal> {
        requests::begun(&self.state, request)
    }

    /// Begins to send the content of a plan's VMs ahead.
    pub fn prepare(
        &mut self,
        request: &PreparationRequest,
        plan: Plan,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<PreparationId, Refusal> {
        self.request(now, out, |fleet| requests::prepare(&mut fleet.state, request, plan))
    }

    /// Ends preparations by their ids, or for racks and hosts. Returns the VMs that were prepared.
    pub fn unprepare(
        &mut self,
        names: &[String],
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<Vec<VmName>, Refusal> {
        self.request(now, out, |fleet| requests::unprepare(&mut fleet.state, names))
    }

    pub fn preparations(&self) -> Vec<PreparationView> {
        let all = self.state.store.preparations().values();
        all.map(|record| self.preparer.view(&self.state, &self.scheduling, record)).collect()
    }

    pub fn preparation(&self, id: PreparationId) -> Option<PreparationView> {
        let record = self.state.store.preparations().get(&id)?;
        Some(self.preparer.view(&self.state, &self.scheduling, record))
    }
}
