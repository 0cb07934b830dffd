//! Tells carriers of each other, and records and limits what they carry.

use std::collections::BTreeMap;
use std::sync::Arc;

use rackferry_model::carrier::{CarriedVm, CarrierPeer, CarrierReport, Carry, crossing_to};
use rackferry_model::control::{Member, Order};
use rackferry_model::{Action, Connection, End, HostName, MigrationId, Outcome, VmName};

use super::{SECOND_NS, savings, under_way};
use crate::ownership::{racks, reconcile::end_migration};
use crate::planning::prune::prune;
use crate::records::{Delegation, MigrationRecord, Moment, Record, Stage, Unsaved};
use crate::scheduling::Scheduling;
use crate::state::{Live, Session, Signal, State, Told};

/// Claims are kept so long for a manager's next migration to the same rack.
const CLAIMS_LAST_NS: u64 = 600 * SECOND_NS;
/// Migrations that may be on record as leaving one host.
const PER_HOST: usize = 128;

#[derive(Debug)]
struct Heard {
    /// The stream and session for which its carrier was answered, and whether it was alone.
    answered: Option<(Connection, u64, bool)>,
    at: Moment,
}

#[derive(Debug, Default)]
pub(super) struct Carriers {
    peers: Arc<[CarrierPeer]>,
    /// The streams that have that list; true: an empty one, as they would mix dedup domains.
    told: BTreeMap<HostName, (Connection, bool)>,
    heard: BTreeMap<MigrationId, Heard>,
}

impl Carriers {
    /// True if a migration has ended that the manager began by itself.
    pub(super) fn reported(
        &mut self,
        state: &mut State,
        scheduling: &mut Scheduling,
        host: &HostName,
        mut report: CarrierReport,
    ) -> bool {
        let Some(agent) = state.reports.agents.get_mut(host) else { return false };
        let vms = std::mem::take(&mut report.vms);
        let connection = agent.connection;
        let mut has_ended = false;
        agent.carrier = Some(report);
        for vm in vms {
            let Some(id) = Self::find(state, host, &vm).or_else(|| observe(state, host, &vm))
            else {
                continue;
            };
            let Some((record, live)) = state.active(id) else { continue };
            let session = if vm.outcome.is_some() { Session::Ended } else { Session::Heard };
            let has_changed = std::mem::replace(&mut live.session, session) != session;
            (live.progress, live.arrived) = (vm.progress, vm.outcome == Some(Outcome::Moved));
            live.reason = Some(vm.reason.clone()).filter(|why| !why.is_empty());
            // Older agents say neither, but they find no memory in an encrypted stream.
            let is_encrypted = vm.is_encrypted || live.arrived && vm.memory_bytes == 0;
            let unparsed = vm.is_unparsed.then_some(Unsaved::Unparsed);
            live.unsaved = is_encrypted.then_some(Unsaved::Encrypted).or(unparsed);
            let is_alone = is_alone(state, &record);
            let answered = Some((connection, vm.session, is_alone));
            if self
                .heard
                .insert(id, Heard { answered, at: state.now })
                .is_none_or(|it| it.answered != answered)
            {
                admit(state, scheduling, &record, vm.session, is_alone);
            }
            if has_changed {
                state.raise(Signal::ActivityChanged);
                if session == Session::Ended {
                    scheduling.stream_ended(host);
                }
            }
            state.touch(id);
            if record.memory_bytes == 0 && vm.memory_bytes > 0 {
                state.store.change_migration(id, |record| record.memory_bytes = vm.memory_bytes);
            }
            if let (Some(outcome), Stage::Managed(Delegation::Observed(_))) =
                (vm.outcome, &record.stage)
            {
                let why = if vm.reason.is_empty() {
                    "its manager did not complete it"
                } else {
                    &vm.reason
                };
                end(state, &record, (outcome != Outcome::Moved).then_some(why));
                has_ended = true;
            }
        }
        has_ended
    }

    fn find(state: &State, host: &HostName, vm: &CarriedVm) -> Option<MigrationId> {
        let is_it = |(record, delegation): &(&MigrationRecord, &Delegation)| match delegation {
            _ if record.source != *host => false,
            Delegation::Observed(session) => *session == vm.session,
            Delegation::Asked { .. } if vm.migration.is_some() => vm.migration == Some(record.id),
            Delegation::Asked { .. } => {
                vm.outcome.is_none()
                    && record.managed.as_ref() == Some(&vm.uuid)
                    && record.target == vm.target
            }
            Delegation::Due => false,
        };
        under_way(state).find(is_it).map(|(record, _)| record.id)
    }

    pub(super) fn tick(&mut self, state: &mut State) {
        self.tell_peers(state);
        self.heard.retain(|id, _| state.live.contains_key(id));
        let now = state.now;
        let open = state.manager.crossings.len();
        state.manager.crossings.retain(|_, at| now.since(*at) < CLAIMS_LAST_NS);
        if state.manager.crossings.len() < open {
            self.told.keys().for_each(|host| state.raise(Signal::RackChanged(host.clone())));
        }
        let observed = under_way(state).filter(|(_, it)| matches!(it, Delegation::Observed(_)));
        for record in observed.map(|(record, _)| record.clone()).collect::<Vec<_>>() {
            let heard = self.heard.entry(record.id).or_insert(Heard { answered: None, at: now });
            if now.since(heard.at) > state.limits.host_silence_timeout_ns {
                let uuid = record.managed.as_deref().unwrap_or_default();
                let has_moved = [&record.source, &record.target]
                    .map(|host| state.has_qemu(host, uuid))
                    == [Some(false), Some(true)];
                end(
                    state,
                    &record,
                    (!has_moved).then_some(
                        "its carrier no longer reports it: only its manager knows the outcome",
                    ),
                );
            }
        }
    }

