//! Conversion of preparations.

use std::collections::BTreeSet;

use rackferry_fleet::{
    Calendar, DefinitionTask, Move, Plan, PreparationRequest, PreparationView, PreparedVmView,
    StayingVm, VmName, WallClock,
};
use rackferry_model::EvacuationOptions;
use rackferry_proto::{convert::Invalid, v1};

use super::{
    limit::limit,
    request::{evacuation_options, places, places_or_none, text},
    view::staying,
};

/// Checks a request for a preparation.
pub fn preparation_request(
    message: v1::CreatePreparationRequest,
) -> Result<PreparationRequest, Invalid> {
    let options = evacuation_options(EvacuationOptions {
        link_limits: message.link_limits,
        exclude: message.exclude.into_iter().map(VmName::new).collect(),
        selector: message.selector,
        ..EvacuationOptions::default()
    })?;
    Ok(PreparationRequest {
        request: text(message.request_id, "request_id", 0)?,
        sources: places(message.sources, "sources")?,
        targets: places_or_none(message.targets, "targets")?,
        link_limits: options.link_limits,
        every_ms: (message.every_ms > 0).then_some(message.every_ms),
        for_ms: (message.for_ms > 0).then_some(message.for_ms),
        exclude: options.exclude,
        selector: options.selector,
    })
}

/// What there is to prepare of a planned evacuation: its migrations, and those of its shut-off
/// domains whose files go along. Those of the domains that are `off` that cannot move are left out.
pub fn to_prepare(planned: v1::Evacuation, off: &[DefinitionTask]) -> Plan {
    let step = |vm: String, memory_bytes, source: String, target: String| Move {
        vm: VmName::new(vm),
        memory_bytes,
        source: source.as_str().into(),
        target: target.as_str().into(),
    };
    let running = planned.migrations.into_iter();
    let running = running.map(|it| step(it.vm, it.memory_bytes, it.source_host, it.target_host));
    let shut_off = planned.definitions.into_iter().filter(|it| it.disk_bytes > 0);
    let shut_off = shut_off.map(|it| step(it.vm, 0, it.source_host, it.target_host));
    let stays = |it: v1::StayingVm| {
        StayingVm::new(VmName::new(it.vm), Some(it.host.as_str().into()), it.reason)
    };
    let off: BTreeSet<_> = off.iter().map(|task| task.of.vm.as_str()).collect();
    let stuck = planned.remaining.into_iter().filter(|it| off.contains(it.vm.as_str()));
    Plan {
        moves: running.chain(shut_off).collect(),
        left_out: planned.left_out.into_iter().chain(stuck).map(stays).collect(),
    }
}

/// A preparation as its message, without a forecast.
pub fn preparation(view: &PreparationView, calendar: &Calendar) -> v1::Preparation {
    let clock = calendar.present();
    let (mut held, mut round) = (v1::HeldFigures::default(), v1::RoundFigures::default());
    for vm in &view.vms {
        let sums = [
            (&mut held.memory_bytes, vm.held.memory_bytes),
            (&mut held.disk_bytes, vm.held.disk_bytes),
            (&mut held.taken_memory_bytes, vm.held.taken_memory_bytes),
            (&mut held.taken_storage_bytes, vm.held.taken_storage_bytes),
            (&mut round.total_bytes, vm.round.total_bytes),
            (&mut round.read_bytes, vm.round.read_bytes),
            (&mut round.changed_bytes, vm.round.changed_bytes),
            (&mut round.skipped_bytes, vm.round.skipped_bytes),
            (&mut round.wire_bytes, vm.round.wire_bytes),
        ];
        for (sum, more) in sums {
            *sum = sum.saturating_add(more);
        }
    }
    let request = &view.request;
    v1::Preparation {
        id: view.id.to_string(),
        sources: request.sources.clone(),
        targets: request.targets.clone(),
        state: v1::PreparedState::from(view.state()).into(),
        created_unix_ms: clock.unix_ms(view.created),
        ends_unix_ms: view.ends.map(|end| clock.unix_ms(end)),
        every_ms: request.every_ms,
        link_limits: request.link_limits.iter().map(|(link, of)| limit(link, *of)).collect(),
        fresh_unix_ms: view.vms.iter().filter_map(|vm| vm.fresh).min().map(|at| clock.unix_ms(at)),
        held: Some(held),
        round: Some(round),
        vms: view.vms.iter().map(|vm| prepared_vm(vm, clock)).collect(),
        left_out: view.left_out.iter().cloned().map(staying).collect(),
        forecast: None,
        rounds: view.rounds,
        wire_bytes: view.wire_bytes,
    }
}

fn prepared_vm(view: &PreparedVmView, clock: WallClock) -> v1::PreparationVm {
    v1::PreparationVm {
        vm: view.vm.to_string(),
        kind: v1::PreparedKind::from(view.step.kind).into(),
        source_host: view.step.source.to_string(),
        target_host: view.step.target.to_string(),
        state: v1::PreparedState::from(view.state).into(),
        reason: view.reason.clone().unwrap_or_default(),
        fresh_unix_ms: view.fresh.map(|at| clock.unix_ms(at)),
        held: Some(view.held.into()),
        round: Some(view.round.into()),
    }
}
