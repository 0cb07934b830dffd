//! Conversion of agents' reports. What people read of them is bounded, and has no control
//! characters.

use std::collections::HashMap;

use rackferry_model::{
    BootId, Generation, HostName, Installation, MigrationId, Phase, ProblemCode, RackName,
    RunState, VmName,
    control::{
        Activity, Devices, Hello, HostProblem, LeftImages, Progress, STRANGERS_NAMED, Said,
        SessionEnd, SessionFigures, Strangers, VmReport,
    },
    name::RECEIVED_NAME_LIMIT,
    view::Card,
};

use super::{FromNumber, Invalid, group, migration, name, readable, word};
use crate::v1::{self, connect_request::Message};

/// The longest reason for the end of a session: records keep it, and 2 KiB of it may be a QEMU's
/// log.
const REASON_LIMIT: usize = 4000;
/// The longest cause or fix of a host's problem. With [`STRANGERS_NAMED`] it bounds a report.
const PROBLEM_LIMIT: usize = 1500;
/// The longest version, machine type or digest.
const WORD_LIMIT: usize = 128;
/// Most kinds of devices of a host.
const KINDS_LIMIT: usize = 256;
/// Left images that the disks of one host continue. Further ones are not deleted.
const CONTINUED_LIMIT: usize = 1 << 16;

