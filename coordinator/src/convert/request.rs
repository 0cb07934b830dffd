//! Conversion of clients' requests and of refusals.

use std::{collections::BTreeSet, mem};

use rackferry_fleet::{
    AskedOptions, EvacuationId, EvacuationOptions, EvacuationRequest, LinkLimit, LinkName,
    MigrationRequest, Move, Origin, Plan, ProtectRequest, Refusal, RestoreRequest, StayingVm,
    VmName,
};
use rackferry_model::label;
use rackferry_model::name::{PLACES_LIMIT, RECEIVED_NAME_LIMIT, VMS_LIMIT};
use rackferry_model::protection::BUDGET_PERCENT;
use rackferry_proto::{
    Reason,
    convert::{Invalid, word},
    refuse, v1,
};
use thiserror::Error;
use tonic::Status;

const TOO_MANY_PLACES: Invalid =
    Invalid("more than 1000 racks or hosts: name whole racks, or split the request");
const TOO_MANY_VMS: Invalid = Invalid("more than 20000 VMs: split the request");
/// The longest reason for which a VM stays, bytes.
pub const REASON_LIMIT: usize = 1000;

/// What is wrong with a request for moves.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BadMoves {
    /// Something is missing or malformed.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// A VM would move in two ways.
    #[error("moves.vm: VM {0} is named twice")]
    Twice(VmName),
}

impl From<BadMoves> for Status {
    fn from(bad: BadMoves) -> Self {
        refuse(Reason::InvalidArgument, bad.to_string())
    }
}

/// VMs that each may be named once.
pub fn each_once<'a>(
    vms: impl Iterator<Item = &'a VmName>,
) -> Result<BTreeSet<&'a VmName>, BadMoves> {
    let mut once = BTreeSet::new();
    for vm in vms {
        if !once.insert(vm) {
            return Err(BadMoves::Twice(vm.clone()));
        }
    }
    Ok(once)
}

/// Checks a request for an evacuation, and what was planned for it, if anything.
pub fn evacuation_request(
    mut message: v1::CreateEvacuationRequest,
) -> Result<(EvacuationRequest, Plan), BadMoves> {
    let evacuation_options = evacuation_options(message.take_evacuation_options())?;
    let request = EvacuationRequest {
        request: text(message.request_id, "request_id", 0)?,
        sources: places(message.sources, "sources")?,
        targets: places_or_none(message.targets, "targets")?,
        options: options(message.options)?,
        evacuation_options,
    };
    let moves = planned_moves(message.moves)?;
    Ok((request, Plan { moves, left_out: left_out(message.left_out)? }))
}

pub(super) fn evacuation_options(
    mut options: EvacuationOptions<Vec<v1::LinkLimit>>,
) -> Result<EvacuationOptions, Invalid> {
    let malformed = |name: &VmName| !(1..=RECEIVED_NAME_LIMIT).contains(&name.as_str().len());
    if options.exclude.len() > VMS_LIMIT {
        return Err(TOO_MANY_VMS);
    }
    if options.exclude.iter().any(malformed) {
        return Err(Invalid("exclude"));
    }
    if !options.selector.is_empty() && !label::is_selector(&options.selector) {
        return Err(Invalid(label::NOT_A_SELECTOR));
    }
    let limits = link_limits(mem::take(&mut options.link_limits))?.into_iter();
    let limits = limits.filter_map(|(link, limit)| limit.map(|limit| (link, limit)));
    Ok(options.with_limits(limits.collect()))
}

fn left_out(vms: Vec<v1::StayingVm>) -> Result<Vec<StayingVm>, Invalid> {
    if vms.len() > VMS_LIMIT {
        return Err(TOO_MANY_VMS);
    }
    let staying = |one: v1::StayingVm| {
        if one.reason.len() > REASON_LIMIT {
            return Err(Invalid("left_out.reason"));
        }
        let host = text(one.host, "left_out.host", 0)?;
        let vm = text(one.vm, "left_out.vm", 1)?.as_str().into();
        Ok(StayingVm::new(vm, (!host.is_empty()).then(|| host.as_str().into()), one.reason))
    };
    vms.into_iter().map(staying).collect()
}

