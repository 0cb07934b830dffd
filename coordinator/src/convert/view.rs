//! Conversion of views for clients.

use rackferry_fleet::{
    Calendar, CopyView, DefinitionMove, DefinitionStage, EvacuationOptions, EvacuationRequest,
    EvacuationView, HostView, Listed, MigrationView, Move, OwnerState, Phase, Plan, Problem,
    Published, Stage, StayingVm, VmDetail, VmView, Wait,
};
use rackferry_model::ResultCode;
use rackferry_model::dedup_domain::{DedupDomain, NONE};
use rackferry_proto::v1;

use super::limit::limit;

/// A migration as its message. All its times are by the clock of its end, so that what lies between
/// them is right.
pub fn migration(view: &MigrationView<'_>, calendar: &Calendar) -> v1::Migration {
    let record = view.record;
    let (end, ended) = match record.stage {
        Stage::Ended { end, at, .. } => (end.into(), Some(at)),
        _ => (v1::MigrationEnd::Unspecified, None),
    };
    let clock = calendar.by_the_end(ended);
    v1::Migration {
        managed: record.managed.is_some(),
        id: record.id.to_string(),
        vm: record.vm.to_string(),
        evacuation_id: record.evacuation.map(|id| id.to_string()).unwrap_or_default(),
        source_host: record.source.to_string(),
        source_rack: view.source_rack.to_string(),
        target_host: record.target.to_string(),
        target_rack: view.target_rack.to_string(),
        memory_bytes: record.memory_bytes,
        generation: record.generation.0,
        attempt: record.attempt,
        phase: v1::Phase::from(view.phase).into(),
        pass1_ratio: if view.phase == Phase::Done { 1.0 } else { view.progress.pass1_ratio },
        round: view.progress.round,
        remaining_bytes: view.progress.remaining_bytes,
        dirty_bytes_per_second: view.progress.dirty_bytes_per_second,
        send_bytes_per_second: view.progress.send_bytes_per_second,
        counters: Some(view.counters().into()),
        wait_reason: view.wait.as_ref().map(wait),
        reason: view.reason.to_owned(),
        created_unix_ms: clock.unix_ms(record.created),
        started_unix_ms: clock.unix_ms_or_0(record.started),
        ended_unix_ms: clock.unix_ms_or_0(ended),
        source_memory_digest: record.result.source_digest.clone(),
        target_memory_digest: record.result.target_digest.clone(),
        predicted_stop_ms: view.progress.predicted_stop_ms,
        stop_limit_ms: view.progress.stop_limit_ms,
        forced: record.forced,
        end: end.into(),
        batch_id: record.batch.map(|id| id.to_string()).unwrap_or_default(),
        not_before_unix_ms: clock.unix_ms_or_0(record.not_before),
        ..v1::Migration::default()
    }
    .with_session_figures(record.result.figures)
}

fn wait(wait: &Wait) -> v1::WaitReason {
    let Wait { code, detail, limit, used } = wait.clone();
    v1::WaitReason { code: v1::WaitCode::from(code).into(), detail, limit, used }
}

