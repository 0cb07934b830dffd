//! Conversion of duties, reports and views of protected VMs.

use rackferry_model::protection::{
    Duty, Protection, Recovery, ReplicaOrigin, ReplicaReport, Restart,
};
use rackferry_model::view::Received;
use rackferry_model::{Crossing, Generation, HostName, MigrationId, VmName};

use super::{Invalid, name, older, readable, word};
use crate::v1;

/// A reason becomes part of a record.
pub(super) const REASON_LIMIT: usize = 500;

impl From<v1::GetRecoveryResponse> for Recovery {
    fn from(answer: v1::GetRecoveryResponse) -> Self {
        let restart = |v1::Restart { vm, state, host, reason }| Restart {
            vm,
            state: Received(word(state)),
            host,
            reason,
        };
        Self {
            over: answer.over,
            not_fenced: Some(answer.not_fenced).filter(|why| !why.is_empty()),
            restarts: answer.restarts.into_iter().map(restart).collect(),
        }
    }
}

impl From<Duty> for v1::Duty {
    fn from(duty: Duty) -> Self {
        Self {
            vm: duty.vm.to_string(),
            session: duty.session.0,
            task: v1::ReplicaTask::from(duty.task).into(),
            mode: v1::ProtectionMode::from(duty.mode).into(),
            budget_percent: duty.budget_percent,
            peer: Some((&duty.peer).into()),
            crossing: duty.crossing.0,
            device_writer: duty
                .device_writer
                .map(v1::DeviceWriter::from)
                .unwrap_or_default()
                .into(),
            runs_elsewhere: duty.runs_elsewhere,
            awaits_host: duty.awaits_host,
            generation: duty.generation.0,
            incarnation: duty.incarnation,
            spec_toml: duty.spec_toml,
            cpu_properties: duty.cpu_properties,
        }
    }
}

impl TryFrom<v1::Duty> for Duty {
    type Error = Invalid;

    fn try_from(duty: v1::Duty) -> Result<Self, Invalid> {
        Ok(Self {
            vm: VmName::new(name(duty.vm, "vm")?),
            session: MigrationId(duty.session),
            task: word(duty.task).ok_or(Invalid("task"))?,
            mode: word(duty.mode).ok_or(Invalid("mode"))?,
            budget_percent: duty.budget_percent,
            peer: duty.peer.ok_or(Invalid("peer"))?.into(),
            crossing: Crossing(duty.crossing),
            device_writer: word(duty.device_writer),
            runs_elsewhere: duty.runs_elsewhere,
            awaits_host: duty.awaits_host,
            generation: Generation(duty.generation),
            incarnation: duty.incarnation,
            spec_toml: duty.spec_toml,
            cpu_properties: duty.cpu_properties,
        })
    }
}

impl From<ReplicaReport> for v1::Replica {
    fn from(report: ReplicaReport) -> Self {
        Self {
            vm: report.vm.to_string(),
            session: report.session.0,
            state: v1::ReplicaState::from(report.state).into(),
            reason: report.reason,
            cause: v1::ReplicaCause::from(report.cause).into(),
            age_ms: report.age_ms,
            has_devices: report.has_devices,
            origin: report.origin.map(Into::into),
            figures: Some(report.figures.into()),
        }
    }
}

impl TryFrom<v1::Replica> for ReplicaReport {
    type Error = Invalid;

    fn try_from(report: v1::Replica) -> Result<Self, Invalid> {
        Ok(Self {
            vm: VmName::new(name(report.vm, "vm")?),
            session: MigrationId(report.session),
            state: word(report.state).ok_or(Invalid("state"))?,
            cause: older::replica_cause(report.cause, &report.reason),
            reason: readable(report.reason.replace('\n', " "), REASON_LIMIT),
            age_ms: report.age_ms,
            has_devices: report.has_devices,
            origin: report.origin.map(TryInto::try_into).transpose()?,
            figures: report.figures.unwrap_or_default().into(),
        })
    }
}

impl From<ReplicaOrigin> for v1::ReplicaOrigin {
    fn from(ReplicaOrigin { incarnation, peer, role }: ReplicaOrigin) -> Self {
        Self { incarnation, peer: peer.to_string(), role: v1::ReplicaRole::from(role).into() }
    }
}

impl TryFrom<v1::ReplicaOrigin> for ReplicaOrigin {
    type Error = Invalid;

    fn try_from(origin: v1::ReplicaOrigin) -> Result<Self, Invalid> {
        Ok(Self {
            incarnation: origin.incarnation,
            peer: HostName::new(name(origin.peer, "peer")?),
            role: word(origin.role).ok_or(Invalid("role"))?,
        })
    }
}

impl From<Protection> for v1::Protection {
    fn from(view: Protection) -> Self {
        Self {
            vm: view.vm.to_string(),
            mode: view.mode.0.map(v1::ProtectionMode::from).unwrap_or_default().into(),
            budget_percent: view.budget_percent,
            state: view.state.0.map(v1::ProtectionState::from).unwrap_or_default().into(),
            host: view.host.to_string(),
            backup_host: view.backup_host.map(|host| host.to_string()),
            checkpoint_age_ms: view.checkpoint_age_ms,
            reason: view.reason,
            figures: Some(view.figures.into()),
        }
    }
}

impl From<v1::Protection> for Protection {
    fn from(view: v1::Protection) -> Self {
        Self {
            vm: VmName::new(view.vm),
            mode: Received(word(view.mode)),
            budget_percent: view.budget_percent,
            state: Received(word(view.state)),
            host: HostName::new(view.host),
            backup_host: view.backup_host.map(HostName::new),
            checkpoint_age_ms: view.checkpoint_age_ms,
            reason: view.reason,
            figures: view.figures.unwrap_or_default().into(),
        }
    }
}
