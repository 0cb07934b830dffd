//! Conversion of a coordinator's orders.

use rackferry_model::{
    Compress, Crossing, DedupDomain, DedupDomains, Generation, HostId, HostName, MigrationId,
    MoveOptions, VmName,
    control::{Hold, Member, Order, PrepareTarget, StartSource},
};

use super::{Invalid, migration};
use crate::v1::{self, connect_response::Message};

/// A welcome says more: its coordinator adds the key of the dedup domain, and the cluster.
impl From<Order> for Message {
    fn from(order: Order) -> Self {
        match order {
            Order::Welcome(HostId(host_id)) => {
                Self::Welcome(v1::Welcome { host_id, ..v1::Welcome::default() })
            }
            Order::KeepDead(id, Generation(generation)) => {
                Self::KeepDead(v1::KeepDead { migration_id: id.to_string(), generation })
            }
            Order::ForgetVm(vm) => Self::ForgetVm(v1::ForgetVm { vm: vm.to_string() }),
            Order::RackView { epoch, members, open, storage } => Self::RackView(v1::RackView {
                epoch,
                members: members.iter().map(Into::into).collect(),
                open_crossings: open.iter().map(|crossing| crossing.0).collect(),
                storage: storage.to_vec(),
            }),
            Order::PrepareTarget(order) => Self::PrepareTarget(order.into()),
            Order::StartSource(order) => Self::StartSource(order.into()),
            Order::SetRate(id, rate) => Self::SetRate(v1::SetRate {
                migration_id: id.to_string(),
                bytes_per_second: on_the_wire(rate),
            }),
            Order::ForceSwitchover(id) => {
                Self::ForceSwitchover(v1::ForceSwitchover { migration_id: id.to_string() })
            }
            Order::CommitDecision { migration, generation, refusal } => {
                Self::CommitDecision(v1::CommitDecision {
                    migration_id: migration.to_string(),
                    generation: generation.0,
                    granted: refusal.is_none(),
                    reason: refusal.unwrap_or_default(),
                })
            }
            Order::Cancel(id, reason) => {
                Self::Cancel(v1::CancelMigration { migration_id: id.to_string(), reason })
            }
            Order::ResumeTarget(id, Generation(generation)) => {
                Self::ResumeTarget(v1::ResumeTarget { migration_id: id.to_string(), generation })
            }
            Order::DiscardTarget(id, reason) => {
                Self::DiscardTarget(v1::DiscardTarget { migration_id: id.to_string(), reason })
            }
            Order::SwitchoverGrant(id) => {
                Self::SwitchoverGrant(v1::SwitchoverGrant { migration_id: id.to_string() })
            }
            Order::ReleaseSource { migration, generation, resume } => {
                let migration_id = migration.to_string();
                let generation = generation.0;
                Self::ReleaseSource(v1::ReleaseSource { migration_id, generation, resume })
            }
            Order::EndLoan(id) => Self::EndLoan(v1::EndLoan { migration_id: id.to_string() }),
            Order::AbandonTarget(id, Generation(generation)) => {
                Self::AbandonTarget(v1::AbandonTarget { migration_id: id.to_string(), generation })
            }
            Order::Carriers(all) => {
                Self::Carriers(v1::Carriers { peers: all.iter().map(Into::into).collect() })
            }
            Order::Preparations(all) => Self::Preparations(all.into()),
            Order::Carry(order) => Self::Carry(order.into()),
            Order::DedupDomains(all) => Self::DedupDomains((&*all).into()),
            Order::Duties(all) => {
                Self::Duties(v1::Duties { duties: all.into_iter().map(Into::into).collect() })
            }
            Order::Guest(order) => Self::GuestOrder(order.into()),
            Order::GroupSuspended(id) => {
                Self::GroupSuspended(v1::GroupSuspended { migration_id: id.to_string() })
            }
        }
    }
}

impl TryFrom<Message> for Order {
    type Error = Invalid;