/// An evacuation as its message.
pub fn evacuation(view: &EvacuationView<'_>, calendar: &Calendar) -> v1::Evacuation {
    let record = view.record;
    let clock = calendar.by_the_end(record.ended);
    let uncertain = record.ended.is_some() && view.totals.uncertain > 0;
    let result = if uncertain { ResultCode::OperatorNeeded } else { view.state.result() };
    let definitions = |is_wanted: fn(&&DefinitionMove) -> bool| {
        record.definitions.iter().filter(is_wanted).map(moved_definition).collect()
    };
    v1::Evacuation {
        id: record.id.to_string(),
        sources: record.sources.clone(),
        targets: record.targets.clone(),
        options: Some(record.options.into()),
        state: v1::EvacuationState::from(view.state).into(),
        created_unix_ms: clock.unix_ms(record.created),
        ended_unix_ms: clock.unix_ms_or_0(record.ended),
        migrations: view.migrations.iter().map(|one| migration(one, calendar)).collect(),
        totals: Some(view.totals.into()),
        result_code: result as u32,
        deadline_unix_ms: clock.unix_ms_or_0(record.deadline),
        overdue: view.overdue,
        planned: record.planned.map(super::forecast::planned),
        restores: record.restores.map(|id| id.to_string()).unwrap_or_default(),
        left_out: record.left_out.iter().cloned().map(staying).collect(),
        remaining: record.remains.vms.iter().cloned().map(staying).collect(),
        definitions: definitions(|one| one.stage == DefinitionStage::Moved),
        pending_definitions: match record.ended {
            None => definitions(|one| one.is_on_its_way() || one.stage == DefinitionStage::Waiting),
            Some(_) => Vec::new(),
        },
        silent_hosts: record.remains.silent.iter().map(ToString::to_string).collect(),
        ..v1::Evacuation::default()
    }
    .with_evacuation_options(evacuation_options(&record.evacuation_options))
}

fn moved_definition(one: &DefinitionMove) -> v1::MovedDefinition {
    let target_host = one.target.as_ref().map(ToString::to_string).unwrap_or_default();
    let vm = one.vm.to_string();
    let source_host = one.source.to_string();
    let disk_bytes = one.sent.map_or(0, |sent| sent.saving.disk_stock_bytes);
    v1::MovedDefinition { vm, source_host, target_host, disk_bytes }
}

fn evacuation_options(options: &EvacuationOptions) -> EvacuationOptions<Vec<v1::LinkLimit>> {
    let limits = options.link_limits.iter().map(|(link, of)| limit(link, *of)).collect();
    options.clone().with_limits(limits)
}

/// A plan as the evacuation it would become, without ids.
pub fn plan(shown: &Published, request: EvacuationRequest, plan: Plan) -> v1::Evacuation {
    v1::Evacuation {
        sources: request.sources,
        targets: request.targets,
        options: Some(request.options.into()),
        left_out: plan.left_out.into_iter().map(staying).collect(),
        ..planned(shown, &plan.moves)
    }
    .with_evacuation_options(evacuation_options(&request.evacuation_options))
}

/// A VM that is left in place.
pub fn staying(one: StayingVm) -> v1::StayingVm {
    let StayingVm { vm, host, why, .. } = one;
    let host = host.map(|host| host.to_string()).unwrap_or_default();
    v1::StayingVm { vm: vm.to_string(), host, reason: why }
}

/// Moves as they would be.
fn planned(shown: &Published, moves: &[Move]) -> v1::Evacuation {
    let migrations = moves.iter().map(|step| v1::Migration {
        vm: step.vm.to_string(),
        source_host: step.source.to_string(),
        source_rack: shown.rack_of(&step.source).to_string(),
        target_host: step.target.to_string(),
        target_rack: shown.rack_of(&step.target).to_string(),
        memory_bytes: step.memory_bytes,
        phase: v1::Phase::Queued.into(),
        ..v1::Migration::default()
    });
    let vms = moves.len() as u32;
    let totals = v1::EvacuationTotals {
        vms,
        queued: vms,
        memory_bytes: moves.iter().map(|step| step.memory_bytes).sum(),
        ..v1::EvacuationTotals::default()
    };
    v1::Evacuation {
        migrations: migrations.collect(),
        totals: Some(totals),
        ..v1::Evacuation::default()
    }
}

