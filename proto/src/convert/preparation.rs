//! Conversion of the orders, reports and views of preparations.

use rackferry_model::{
    Crossing, DedupDomain, HostName, MigrationId, VmName,
    preparation::{
        HeldReport, HoldOrder, PreparationReport, Preparations, PreparedVm, Round, RoundReport,
        SendOrder,
    },
    view::{self, Received},
};

use super::{Invalid, all, name, readable, word};
use crate::v1;

/// The longest reason for which a round fails or is refused.
const REASON_LIMIT: usize = 1000;

impl From<PreparedVm> for v1::PreparedVm {
    fn from(vm: PreparedVm) -> Self {
        Self {
            name: vm.name.to_string(),
            kind: v1::PreparedKind::from(vm.kind).into(),
            uuid: vm.uuid,
            dedup_domain: vm.domain.map(|domain| domain.to_string()),
        }
    }
}

/// None if the VM is of a kind that only a later version can prepare.
fn prepared_vm(vm: Option<v1::PreparedVm>) -> Option<PreparedVm> {
    let vm = vm?;
    Some(PreparedVm {
        kind: word(vm.kind)?,
        name: VmName::new(vm.name),
        uuid: vm.uuid,
        domain: vm.dedup_domain.map(DedupDomain::named),
    })
}

impl From<Preparations> for v1::Preparations {
    fn from(Preparations { holds, sends }: Preparations) -> Self {
        let hold = |order: HoldOrder| v1::HoldOrder {
            vm: Some(order.vm.into()),
            source_host: order.source.to_string(),
            memory_bytes: order.memory_bytes,
            lasts_ms: order.lasts_ms,
            session: order.session.map(|session| session.0),
        };
        let round = |round: Round| v1::PreparationRound {
            session: round.session.0,
            crossing: round.crossing.0,
            target: Some((&round.target).into()),
            bytes_per_second: round.rate,
        };
        let send = |order: SendOrder| v1::SendOrder {
            vm: Some(order.vm.into()),
            round: order.round.map(round),
        };
        Self {
            holds: holds.into_iter().map(hold).collect(),
            sends: sends.into_iter().map(send).collect(),
        }
    }
}

impl From<v1::Preparations> for Preparations {
    fn from(v1::Preparations { holds, sends }: v1::Preparations) -> Self {
        let hold = |order: v1::HoldOrder| {
            Some(HoldOrder {
                vm: prepared_vm(order.vm)?,
                source: HostName::new(order.source_host),
                memory_bytes: order.memory_bytes,
                lasts_ms: order.lasts_ms,
                session: order.session.map(MigrationId),
            })
        };
        let round = |round: v1::PreparationRound| {
            Some(Round {
                session: MigrationId(round.session),
                crossing: Crossing(round.crossing),
                target: round.target?.into(),
                rate: round.bytes_per_second,
            })
        };
        let send = |order: v1::SendOrder| {
            Some(SendOrder { vm: prepared_vm(order.vm)?, round: order.round.and_then(round) })
        };
        Self {
            holds: holds.into_iter().filter_map(hold).collect(),
            sends: sends.into_iter().filter_map(send).collect(),
        }
    }
}

impl From<PreparationReport> for v1::PreparationReport {
    fn from(report: PreparationReport) -> Self {
        let held = |held: HeldReport| v1::HeldReport {
            vm: held.vm.to_string(),
            session: held.session.map(|session| session.0),
            refusal: held.refusal,
            age_ms: held.age_ms,
            figures: Some(held.figures.into()),
        };
        let round = |round: RoundReport| v1::RoundReport {
            vm: round.vm.to_string(),
            session: round.session.0,
            ended: round.end.is_some(),
            failure: round.end.and_then(Result::err),
            figures: Some(round.figures.into()),
        };
        Self {
            held: report.held.into_iter().map(held).collect(),
            rounds: report.rounds.into_iter().map(round).collect(),
        }
    }
}

impl TryFrom<v1::PreparationReport> for PreparationReport {
    type Error = Invalid;

    fn try_from(report: v1::PreparationReport) -> Result<Self, Invalid> {
        let line = |text: String| readable(text.replace('\n', " "), REASON_LIMIT);
        let held = |held: v1::HeldReport| {
            Ok(HeldReport {
                vm: VmName::new(name(held.vm, "vm")?),
                session: held.session.map(MigrationId),
                refusal: line(held.refusal),
                age_ms: held.age_ms,
                figures: held.figures.unwrap_or_default().into(),
            })
        };
        let round = |round: v1::RoundReport| {
            let end = round.failure.map(line).map_or(Ok(()), Err);
            Ok(RoundReport {
                vm: VmName::new(name(round.vm, "vm")?),
                session: MigrationId(round.session),
                end: round.ended.then_some(end),
                figures: round.figures.unwrap_or_default().into(),
            })
        };
        Ok(Self {
            held: report.held.into_iter().map(held).collect::<Result<_, Invalid>>()?,
            rounds: report.rounds.into_iter().map(round).collect::<Result<_, Invalid>>()?,
        })
    }
}

impl From<v1::Preparation> for view::Preparation {
    fn from(one: v1::Preparation) -> Self {
        Self {
            id: one.id,
            sources: one.sources,
            targets: one.targets,
            state: Received(word(one.state)),
            created_unix_ms: one.created_unix_ms,
            ends_unix_ms: one.ends_unix_ms,
            every_ms: one.every_ms,
            link_limits: all(one.link_limits),
            fresh_unix_ms: one.fresh_unix_ms,
            held: one.held.unwrap_or_default().into(),
            round: one.round.unwrap_or_default().into(),
            rounds: one.rounds,
            wire_bytes: one.wire_bytes,
            vms: all(one.vms),
            left_out: all(one.left_out),
            forecast: one.forecast.map(Into::into),
        }
    }
}

impl From<v1::PreparationVm> for view::PreparationVm {
    fn from(one: v1::PreparationVm) -> Self {
        Self {
            vm: one.vm,
            kind: Received(word(one.kind)),
            source_host: one.source_host,
            target_host: one.target_host,
            state: Received(word(one.state)),
            reason: Some(one.reason).filter(|reason| !reason.is_empty()),
            fresh_unix_ms: one.fresh_unix_ms,
            held: one.held.unwrap_or_default().into(),
            round: one.round.unwrap_or_default().into(),
        }
    }
}