    fn try_from(message: Message) -> Result<Self, Invalid> {
        Ok(match message {
            Message::Welcome(o) => Self::Welcome(HostId(o.host_id)),
            Message::KeepDead(o) => {
                Self::KeepDead(migration(&o.migration_id)?, Generation(o.generation))
            }
            Message::ForgetVm(o) => Self::ForgetVm(VmName::new(o.vm)),
            Message::RackView(o) => Self::RackView {
                epoch: o.epoch,
                members: o.members.into_iter().map(Into::into).collect(),
                open: o.open_crossings.into_iter().map(Crossing).collect(),
                storage: o.storage.into(),
            },
            Message::PrepareTarget(o) => Self::PrepareTarget(o.try_into()?),
            Message::StartSource(o) => Self::StartSource(o.try_into()?),
            Message::SetRate(o) => {
                Self::SetRate(migration(&o.migration_id)?, rate(o.bytes_per_second))
            }
            Message::ForceSwitchover(o) => Self::ForceSwitchover(migration(&o.migration_id)?),
            Message::CommitDecision(o) => Self::CommitDecision {
                migration: migration(&o.migration_id)?,
                generation: Generation(o.generation),
                refusal: (!o.granted).then_some(o.reason),
            },
            Message::Cancel(o) => Self::Cancel(migration(&o.migration_id)?, o.reason),
            Message::ResumeTarget(o) => {
                Self::ResumeTarget(migration(&o.migration_id)?, Generation(o.generation))
            }
            Message::DiscardTarget(o) => Self::DiscardTarget(migration(&o.migration_id)?, o.reason),
            Message::SwitchoverGrant(o) => Self::SwitchoverGrant(migration(&o.migration_id)?),
            Message::ReleaseSource(o) => Self::ReleaseSource {
                migration: migration(&o.migration_id)?,
                generation: Generation(o.generation),
                resume: o.resume,
            },
            Message::EndLoan(o) => Self::EndLoan(migration(&o.migration_id)?),
            Message::AbandonTarget(o) => {
                Self::AbandonTarget(migration(&o.migration_id)?, Generation(o.generation))
            }
            Message::Carriers(o) => Self::Carriers(
                o.peers.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            ),
            Message::Preparations(o) => Self::Preparations(o.into()),
            Message::Carry(o) => Self::Carry(o.try_into()?),
            Message::DedupDomains(o) => Self::DedupDomains(DedupDomains::from(o).into()),
            Message::Duties(o) => {
                Self::Duties(o.duties.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?)
            }
            Message::GuestOrder(o) => Self::Guest(o.try_into()?),
            Message::GroupSuspended(o) => Self::GroupSuspended(migration(&o.migration_id)?),
            Message::Expelled(_)
            | Message::Coordinators(_)
            | Message::DefinitionOrder(_)
            | Message::RecoveryOrder(_)
            | Message::CheckSource(_)
            | Message::CheckTarget(_) => {
                return Err(Invalid("message: no order of the fleet"));
            }
        })
    }
}

impl From<PrepareTarget> for v1::PrepareTarget {
    fn from(order: PrepareTarget) -> Self {
        Self {
            compress_always: order.options.compress == Compress::Always,
            migration_id: order.migration.to_string(),
            session: order.migration.0,
            vm: order.vm.to_string(),
            generation: order.generation.0,
            source_host: order.source.map(|host| host.to_string()).unwrap_or_default(),
            spec_toml: order.spec_toml,
            cpu_properties: order.cpu_properties,
            memory_bytes: order.memory_bytes,
            options: Some(known_to_all(order.options).into()),
        }
    }
}

impl TryFrom<v1::PrepareTarget> for PrepareTarget {
    type Error = Invalid;

    fn try_from(order: v1::PrepareTarget) -> Result<Self, Invalid> {
        let asked = order.options.unwrap_or_default();
        // What a later version means by the others is for the source to know.
        let mut options = MoveOptions::try_from(asked)
            .unwrap_or(MoveOptions { verify: asked.verify, ..MoveOptions::default() });
        if order.compress_always {
            options.prefer_bytes();
        }
        Ok(Self {
            migration: session(&order.migration_id, order.session)?,
            vm: VmName::new(order.vm),
            generation: Generation(order.generation),
            source: (!order.source_host.is_empty()).then(|| HostName::new(order.source_host)),
            spec_toml: order.spec_toml,
            cpu_properties: order.cpu_properties,
            memory_bytes: order.memory_bytes,
            options,
        })
    }
}

