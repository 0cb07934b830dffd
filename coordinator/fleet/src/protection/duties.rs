//! Each host's list of duties, derived from the records.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{
    Crossing, HostId, HostName,
    control::{Member, Order},
    protection::{DeviceWriter, Duty, ReplicaTask},
};

use super::{devices::unheard_host, verdict::third_host};
use crate::{
    records::{OrphanStage, Pair, PairStage, ProtectionRecord},
    state::{Signal, State},
};

pub(super) fn send(state: &mut State, hosts: BTreeSet<HostName>) {
    let hosts = hosts.into_iter().filter(|host| can_protect(state, host));
    let mut lists: BTreeMap<_, Vec<Duty>> = hosts.map(|host| (host, Vec::new())).collect();
    if lists.is_empty() {
        return;
    }
    for record in state.store.protections().values() {
        for host in record.hosts().collect::<BTreeSet<_>>() {
            if let Some(list) = lists.get_mut(host) {
                list.extend(duty(state, record, host));
            }
        }
    }
    for (host, list) in lists {
        state.tell(&host, Order::Duties(list));
    }
    // Primaries need their rates.
    state.raise(Signal::ActivityChanged);
}

/// Its agent is connected, and knows duties.
pub(crate) fn can_protect(state: &State, host: &HostName) -> bool {
    state.reports.agents.get(host).is_some_and(|agent| agent.replicas.is_some())
}

/// Whether a third host runs the VM on the devices that its backup is about to roll back. The backup
/// then leaves the devices alone, unless it has sealed them.
pub(super) fn is_contested(state: &State, record: &ProtectionRecord, pair: &Pair) -> bool {
    pair.is_rolling_back() && third_host(state, record, pair).is_some()
}

/// Whether a backup that owns its VM must not seal the devices yet.
pub(super) fn awaits_host(state: &State, pair: &Pair) -> bool {
    pair.is_rolling_back() && unheard_host(state, pair).is_some()
}

fn duty(state: &State, record: &ProtectionRecord, host: &HostName) -> Option<Duty> {
    let vm = state.store.vm(&record.vm);
    let paused = |pair: &Pair| pair.is_handed_over.then_some(DeviceWriter::Paused);
    let device_writer = record.pair.as_ref().and_then(|pair| pair.device_writer.or(paused(pair)));
    let duty = |session, task, peer: &HostName, crossing| Duty {
        vm: record.vm.clone(),
        session,
        task,
        mode: record.mode,
        budget_percent: record.budget_percent,
        peer: Member {
            id: state.store.host(peer).map_or(HostId(0), |peer| peer.id),
            host: peer.clone(),
            page_addr: state.page_addr_of(peer).unwrap_or_default().to_owned(),
            receives: true,
        },
        crossing,
        device_writer: device_writer.or(Some(DeviceWriter::Active)),
        runs_elsewhere: false,
        awaits_host: false,
        generation: vm.map(|vm| vm.generation).unwrap_or_default(),
        spec_toml: String::new(),
        cpu_properties: Vec::new(),
        incarnation: Some(state.store.incarnation()),
    };
    if let Some(&session) = record.fenced.get(host) {
        return Some(duty(session, ReplicaTask::Remove, host, Crossing::default()));
    }
    for orphan in record.open_orphans() {
        let has_copy = state.replica(host, &record.vm, orphan.session).is_some();
        let (task, peer) = match orphan.stage {
            _ if !has_copy || planted!(state, OrphanReleased) => continue,
            // This keeps it as it is, also if it is paused.
            _ if *host == orphan.primary => (ReplicaTask::Replicate, &orphan.backup),
            OrphanStage::TakingOver(Some(task)) => (task, &orphan.primary),
            _ => continue,
        };
        return Some(duty(orphan.session, task, peer, Crossing::default()));
    }
    let pair = record.pair.as_ref().filter(|it| [&it.primary, &it.backup].contains(&host))?;
    if *host == pair.primary {
        let task = match pair.stage {
            PairStage::Seeding | PairStage::Protected => ReplicaTask::Replicate,
            PairStage::HandingOver | PairStage::Loading => ReplicaTask::HandOver,
            PairStage::TakenOver => return None,
        };
        return Some(duty(pair.session, task, &pair.backup, pair.crossing));
    }
    let task = match pair.stage {
        PairStage::Seeding | PairStage::Protected | PairStage::HandingOver => ReplicaTask::StandBy,
        PairStage::Loading => ReplicaTask::Load,
        PairStage::TakenOver => ReplicaTask::Run,
    };
    let mut duty = duty(pair.session, task, &pair.primary, pair.crossing);
    duty.runs_elsewhere = is_contested(state, record, pair);
    duty.awaits_host = awaits_host(state, pair);
    let listed = state.listed_vm(&pair.primary, &record.vm);
    if let Some(listed) = listed.filter(|_| pair.stage == PairStage::Seeding) {
        duty.spec_toml = crate::ownership::spec::spec_for_target(state, listed);
        duty.cpu_properties = listed.cpu_properties.to_vec();
    }
    Some(duty)
}