/// A host as its message.
pub fn host(view: HostView) -> v1::Host {
    let (listed, listed_rack) = match view.listed {
        Listed::NoInventory => (v1::Listed::Unspecified, String::new()),
        Listed::Yes => (v1::Listed::Yes, String::new()),
        Listed::No => (v1::Listed::No, String::new()),
        Listed::Elsewhere(rack) => (v1::Listed::Elsewhere, rack.to_string()),
    };
    v1::Host {
        left_image_bytes: view.left_image_bytes,
        manager_note: view.manager_note.unwrap_or_default().to_owned(),
        name: view.name.to_string(),
        rack: view.rack.to_string(),
        host_id: view.id.0,
        page_addr: view.page_addr,
        memory_bytes: view.memory_bytes,
        memory_free_bytes: view.memory_free_bytes,
        connected: view.connection.is_some(),
        agent_version: view.agent_version,
        vms: view.vms,
        outgoing: view.outgoing,
        incoming: view.incoming,
        cordoned: view.cordoned,
        cordon: view.cordon.map(|it| v1::Cordon {
            by: it.by.unwrap_or_default(),
            reason: it.reason.unwrap_or_default(),
            since_unix_ms: it.since_unix_ms.unwrap_or_default(),
        }),
        listed: listed.into(),
        listed_rack,
        declared_dead: view.declared_dead,
        cards: view.cards.into_iter().map(Into::into).collect(),
        installation_id: view.installation.map(|it| it.to_string()).unwrap_or_default(),
    }
}

/// A problem as its message.
pub fn problem(problem: Problem) -> v1::Problem {
    let Problem { kind, host, vm, cause, fix, repairable } = problem;
    let code = v1::ProblemCode::from(kind);
    let vm = vm.map(|vm| vm.to_string()).unwrap_or_default();
    v1::Problem { code: code.into(), host: host.to_string(), vm, cause, fix, repairable }
}

/// A VM with every copy of it as its message.
pub fn vm_detail(detail: VmDetail<'_>, calendar: &Calendar) -> v1::GetVmResponse {
    let VmDetail { vm: view, copies, migration: moves, problems, specs } = detail;
    v1::GetVmResponse {
        vm: Some(vm(view)),
        copies: copies.into_iter().map(|one| copy(one, calendar)).collect(),
        migration: moves.as_ref().map(|one| migration(one, calendar)),
        problems: problems.into_iter().map(problem).collect(),
        specs: Some(v1::VmSpecs {
            registered_toml: specs.registered.map(String::from).unwrap_or_default(),
            reported_toml: specs.reported.unwrap_or_default(),
        }),
        ..v1::GetVmResponse::default()
    }
}

fn copy(view: CopyView, calendar: &Calendar) -> v1::VmCopy {
    let here = v1::VmCopy {
        host: view.host.to_string(),
        rack: view.rack.to_string(),
        role: v1::CopyRole::from(view.role).into(),
        connected: view.connected,
        since_unix_ms: calendar.present().unix_ms(view.since),
        generation: view.generation.map_or(0, |generation| generation.0),
        ..v1::VmCopy::default()
    };
    let Some(listed) = view.listed else { return here };
    v1::VmCopy {
        run_state: v1::RunState::from(listed.run_state).into(),
        migration_id: listed.migration.map(|id| id.to_string()).unwrap_or_default(),
        memory_bytes: listed.memory_bytes,
        qemu_version: listed.qemu_version,
        machine_type: listed.machine_type,
        may_have_run: listed.may_have_run,
        ..here
    }
}

/// A VM as its message.
pub fn vm(view: VmView) -> v1::Vm {
    let ownership = match view.standing {
        OwnerState::Stable => v1::Ownership::Stable,
        OwnerState::Moving(_) => v1::Ownership::Moving,
        OwnerState::Committed { .. } => v1::Ownership::Committed,
    };
    let condition = v1::VmCondition::from(view.condition);
    v1::Vm {
        managed: view.is_managed,
        labels: view.labels.as_deref().cloned().into_iter().flatten().collect(),
        dedup_domain: view.dedup_domain.as_ref().map_or(NONE, DedupDomain::as_str).to_owned(),
        name: view.name.to_string(),
        host: view.owner.to_string(),
        rack: view.rack.to_string(),
        memory_bytes: view.memory_bytes,
        generation: view.generation.0,
        ownership: ownership.into(),
        condition: condition.into(),
        migration_id: view.migration.map(|id| id.to_string()).unwrap_or_default(),
        qemu_version: view.qemu_version,
        machine_type: view.machine_type,
    }
}
