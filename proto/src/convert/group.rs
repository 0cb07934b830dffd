//! Conversion of what coordinators and the guests of groups tell each other.

use std::sync::Arc;

use rackferry_model::VmName;
use rackferry_model::control::{GuestOrder, GuestReport, StepState, is_address};

use super::{Invalid, name, readable, word};
use crate::v1::{self, guest_report::End};

/// The longest reason of a guest: it becomes part of the reasons of all migrations of its group.
const REASON_LIMIT: usize = 300;

impl From<GuestOrder> for v1::GuestOrder {
    fn from(order: GuestOrder) -> Self {
        let table = order.table.iter().map(|(vm, address)| (vm.to_string(), address.clone()));
        Self {
            vm: order.vm.to_string(),
            suspension: order.suspension,
            step: v1::SuspensionStep::from(order.step).into(),
            table: table.collect(),
        }
    }
}

impl TryFrom<v1::GuestOrder> for GuestOrder {
    type Error = Invalid;

    fn try_from(order: v1::GuestOrder) -> Result<Self, Invalid> {
        let table = order.table.into_iter().map(|(vm, address)| (VmName::new(vm), address));
        Ok(Self {
            vm: VmName::new(order.vm),
            suspension: order.suspension,
            step: word(order.step).ok_or(Invalid("step"))?,
            table: Arc::new(table.collect()),
        })
    }
}

pub(super) fn message(vm: &VmName, report: GuestReport) -> v1::GuestReport {
    v1::GuestReport {
        vm: vm.to_string(),
        suspension: report.suspension,
        step: v1::SuspensionStep::from(report.step).into(),
        end: match report.state {
            StepState::Busy => None,
            StepState::Done { address } => Some(End::Done(address)),
            StepState::Failed { why } => Some(End::Failed(why)),
        },
    }
}

/// What a guest has written is no reason to end the stream of its agent.
pub(super) fn report(report: v1::GuestReport) -> Result<(VmName, GuestReport), Invalid> {
    let state = match report.end {
        None => StepState::Busy,
        Some(End::Done(address)) if is_address(&address) => StepState::Done { address },
        Some(End::Done(_)) => {
            StepState::Failed { why: "its address is too long, or not one line".to_owned() }
        }
        Some(End::Failed(why)) => {
            StepState::Failed { why: readable(why.replace('\n', " "), REASON_LIMIT) }
        }
    };
    let suspension = report.suspension;
    let step = word(report.step).ok_or(Invalid("step"))?;
    Ok((VmName::new(name(report.vm, "vm")?), GuestReport { suspension, step, state }))
}