impl From<Hello> for v1::Hello {
    fn from(hello: Hello) -> Self {
        Self {
            host: hello.host.to_string(),
            rack: hello.rack.to_string(),
            page_addr: hello.page_addr,
            memory_bytes: hello.memory_bytes,
            agent_version: hello.agent_version,
            dedup_domains: hello.dedup_domains,
            boot_id: hello.boot.to_string(),
            installation_id: hello.installation.map(|one| one.to_string()).unwrap_or_default(),
            vms: hello.vms.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::Hello> for Hello {
    type Error = Invalid;

    fn try_from(hello: v1::Hello) -> Result<Self, Invalid> {
        Ok(Self {
            host: HostName::new(name(hello.host, "host")?),
            rack: RackName::new(name(hello.rack, "rack")?),
            page_addr: name(hello.page_addr, "page_addr")?,
            memory_bytes: hello.memory_bytes,
            agent_version: readable(hello.agent_version, WORD_LIMIT),
            dedup_domains: hello.dedup_domains,
            boot: BootId::new(name(hello.boot_id, "boot_id")?),
            installation: match hello.installation_id {
                none if none.is_empty() => None,
                id => Some(Installation::new(name(id, "installation_id")?)),
            },
            vms: hello.vms.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        })
    }
}

impl From<VmReport> for v1::VmState {
    fn from(vm: VmReport) -> Self {
        Self {
            name: vm.name.to_string(),
            memory_bytes: vm.memory_bytes,
            run_state: v1::RunState::from(vm.run_state).into(),
            migration_id: vm.migration.map(|id| id.to_string()).unwrap_or_default(),
            qemu_version: vm.qemu_version,
            machine_type: vm.machine_type,
            spec_toml: vm.spec_toml.into(),
            copied_disk_bytes: vm.copied_disk_bytes,
            may_have_run: vm.may_have_run,
            destroyed: vm.destroyed,
            powered_off: vm.powered_off,
            cpu_properties: vm.cpu_properties.to_vec(),
            details_apart: false,
            devices: vm.devices.into_iter().collect(),
            migrating_devices: vm.migrating_devices,
            uuid: vm.uuid.unwrap_or_default(),
            post_copy: vm.post_copy.map_or(0, |part| v1::PostCopyPart::from(part).into()),
            moves_paused: vm.moves_paused,
        }
    }
}

impl TryFrom<v1::VmState> for VmReport {
    type Error = Invalid;

    fn try_from(vm: v1::VmState) -> Result<Self, Invalid> {
        Ok(Self {
            name: VmName::new(name(vm.name, "vm name")?),
            memory_bytes: vm.memory_bytes,
            // Unspecified, or a state of a later version: there may be a process, and this version
            // cannot tell what it does.
            run_state: word(vm.run_state).unwrap_or(RunState::Unknown),
            migration: match vm.migration_id.as_str() {
                "" => None,
                id => Some(migration(id)?),
            },
            qemu_version: readable(vm.qemu_version, WORD_LIMIT),
            machine_type: readable(vm.machine_type, WORD_LIMIT),
            spec_toml: vm.spec_toml.into(),
            copied_disk_bytes: vm.copied_disk_bytes,
            may_have_run: vm.may_have_run,
            destroyed: vm.destroyed,
            powered_off: vm.powered_off,
            cpu_properties: vm.cpu_properties.into(),
            devices: devices(&vm.devices),
            migrating_devices: vm.migrating_devices,
            uuid: uuid(&vm.uuid),
            post_copy: word(vm.post_copy),
            moves_paused: vm.moves_paused,
        })
    }
}

/// A UUID as libvirt prints it, so that equal ones have equal texts; none if this is no UUID.
fn uuid(text: &str) -> Option<String> {
    let digits = text.replace('-', "").to_ascii_lowercase();
    if digits.len() != 32 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    Some([0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &digits[part]).join("-"))
}

/// Devices as an agent lists them.
pub fn devices(listed: &HashMap<String, u32>) -> Devices {
    let kinds = listed.iter().map(|(kind, count)| (readable(kind.clone(), WORD_LIMIT), *count));
    kinds.take(KINDS_LIMIT).collect()
}

/// Cards as an agent lists them.
pub fn cards(listed: &[v1::Card]) -> Vec<Card> {
    let text = |text: &String| readable(text.replace('\n', " "), WORD_LIMIT);
    let card = |card: &v1::Card| Card {
        kind: text(&card.kind),
        address: text(&card.address),
        interface: text(&card.interface),
        model: text(&card.model),
        driver: text(&card.driver),
        firmware: text(&card.firmware),
        link_up: card.link_up,
        functions: card.functions,
        free: card.free,
        iommu_groups: card.iommu_groups.iter().copied().take(KINDS_LIMIT).collect(),
    };
    listed.iter().take(KINDS_LIMIT).map(card).collect()
}

/// Everything on a host: [`Said::Report`], [`Said::Strangers`], [`Said::Devices`] and
/// [`Said::Cards`] in one message.
pub fn host_report(
    free: u64,
    vms: Vec<VmReport>,
    strangers: Strangers,
    free_devices: Devices,
    cards: Vec<Card>,
) -> v1::HostReport {
    v1::HostReport {
        memory_free_bytes: free,
        vms: vms.into_iter().map(Into::into).collect(),
        other_qemus: strangers.count,
        other_qemu_names: strangers.names,
        other_qemu_managers: strangers.managers.into_iter().collect(),
        other_qemu_uuids: strangers.uuids.into_iter().collect(),
        other_qemus_in_containers: strangers.contained.into_iter().collect(),
        left_image_bytes: strangers.left_images.bytes,
        left_image_problems: strangers.left_images.problems,
        continued_images: strangers.left_images.continued.into_iter().collect(),
        domains_off: strangers.off,
        moves_definitions: strangers.moves_definitions,
        domains_unknown: strangers.domains_unknown,
        domain_off_uuids: strangers.off_uuids.into_iter().collect(),
        free_devices: free_devices.into_iter().collect(),
        cards: cards.into_iter().map(Into::into).collect(),
        samples: None,
        problems: strangers.problems.into_iter().take(STRANGERS_NAMED).map(Into::into).collect(),
    }
}

impl From<HostProblem> for v1::HostProblem {
    fn from(HostProblem { code, vm, cause, fix }: HostProblem) -> Self {
        let vm = vm.map(|vm| vm.to_string()).unwrap_or_default();
        Self { code: v1::ProblemCode::from(code).into(), vm, cause, fix }
    }
}

impl From<&v1::HostProblem> for HostProblem {
    fn from(problem: &v1::HostProblem) -> Self {
        let line = |text: &str, limit| readable(text.replace('\n', " "), limit);
        let vm = Some(line(&problem.vm, RECEIVED_NAME_LIMIT)).filter(|vm| !vm.is_empty());
        Self {
            // A newer agent's problem is shown even if its code is unknown here.
            code: ProblemCode::from_number(problem.code).unwrap_or(ProblemCode::Leftover),
            vm: vm.map(VmName::new),
            cause: line(&problem.cause, PROBLEM_LIMIT),
            fix: line(&problem.fix, PROBLEM_LIMIT),
        }
    }
}

impl From<&v1::HostReport> for Strangers {
    fn from(report: &v1::HostReport) -> Self {
        let clean = |name: &String| readable(name.replace('\n', " "), RECEIVED_NAME_LIMIT);
        let read = |names: &[String]| -> Vec<String> {
            names.iter().take(STRANGERS_NAMED).map(clean).collect()
        };
        let uuids = |names: &[String], all: &HashMap<String, String>| {
            let of = |name| Some((clean(name), uuid(all.get(name)?)?));
            names.iter().take(STRANGERS_NAMED).filter_map(of).collect()
        };
        let named = report.other_qemu_names.iter().take(STRANGERS_NAMED);
        let manager = |name| Some((clean(name), clean(report.other_qemu_managers.get(name)?)));
        let problems = report.left_image_problems.iter().take(STRANGERS_NAMED);
        let problems = problems.map(|it| readable(it.replace('\n', " "), REASON_LIMIT)).collect();
        let continued = report.continued_images.iter().copied().take(CONTINUED_LIMIT).collect();
        Self {
            count: report.other_qemus,
            names: read(&report.other_qemu_names),
            managers: named.filter_map(manager).collect(),
            left_images: LeftImages { bytes: report.left_image_bytes, problems, continued },
            off: read(&report.domains_off),
            moves_definitions: report.moves_definitions,
            domains_unknown: report.domains_unknown,
            uuids: uuids(&report.other_qemu_names, &report.other_qemu_uuids),
            off_uuids: uuids(&report.domains_off, &report.domain_off_uuids),
            contained: read(&report.other_qemus_in_containers).into_iter().collect(),
            problems: report.problems.iter().take(STRANGERS_NAMED).map(Into::into).collect(),
        }
    }
}

/// The message that says this; none for what [`host_report`] says.
pub fn message(said: Said) -> Option<Message> {
    let of = |id: MigrationId| id.to_string();
    Some(match said {
        Said::Report { .. } | Said::Strangers(_) | Said::Devices(_) | Said::Cards(_) => {
            return None;
        }
        Said::Guest(vm, report) => Message::GuestReport(group::message(&vm, report)),
        Said::Prepared(report) => Message::PreparationReport(report.into()),
        Said::Carrier(report) => Message::CarrierReport(report.into()),
        Said::Replicas(all) => {
            Message::Replicas(v1::Replicas { replicas: all.into_iter().map(Into::into).collect() })
        }
        Said::AwaitsGroup(id) => Message::AwaitsGroup(v1::AwaitsGroup { migration_id: of(id) }),
        Said::TargetReady(id) => Message::TargetReady(v1::TargetReady { migration_id: of(id) }),
        Said::Progress(id, progress) => {
            Message::Progress(v1::MigrationProgress { migration_id: of(id), ..progress.into() })
        }
        Said::CommitRequest(id, Generation(generation)) => {
            Message::CommitRequest(v1::CommitRequest { migration_id: of(id), generation })
        }
        Said::SourceStopped(id) => {
            Message::SourceStopped(v1::SourceStopped { migration_id: of(id) })
        }
        Said::TargetRunning(id) => {
            Message::TargetRunning(v1::TargetRunning { migration_id: of(id) })
        }
        Said::Ended(id, end) => {
            Message::Ended(v1::MigrationEnded { migration_id: of(id), ..end.into() })
        }
        Said::TargetDiscarded(id) => {
            Message::TargetDiscarded(v1::TargetDiscarded { migration_id: of(id) })
        }
        Said::SwitchoverRequest(id) => {
            Message::SwitchoverRequest(v1::SwitchoverRequest { migration_id: of(id) })
        }
    })
}

impl TryFrom<Message> for Said {
    type Error = Invalid;

    fn try_from(message: Message) -> Result<Self, Invalid> {
        Ok(match message {
            Message::Hello(_) => return Err(Invalid("message: a second hello")),
            Message::CheckReport(_)
            | Message::VmContent(_)
            | Message::HostDetails(_)
            | Message::Redefined(_)
            | Message::Farewell(_) => {
                return Err(Invalid("message: not for the fleet"));
            }
            Message::HostReport(report) => Self::Report {
                memory_free_bytes: report.memory_free_bytes,
                vms: report.vms.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            },
            Message::GuestReport(said) => {
                let (vm, report) = group::report(said)?;
                Self::Guest(vm, report)
            }
            Message::PreparationReport(said) => Self::Prepared(said.try_into()?),
            Message::CarrierReport(said) => Self::Carrier(said.try_into()?),
            Message::Replicas(said) => Self::Replicas(
                said.replicas.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            ),
            Message::AwaitsGroup(said) => Self::AwaitsGroup(migration(&said.migration_id)?),
            Message::TargetReady(said) => Self::TargetReady(migration(&said.migration_id)?),
            Message::Progress(said) => Self::Progress(migration(&said.migration_id)?, said.into()),
            Message::CommitRequest(said) => {
                Self::CommitRequest(migration(&said.migration_id)?, Generation(said.generation))
            }
            Message::SourceStopped(said) => Self::SourceStopped(migration(&said.migration_id)?),
            Message::TargetRunning(said) => Self::TargetRunning(migration(&said.migration_id)?),
            Message::Ended(said) => Self::Ended(migration(&said.migration_id)?, said.try_into()?),
            Message::TargetDiscarded(said) => Self::TargetDiscarded(migration(&said.migration_id)?),
            Message::SwitchoverRequest(said) => {
                Self::SwitchoverRequest(migration(&said.migration_id)?)
            }
        })
    }
}

/// Without its migration.
impl From<Progress> for v1::MigrationProgress {
    fn from(progress: Progress) -> Self {
        let phase = match progress.activity {
            Activity::Copying => v1::Phase::Copying,
            Activity::Verifying => v1::Phase::Verifying,
            Activity::Switching => v1::Phase::Switching,
        };
        Self {
            migration_id: String::new(),
            phase: phase.into(),
            pass1_ratio: progress.pass1_ratio,
            round: progress.round,
            remaining_bytes: progress.remaining_bytes,
            dirty_bytes_per_second: progress.dirty_bytes_per_second,
            send_bytes_per_second: progress.send_bytes_per_second,
            counters: Some(progress.counters.into()),
            predicted_stop_ms: progress.predicted_stop_ms,
            stop_limit_ms: progress.stop_limit_ms,
        }
    }
}

impl From<v1::MigrationProgress> for Progress {
    fn from(said: v1::MigrationProgress) -> Self {
        let activity = match word(said.phase) {
            Some(Phase::Switching | Phase::Announcing) => Activity::Switching,
            Some(Phase::Verifying) => Activity::Verifying,
            _ => Activity::Copying,
        };
        Self {
            activity,
            // Neither NaN nor beyond the whole.
            pass1_ratio: if said.pass1_ratio >= 0.0 { said.pass1_ratio.min(1.0) } else { 0.0 },
            round: said.round,
            remaining_bytes: said.remaining_bytes,
            dirty_bytes_per_second: said.dirty_bytes_per_second,
            send_bytes_per_second: said.send_bytes_per_second,
            counters: said.counters.unwrap_or_default().into(),
            predicted_stop_ms: said.predicted_stop_ms,
            stop_limit_ms: said.stop_limit_ms,
        }
    }
}

/// Without its migration.
impl From<SessionEnd> for v1::MigrationEnded {
    fn from(end: SessionEnd) -> Self {
        let ended = Self {
            outcome: v1::Outcome::from(end.outcome).into(),
            reason: end.reason,
            counters: Some(end.counters.into()),
            memory_digest: end.memory_digest,
            not_converged: end.not_converged,
            powered_off: end.powered_off,
            ..Self::default()
        };
        ended.with_session_figures(end.figures)
    }
}

impl TryFrom<v1::MigrationEnded> for SessionEnd {
    type Error = Invalid;

    fn try_from(ended: v1::MigrationEnded) -> Result<Self, Invalid> {
        Ok(Self {
            outcome: word(ended.outcome).ok_or(Invalid("outcome"))?,
            figures: ended.session_figures(),
            reason: readable(ended.reason, REASON_LIMIT),
            counters: ended.counters.unwrap_or_default().into(),
            memory_digest: readable(ended.memory_digest, WORD_LIMIT),
            not_converged: ended.not_converged,
            powered_off: ended.powered_off,
        })
    }
}

/// Both messages have the figures as fields of their own, under the names of [`SessionFigures`].
macro_rules! session_figures {
    ($($message:ident)*) => {$(
        impl v1::$message {
            /// The figures of the source session.
            pub fn session_figures(&self) -> SessionFigures {
                let Self { qemu_downtime_ms, blackout_ms, post_copy_pages, post_copy_wait_ms, .. } =
                    *self;
                SessionFigures { qemu_downtime_ms, blackout_ms, post_copy_pages, post_copy_wait_ms }
            }

            /// The message with these figures.
            #[must_use]
            pub fn with_session_figures(self, figures: SessionFigures) -> Self {
                let SessionFigures { qemu_downtime_ms, blackout_ms, post_copy_pages, post_copy_wait_ms } =
                    figures;
                Self { qemu_downtime_ms, blackout_ms, post_copy_pages, post_copy_wait_ms, ..self }
            }
        }
    )*};
}

session_figures! { MigrationEnded Migration }
