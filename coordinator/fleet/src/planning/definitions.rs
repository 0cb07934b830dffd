//! Moves of domains that are shut off ([decision 63]). Nothing runs, so they need no session and no owner: the log has the stage
//! of each, and the leader orders the steps of that stage until they are done.
//!
//! [decision 63]: ../../../../docs/decisions/0063-domains-that-are-shut-off.md

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    Connection, DefinitionMove, DefinitionStage, Effect, EvacuationId, EvacuationRecord,
    EvacuationRequest, Fleet, HostName, Moment, Refusal, StayingVm, VmName,
};

/// An evacuation waits so long for a stage whose hosts do not answer. The move goes on after its end.
const STAGE_WITHIN_NS: u64 = 120_000_000_000;
/// An agent reports within this that a definition is gone.
const REPORTED_WITHIN_NS: u64 = 10_000_000_000;

/// How the agent of a host is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// By this stream.
    At(Connection),
    /// Not at the moment.
    Away,
    /// Never again: its host is declared dead.
    Dead,
}

/// A move with the agents that its next steps need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DefinitionTask {
    /// The move.
    pub of: DefinitionMove,
    /// Its source.
    pub source: Reach,
    /// Its target; until it has one, the hosts to try, best first.
    pub targets: Vec<(HostName, Reach)>,
}

impl Fleet {
    /// The domains that are shut off on these hosts, and are nowhere else as far as agents report.
    pub(crate) fn definitions_on(
        &self,
        hosts: &[HostName],
        exclude: &BTreeSet<VmName>,
    ) -> Vec<DefinitionMove> {
        let all = self.store.evacuations().values().flat_map(|record| &record.definitions);
        let moving: BTreeSet<_> = all.filter(|one| !one.is_over()).map(|one| &one.uuid).collect();
        let mut found = Vec::new();
        for host in hosts.iter().filter(|host| self.moves_definitions(host)) {
            let off = self.only_definitions(host).into_iter();
            let off = off.filter(|(vm, uuid)| !exclude.contains(vm) && !moving.contains(uuid));
            found.extend(off.map(|(vm, uuid)| DefinitionMove {
                vm,
                uuid,
                source: host.clone(),
                target: None,
                stage: DefinitionStage::Waiting,
                since: self.now,
            }));
        }
        found
    }

    /// Domains that were shut down on the sources of an evacuation while it ran. Each domain is tried once.
    pub(crate) fn definitions_since(&self, record: &EvacuationRecord) -> Vec<DefinitionMove> {
        let tried: BTreeSet<_> = record.definitions.iter().map(|one| &one.uuid).collect();
        let mut all = self.definitions_on(&record.source_hosts, &record.evacuation_options.exclude);
        all.retain(|one| !record.cancelled && !tried.contains(&one.uuid));
        all
    }

    /// The way back of the definitions that an evacuation has moved, and that are still where it has put them.
    pub(crate) fn definitions_back(&self, record: &EvacuationRecord) -> Vec<DefinitionMove> {
        let moved = record.definitions.iter().filter(|one| one.stage == DefinitionStage::Moved);
        let homes: BTreeMap<_, _> =
            moved.filter_map(|one| Some(((one.target.clone()?, &one.uuid), &one.source))).collect();
        let hosts: BTreeSet<_> = homes.keys().map(|(host, _)| host.clone()).collect();
        let there = self.definitions_on(&Vec::from_iter(hosts), &BTreeSet::new());
        let back = |one: DefinitionMove| {
            let home = (*homes.get(&(one.source.clone(), &one.uuid))?).clone();
            Some(DefinitionMove { target: Some(home), ..one })
        };
        there.into_iter().filter_map(back).collect()
    }

    fn moves_definitions(&self, host: &HostName) -> bool {
        let strangers = self.ownership.agents().get(host).and_then(|one| one.strangers.as_ref());
        strangers.is_some_and(|all| all.moves_definitions)
    }

    fn reach(&self, host: &HostName) -> Reach {
        match self.connection_of(host) {
            Some(connection) => Reach::At(connection),
            None if self.is_declared_dead(host) => Reach::Dead,
            None => Reach::Away,
        }
    }

    /// `turn` spreads the definitions of one evacuation over its targets.
    fn task(&self, of: DefinitionMove, hosts: &[HostName], turn: usize) -> DefinitionTask {
        let mut targets = match &of.target {
            Some(target) => vec![target.clone()],
            None => self.rooms(hosts).into_iter().map(|room| room.host).collect(),
        };
        if of.stage == DefinitionStage::Waiting {
            targets.retain(|host| {
                *host != of.source && self.moves_definitions(host) && !self.is_closed(host)
            });
        }
        let first = turn.checked_rem(targets.len()).unwrap_or(0);
        targets.rotate_left(first);
        let targets = targets.into_iter().map(|host| (host.clone(), self.reach(&host))).collect();
        DefinitionTask { source: self.reach(&of.source), of, targets }
    }

