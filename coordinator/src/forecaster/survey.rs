//! Gathers what a plan needs from the fleet.

use std::ops::ControlFlow;

use rackferry_fleet::{EvacuationRequest, Refusal, Survey};
use tonic::Status;

use crate::driver::Handle;

/// VMs looked at in one turn of the driver: stopped VMs wait for it.
const A_TURN: usize = 2048;

/// What there is to plan, looked at in as many turns as it takes; none if the request has begun
/// before.
pub async fn survey(
    handle: &Handle,
    request: EvacuationRequest,
) -> Result<Result<Option<Survey>, Refusal>, Status> {
    let mut surveying = match handle.ask(move |fleet, _| fleet.begin_survey(&request)).await? {
        Ok(Some(surveying)) => surveying,
        Ok(None) => return Ok(Ok(None)),
        Err(refusal) => return Ok(Err(refusal)),
    };
    loop {
        match handle.ask(move |fleet, _| surveying.go_on(fleet, A_TURN)).await? {
            Ok(ControlFlow::Continue(more)) => surveying = more,
            Ok(ControlFlow::Break(survey)) => return Ok(Ok(Some(survey))),
            Err(refusal) => return Ok(Err(refusal)),
        }
    }
}