/// Older agents refuse a mode that they do not know.
fn known_to_all(options: MoveOptions) -> MoveOptions {
    match options.compress {
        Compress::Always => MoveOptions { compress: Compress::Zstd, ..options },
        _ => options,
    }
}

impl From<StartSource> for v1::StartSource {
    fn from(order: StartSource) -> Self {
        Self {
            compress_always: order.options.compress == Compress::Always,
            migration_id: order.migration.to_string(),
            session: order.migration.0,
            vm: order.vm.to_string(),
            generation: order.generation.0,
            crossing: order.crossing.0,
            target_host_id: order.target.id.0,
            target_host: order.target.host.to_string(),
            target_page_addr: order.target.page_addr,
            options: Some(known_to_all(order.options).into()),
            bytes_per_second: on_the_wire(order.rate),
            hold: order.hold.map(|Hold { seed }| v1::Hold { seed }),
        }
    }
}

impl TryFrom<v1::StartSource> for StartSource {
    type Error = Invalid;

    fn try_from(order: v1::StartSource) -> Result<Self, Invalid> {
        let mut options = MoveOptions::try_from(order.options.unwrap_or_default())?;
        if order.compress_always {
            options.prefer_bytes();
        }
        Ok(Self {
            migration: session(&order.migration_id, order.session)?,
            vm: VmName::new(order.vm),
            generation: Generation(order.generation),
            crossing: Crossing(order.crossing),
            target: Member {
                id: HostId(order.target_host_id),
                host: HostName::new(order.target_host),
                page_addr: order.target_page_addr,
                receives: true,
            },
            options,
            rate: rate(order.bytes_per_second),
            hold: order.hold.map(|v1::Hold { seed }| Hold { seed }),
        })
    }
}

impl From<&DedupDomains> for v1::DedupDomains {
    fn from(all: &DedupDomains) -> Self {
        Self {
            is_one: all.is_one,
            vms: all.vms.iter().map(|(vm, its)| (vm.to_string(), its.to_string())).collect(),
            foreign: all.foreign.iter().map(|(id, its)| (id.clone(), its.to_string())).collect(),
        }
    }
}

impl From<v1::DedupDomains> for DedupDomains {
    fn from(all: v1::DedupDomains) -> Self {
        let vms = all.vms.into_iter().map(|(vm, its)| (VmName::new(vm), DedupDomain::named(its)));
        let foreign = all.foreign.into_iter().map(|(id, its)| (id, DedupDomain::named(its)));
        Self { is_one: all.is_one, vms: vms.collect(), foreign: foreign.collect() }
    }
}

impl From<&Member> for v1::RackMember {
    fn from(member: &Member) -> Self {
        Self {
            receives: Some(member.receives),
            host_id: member.id.0,
            host: member.host.to_string(),
            page_addr: member.page_addr.clone(),
        }
    }
}

impl From<v1::RackMember> for Member {
    fn from(member: v1::RackMember) -> Self {
        Self {
            id: HostId(member.host_id),
            host: HostName::new(member.host),
            page_addr: member.page_addr,
            // An earlier coordinator does not say which of them VMs are on their way to: then each
            // may fetch contents.
            receives: member.receives != Some(false),
        }
    }
}

/// The migration of a session, which has its number.
fn session(id: &str, session: u64) -> Result<MigrationId, Invalid> {
    migration(id).and_then(|id| if id.0 == session { Ok(id) } else { Err(Invalid("session")) })
}

/// In messages 0 stands for no limit; so nothing, which rounding may leave, is one byte.
fn on_the_wire(rate: Option<u64>) -> u64 {
    rate.map_or(0, |rate| rate.max(1))
}

fn rate(bytes_per_second: u64) -> Option<u64> {
    (bytes_per_second > 0).then_some(bytes_per_second)
}