/// Checks the moves of a plan; none if the coordinator shall plan.
///
/// # Errors
/// If a name or a size is missing, a VM is named twice, or there are too many.
pub fn planned_moves(moves: Vec<v1::PlannedMove>) -> Result<Vec<Move>, BadMoves> {
    if moves.len() > VMS_LIMIT {
        return Err(TOO_MANY_VMS.into());
    }
    let move_of = |step: v1::PlannedMove| {
        let v1::PlannedMove { vm, source_host, target_host, memory_bytes } = step;
        if memory_bytes == 0 {
            return Err(Invalid("moves.memory_bytes"));
        }
        Ok(Move {
            vm: text(vm, "moves.vm", 1)?.as_str().into(),
            memory_bytes,
            source: text(source_host, "moves.source_host", 1)?.as_str().into(),
            target: text(target_host, "moves.target_host", 1)?.as_str().into(),
        })
    };
    let moves = moves.into_iter().map(move_of).collect::<Result<Vec<_>, _>>()?;
    each_once(moves.iter().map(|step| &step.vm))?;
    Ok(moves)
}

/// Checks a request to bring VMs back. `evacuation` is what its id names, if it has one.
pub fn restore_request(
    evacuation: Option<EvacuationId>,
    mut message: v1::RestoreEvacuationRequest,
) -> Result<RestoreRequest, Invalid> {
    let asked = message.take_evacuation_options();
    let limits = link_limits(asked.link_limits.clone())?.into_iter();
    let unlimited = limits.filter_map(|(link, limit)| limit.is_none().then_some(link)).collect();
    let origin = match evacuation {
        Some(id) if message.homes.is_empty() => Origin::Evacuation(id),
        Some(_) => return Err(Invalid("homes: name an evacuation or hosts, not both")),
        None => Origin::Homes(places(message.homes, "homes")?),
    };
    Ok(RestoreRequest {
        request: text(message.request_id, "request_id", 0)?,
        origin,
        options: options(message.options)?,
        evacuation_options: evacuation_options(asked)?,
        unlimited,
    })
}

/// Checks limits of links; none of a link is off.
pub fn link_limits(
    limits: Vec<v1::LinkLimit>,
) -> Result<Vec<(LinkName, Option<LinkLimit>)>, Invalid> {
    use v1::link_limit::Limit;
    if limits.len() > PLACES_LIMIT {
        return Err(Invalid("more than 1000 limits: split the request"));
    }
    let limit_of = |limit: v1::LinkLimit| {
        let link = text(limit.link, "limits.link", 1)?;
        let limit = match limit.limit {
            None => None,
            Some(Limit::BytesPerSecond(rate @ 1..)) => Some(LinkLimit::Rate(rate)),
            Some(Limit::Percent(percent @ 1..=100)) => Some(LinkLimit::Percent(percent as u8)),
            Some(_) => return Err(Invalid("limits.limit")),
        };
        Ok((link.as_str().into(), limit))
    };
    limits.into_iter().map(limit_of).collect()
}

/// Checks a request for a single move.
pub fn migration_request(message: v1::CreateMigrationRequest) -> Result<MigrationRequest, Invalid> {
    Ok(MigrationRequest {
        request: text(message.request_id, "request_id", 0)?,
        vm: text(message.vm, "vm", 1)?.as_str().into(),
        target: text(message.target_host, "target_host", 1)?.as_str().into(),
        options: options(message.options)?,
    })
}

pub fn protect_request(message: v1::ProtectVmRequest) -> Result<ProtectRequest, Invalid> {
    let v1::ProtectVmRequest { vm, targets, mode, budget_percent } = message;
    if budget_percent > *BUDGET_PERCENT.end() {
        return Err(Invalid("budget_percent: at most 50"));
    }
    Ok(ProtectRequest {
        vm: VmName::new(text(vm, "vm", 1)?),
        places: places_or_none(targets, "targets")?,
        mode: (mode != 0).then(|| word(mode).ok_or(Invalid("mode"))).transpose()?,
        budget_percent: (budget_percent != 0).then_some(budget_percent),
    })
}