    /// These moves, each with these hosts to try.
    pub fn definition_tasks(
        &self,
        moves: Vec<DefinitionMove>,
        targets: &[HostName],
    ) -> Vec<DefinitionTask> {
        moves.into_iter().enumerate().map(|(turn, one)| self.task(one, targets, turn)).collect()
    }

    /// The moves of definitions that an evacuation would have.
    ///
    /// # Errors
    /// A place is not known.
    pub fn plan_definitions(
        &self,
        request: &EvacuationRequest,
    ) -> Result<Vec<DefinitionTask>, Refusal> {
        let (sources, targets) = self.plan_hosts(request)?;
        let moves = self.definitions_on(&sources, &request.evacuation_options.exclude);
        Ok(self.definition_tasks(moves, &targets))
    }

    /// The definitions that could leave hosts and racks. A place that is a VM has none.
    pub fn definitions_at(&self, places: &[String]) -> Vec<DefinitionMove> {
        self.definitions_on(&Vec::from_iter(self.hosts_among(places)), &BTreeSet::new())
    }

    /// The moves that have steps to do, each with its evacuation and its number in that.
    pub fn definitions_due(&self) -> Vec<((EvacuationId, usize), DefinitionTask)> {
        let mut due = Vec::new();
        for record in self.store.evacuations().values() {
            let is_held = record.paused || record.cancelled;
            for (number, one) in record.definitions.iter().enumerate() {
                if !(one.is_over() || one.stage == DefinitionStage::Waiting && is_held) {
                    let task = self.task(one.clone(), &record.target_hosts, number);
                    due.push(((record.id, number), task));
                }
            }
        }
        due
    }

    /// A move has done the steps of the stage `from`. Nothing changes if it is in another stage by now.
    pub fn advance_definition(
        &mut self,
        (id, number): (EvacuationId, usize),
        from: &DefinitionStage,
        next: DefinitionMove,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        self.begin(now);
        let record = self.store.evacuations().get(&id);
        let known = record.and_then(|record| record.definitions.get(number));
        if known.is_none_or(|known| known.stage != *from) {
            return;
        }
        if let DefinitionStage::Undoing { why, .. } = &next.stage {
            self.note(false, format!("{id}: the definition of {} stays: {why}", next.vm));
        }
        let next = DefinitionMove { since: self.now, ..next };
        self.store.change_evacuation(id, |record| record.definitions[number] = next);
        self.finish(out);
    }

    /// An evacuation cannot end yet: a definition is on its way, or its source has yet to report that it is gone.
    pub(crate) fn awaits_definitions(&self, record: &EvacuationRecord) -> bool {
        record.definitions.iter().any(|one| match one.stage {
            DefinitionStage::Waiting => {
                !record.cancelled && self.ownership.agents().contains_key(&one.source)
            }
            DefinitionStage::Moved => {
                self.now.since(one.since) <= REPORTED_WITHIN_NS
                    && self.definitions_of(&one.vm, Some(&one.uuid)).any(|at| *at == one.source)
            }
            DefinitionStage::Stays { .. } => false,
            _ => self.now.since(one.since) <= STAGE_WITHIN_NS,
        })
    }
}

impl EvacuationRecord {
    /// It has a definition to move, or to put back.
    pub fn moves_definitions(&self) -> bool {
        self.definitions.iter().any(|one| !one.is_over())
    }

    /// It ends: moves that have not begun never will. Gives the definitions that have not moved, with their reasons.
    pub(crate) fn end_definitions(&mut self) -> Vec<StayingVm> {
        let why = if self.cancelled { "cancelled" } else { "its agent is not connected" };
        let mut staying = Vec::new();
        for one in &mut self.definitions {
            if one.stage == DefinitionStage::Waiting {
                one.stage = DefinitionStage::Stays { why: why.to_owned() };
            }
            let why = match &one.stage {
                DefinitionStage::Moved => continue,
                DefinitionStage::Stays { why } | DefinitionStage::Undoing { why, .. } => {
                    format!("it is shut off, and its definition was not moved: {why}")
                }
                _ => "it is shut off; its definition moves when both hosts answer".to_owned(),
            };
            staying.push(StayingVm { vm: one.vm.clone(), host: Some(one.source.clone()), why });
        }
        staying
    }
}