    fn tell_peers(&mut self, state: &mut State) {
        let peers = peers(state);
        if *self.peers != *peers {
            self.peers = peers.into();
            self.told.clear();
        }
        for (host, agent) in
            state.reports.agents.iter().filter(|(_, agent)| agent.carrier.is_some())
        {
            let told = (agent.connection, state.mixes_dedup_domains(host));
            if self.told.insert(host.clone(), told) != Some(told) {
                let peers = if told.1 { Arc::default() } else { self.peers.clone() };
                state.outbox.orders.push((agent.connection, Order::Carriers(peers)));
            }
        }
    }
}

/// An address that several hosts have, as that of libvirt's default network, leads to none.
fn peers(state: &State) -> Vec<CarrierPeer> {
    let carriers = || {
        state
            .reports
            .agents
            .iter()
            .filter_map(|(host, it)| Some((host, &it.carrier.as_ref()?.addresses)))
    };
    let mut owners = BTreeMap::new();
    carriers()
        .flat_map(|(_, all)| all)
        .for_each(|address| *owners.entry(address).or_insert(0) += 1);
    let peers = carriers().filter_map(|(host, all)| {
        let member = Member { receives: true, ..racks::member(state, host)? };
        let addresses: Vec<_> =
            all.iter().filter(|address| owners[address] == 1).copied().collect();
        (!addresses.is_empty() && !state.mixes_dedup_domains(host)).then(|| CarrierPeer {
            member,
            rack: state.rack_of(host),
            addresses,
        })
    });
    peers.collect()
}

/// No other migration leaves its source's rack or enters its target's, or is part of its evacuation.
fn is_alone(state: &State, record: &MigrationRecord) -> bool {
    let racks = |one: &MigrationRecord| (state.rack_of(&one.source), state.rack_of(&one.target));
    let (from, to) = racks(record);
    let has_ended =
        |id: &MigrationId| state.live.get(id).is_some_and(|it| it.session == Session::Ended);
    let others = state.store.index().begun().filter(|id| *id != record.id && !has_ended(id));
    let mut others = others.filter_map(|id| state.store.migration(id)).map(racks);
    let evacuation = record.evacuation.and_then(|id| state.store.evacuation(id));
    evacuation.is_none_or(|it| it.vms.len() == 1)
        && !others.any(|(source, target)| source != target && (source == from || target == to))
}

fn admit(
    state: &mut State,
    scheduling: &mut Scheduling,
    record: &MigrationRecord,
    session: u64,
    is_alone: bool,
) {
    if let Some(live) = state.live.get_mut(&record.id) {
        // From now on it has a share of its links.
        live.told = Some(Told { rate: None, since: state.now });
    }
    let rate = scheduling.first_rate(state, record.id);
    let options = scheduling.options(state, record);
    state.tell(
        &record.source,
        Order::Carry(Carry {
            session,
            migration: record.id,
            crossing: record.crossing,
            options,
            rate,
            is_alone,
        }),
    );
}

/// Records a migration that nobody has asked for.
fn observe(state: &mut State, host: &HostName, vm: &CarriedVm) -> Option<MigrationId> {
    let is_new = vm.migration.is_none() && vm.outcome.is_none();
    if !is_new
        || !state.store.hosts().contains_key(&vm.target)
        || state.store.index().begun_from(host).count() >= PER_HOST
    {
        return None;
    }
    let (name, memory_bytes) = match state.manager.by_uuid(&vm.uuid) {
        Some(known) => (known.name.clone(), known.memory_bytes),
        // The rules of ownership find migrations by the name of their VM.
        None if state.store.vms().contains_key(&vm.name) => {
            (VmName::new(format!("{} (carried)", vm.name)), vm.memory_bytes)
        }
        None => (vm.name.clone(), vm.memory_bytes),
    };
    let id = state.store.next();
    state.store.put(Record::Migration(Box::new(MigrationRecord {
        id,
        vm: name,
        memory_bytes,
        source: host.clone(),
        target: vm.target.clone(),
        evacuation: None,
        batch: None,
        job: None,
        request: None,
        managed: Some(vm.uuid.clone()),
        attempt: 1,
        not_before: None,
        crossing: crossing_to(&state.rack_of(&vm.target)),
        options: Default::default(),
        generation: Default::default(),
        stage: Stage::Managed(Delegation::Observed(vm.session)),
        cancelled: false,
        forced: false,
        given_back: None,
        created: state.now,
        started: Some(state.now),
        result: Default::default(),
    })));
    state.live.insert(id, Live::default());
    prune(state);
    Some(id)
}

fn end(state: &mut State, record: &MigrationRecord, failure: Option<&str>) {
    let MigrationRecord { id, vm, source, target, .. } = record;
    let detail = format!("from {source} to {target}: {}", failure.unwrap_or("moved"));
    state.happened(Action::Carried, format!("VM {vm} in {id}"), &detail);
    state.manager.crossings.insert(record.crossing, state.now);
    let end = if failure.is_some() { End::RolledBack } else { End::Moved };
    let reason = failure.map(str::to_owned).or_else(|| savings::conclude(state, record, None));
    end_migration(state, *id, end, reason.unwrap_or_default());
}