pub(super) fn text(text: String, field: &'static str, shortest: usize) -> Result<String, Invalid> {
    if (shortest..=RECEIVED_NAME_LIMIT).contains(&text.len()) {
        Ok(text)
    } else {
        Err(Invalid(field))
    }
}

/// Checks names of racks and hosts.
pub fn places(places: Vec<String>, field: &'static str) -> Result<Vec<String>, Invalid> {
    if places.is_empty() { Err(Invalid(field)) } else { places_or_none(places, field) }
}

/// Like [`places`], but the list may be empty.
pub fn places_or_none(places: Vec<String>, field: &'static str) -> Result<Vec<String>, Invalid> {
    if places.len() > PLACES_LIMIT {
        return Err(TOO_MANY_PLACES);
    }
    places.into_iter().map(|place| text(place, field, 1)).collect()
}

pub(super) fn options(message: Option<v1::MigrationOptions>) -> Result<AskedOptions, Invalid> {
    message.unwrap_or_default().try_into()
}

/// A refusal as a status with its reason.
pub fn refusal(refusal: &Refusal) -> Status {
    let reason = match refusal {
        Refusal::UnknownHost(_) => Reason::UnknownHost,
        Refusal::UnknownPlace(_) | Refusal::NeverConnected(..) => Reason::UnknownPlace,
        Refusal::UnknownVm(_) => Reason::UnknownVm,
        Refusal::UnknownEvacuation(_) => Reason::UnknownEvacuation,
        Refusal::UnknownMigration(_) => Reason::UnknownMigration,
        Refusal::UnknownLink(_) => Reason::UnknownLink,
        Refusal::UnknownBatch(_) => Reason::UnknownBatch,
        Refusal::UnknownPreparation(_) => Reason::UnknownPreparation,
        Refusal::BasisChanged(_) => Reason::BasisChanged,
        Refusal::OlderCoordinator => Reason::OlderCoordinator,
        Refusal::Cordoned(_) | Refusal::Misplaced(_) | Refusal::NoTargets => Reason::HostCordoned,
        Refusal::Ended(_) => Reason::EvacuationEnded,
        Refusal::PlanChanged(_) => Reason::PlanChanged,
        Refusal::Running(_) => Reason::EvacuationRunning,
        Refusal::NoneRestorable(_) | Refusal::NoneMovable(_) => Reason::VmNotMovable,
        Refusal::NotEmpty(_) => Reason::NotEmpty,
        Refusal::NotOnSources(_) => Reason::InvalidArgument,
        Refusal::SameHost(_) => Reason::SameHost,
        Refusal::BeingEmptied(..) => Reason::EvacuationRunning,
        Refusal::VmBusy { .. } => Reason::VmBusy,
        Refusal::NotMovable(_) => Reason::VmNotMovable,
        Refusal::Disconnected(_) | Refusal::Unheard(_) => Reason::HostDisconnected,
        Refusal::Connected(_) | Refusal::NotSilent(_) => Reason::HostConnected,
        Refusal::HostInUse(..) => Reason::HostInUse,
        Refusal::Installation(_) | Refusal::DeclaredDead(_) => Reason::InstallationRefused,
        Refusal::VmMayRun(..) | Refusal::NotFenced(_) => Reason::VmMayRun,
        Refusal::OfManager(..) => Reason::VmNotMovable,
        Refusal::Protection(..) | Refusal::RiskyFailover(..) | Refusal::Unprotectable(..) => {
            Reason::ProtectionRefused
        }
        Refusal::SpecDiffers(..) => Reason::SpecDiffers,
        Refusal::DoesNotFit(_) | Refusal::NoDevice(_) => Reason::DoesNotFit,
        Refusal::KeptApart(_) => Reason::KeptApart,
        Refusal::NothingToMove => Reason::NothingToMove,
        Refusal::Token => Reason::TokenRefused,
        Refusal::Expelled(_) => Reason::Expelled,
        Refusal::NotExpelled(_) => Reason::InvalidArgument,
        Refusal::TooManyExpelled(_) => Reason::TooManyExpelled,
        Refusal::TooManyTokens(_) => Reason::TooManyTokens,
        Refusal::RequestReused(_) => Reason::RequestIdReused,
    };
    refuse(reason, refusal.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_needed() {
        let message = v1::CreateEvacuationRequest::default();
        assert_eq!(evacuation_request(message).unwrap_err(), Invalid("sources").into());
        let message = v1::CreateEvacuationRequest {
            sources: vec!["r1".to_owned()],
            targets: vec![String::new()],
            ..Default::default()
        };
        assert_eq!(evacuation_request(message).unwrap_err(), Invalid("targets").into());
    }

    #[test]
    fn a_refusal_of_too_much_names_the_limit() {
        let refused = places(vec!["h".to_owned(); PLACES_LIMIT + 1], "places").unwrap_err();
        assert!(refused.to_string().contains(&format!(" {PLACES_LIMIT} ")), "{refused}");
        assert!(TOO_MANY_VMS.to_string().contains(&format!(" {VMS_LIMIT} ")));
    }

    #[test]
    fn a_plan_names_each_vm_once_and_completely() {
        let step = v1::PlannedMove {
            vm: "web".to_owned(),
            source_host: "a1".to_owned(),
            target_host: "b1".to_owned(),
            memory_bytes: 1,
        };
        let of = |step: &v1::PlannedMove| planned_moves(vec![step.clone()]);
        assert_eq!(of(&step).map(|moves| moves.len()), Ok(1));
        assert_eq!(planned_moves(vec![]), Ok(vec![]));
        let twice = planned_moves(vec![step.clone(), step.clone()]);
        assert_eq!(twice.unwrap_err().to_string(), "moves.vm: VM web is named twice");
        let long = "x".repeat(256);
        for (bad, field) in [
            (v1::PlannedMove { vm: String::new(), ..step.clone() }, "moves.vm"),
            (v1::PlannedMove { source_host: long, ..step.clone() }, "moves.source_host"),
            (v1::PlannedMove { target_host: String::new(), ..step.clone() }, "moves.target_host"),
            (v1::PlannedMove { memory_bytes: 0, ..step.clone() }, "moves.memory_bytes"),
        ] {
            assert_eq!(of(&bad), Err(Invalid(field).into()));
        }
        assert_eq!(planned_moves(vec![step; VMS_LIMIT + 1]), Err(TOO_MANY_VMS.into()));
    }

    #[test]
    fn vms_that_stay_have_names_and_short_reasons() {
        let message = |exclude: &str, vm: &str, reason: usize| v1::CreateEvacuationRequest {
            sources: vec!["a".to_owned()],
            targets: vec!["b".to_owned()],
            exclude: vec![exclude.to_owned()],
            left_out: vec![v1::StayingVm {
                vm: vm.to_owned(),
                reason: "x".repeat(reason),
                ..v1::StayingVm::default()
            }],
            ..v1::CreateEvacuationRequest::default()
        };
        let of = |exclude, vm, reason| evacuation_request(message(exclude, vm, reason));
        let (request, plan) = of("web", "db", REASON_LIMIT).unwrap();
        assert!(request.evacuation_options.exclude.contains(&"web".into()));
        assert_eq!((plan.left_out[0].vm.as_str(), &plan.left_out[0].host), ("db", &None));
        assert_eq!(of("", "db", 0).unwrap_err(), Invalid("exclude").into());
        assert_eq!(of("web", "", 0).unwrap_err(), Invalid("left_out.vm").into());
        assert_eq!(
            of("web", "db", REASON_LIMIT + 1).unwrap_err(),
            Invalid("left_out.reason").into()
        );
    }

    #[test]
    fn a_limit_is_something_or_off() {
        use v1::link_limit::Limit;
        let of = |limit| link_limits(vec![v1::LinkLimit { link: "core0".to_owned(), limit }]);
        assert_eq!(of(None), Ok(vec![("core0".into(), None)]));
        let forty = Some(LinkLimit::Percent(40));
        assert_eq!(of(Some(Limit::Percent(40))), Ok(vec![("core0".into(), forty)]));
        for bad in [Limit::Percent(0), Limit::Percent(101), Limit::BytesPerSecond(0)] {
            assert_eq!(of(Some(bad)), Err(Invalid("limits.limit")));
        }
    }
}
