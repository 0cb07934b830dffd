//! Published snapshot of hosts, VMs and migrations after each turn. Lists, status and watches are
//! made from it by the task of the request, not by the task that decides.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_model::{
    BatchId, EvacuationId, EventId, HostName, MigrationId, Phase, RackName, VmName,
    control::Progress,
};

use super::{
    Publisher,
    batches::{BatchView, batch_view},
    rows::Rows,
    views::{self, EvacuationView, HostView, MigrationView, VmView, evacuation_view},
};
use crate::{
    records::{
        BatchRecord, Calendar, EvacuationRecord, EventRecord, MigrationRecord, Moment, Revision,
    },
    state::{State, Unpublished, Wait},
};

/// A migration as it is shown.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct MigrationRow {
    record: MigrationRecord,
    source_rack: RackName,
    target_rack: RackName,
    phase: Phase,
    progress: Progress,
    wait: Option<Wait>,
    reason: String,
}

impl MigrationRow {
    fn of(view: &MigrationView<'_>) -> Self {
        Self {
            record: view.record.clone(),
            source_rack: view.source_rack.clone(),
            target_rack: view.target_rack.clone(),
            phase: view.phase,
            progress: view.progress,
            wait: view.wait.clone(),
            reason: view.reason.to_owned(),
        }
    }

    fn view(&self) -> MigrationView<'_> {
        MigrationView {
            record: &self.record,
            source_rack: self.source_rack.clone(),
            target_rack: self.target_rack.clone(),
            phase: self.phase,
            progress: self.progress,
            wait: self.wait.clone(),
            reason: &self.reason,
        }
    }
}

/// Everything that is shown, as of one turn.
#[derive(Clone, Debug, Default)]
pub struct Published {
    revision: Revision,
    /// Since then nothing was forgotten; a reader that knows an older state starts anew.
    floor: u64,
    now: Moment,
    calendar: Calendar,
    hosts: Rows<HostName, HostView>,
    vms: Rows<VmName, VmView>,
    migrations: Rows<MigrationId, MigrationRow>,
    evacuations: BTreeMap<EvacuationId, Arc<EvacuationRecord>>,
    batches: Rows<BatchId, BatchRecord>,
    events: Rows<EventId, EventRecord>,
}

/// What differs from an earlier state.
#[derive(Debug)]
pub struct Changes<'a> {
    pub hosts: Vec<&'a HostView>,
    pub vms: Vec<&'a VmView>,
    pub migrations: Vec<MigrationView<'a>>,
    /// Also all that run.
    pub evacuations: Vec<EvacuationView<'a>>,
    pub removed_hosts: Vec<&'a HostName>,
    pub removed_vms: Vec<&'a VmName>,
    pub removed_migrations: Vec<&'a MigrationId>,
    pub removed_evacuations: Vec<&'a EvacuationId>,
}

impl Published {
    /// `before` is an earlier state of the same term, or the default.
    pub fn changes<'a>(&'a self, before: &'a Self) -> Changes<'a> {
        let is_news = |record: &&Arc<EvacuationRecord>| {
            record.ended.is_none()
                || before.evacuations.get(&record.id).is_none_or(|old| !Arc::ptr_eq(old, record))
        };
        let evacuations = self.evacuations.values().filter(is_news);
        let known = before.evacuations.keys();
        Changes {
            hosts: self.hosts.since(before.revision.number).collect(),
            vms: self.vms.since(before.revision.number).collect(),
            migrations: self.migrations_since(before.revision),
            evacuations: evacuations.filter_map(|record| self.evacuation(record.id)).collect(),
            removed_hosts: self.hosts.removed(&before.hosts).collect(),
            removed_vms: self.vms.removed(&before.vms).collect(),
            removed_migrations: self.migrations.removed(&before.migrations).collect(),
            removed_evacuations: known.filter(|id| !self.evacuations.contains_key(id)).collect(),
        }
    }

    /// Which state it is.
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// Whether a reader that knows this state needs to be told changes only.
    pub const fn follows(&self, known: Revision) -> bool {
        known.term == self.revision.term
            && known.number >= self.floor
            && known.number <= self.revision.number
    }

    /// How moments are shown to people.
    pub const fn calendar(&self) -> &Calendar {
        &self.calendar
    }

    /// Every host, by name.
    pub fn hosts(&self) -> Vec<&HostView> {
        self.hosts.sorted().into_iter().map(|(_, host)| host).collect()
    }

    pub fn vm(&self, name: &VmName) -> Option<&VmView> {
        self.vms.get(name)
    }

    /// The rack a host was last in; empty if it is not known.
    pub fn rack_of(&self, host: &HostName) -> RackName {
        self.hosts.get(host).map_or_else(|| RackName::new(""), |host| host.rack.clone())
    }

    /// Every VM, by name.
    pub fn vms(&self) -> Vec<&VmView> {
        self.vms.sorted().into_iter().map(|(_, vm)| vm).collect()
    }

    pub fn migration(&self, id: MigrationId) -> Option<MigrationView<'_>> {
        self.migrations.get(&id).map(MigrationRow::view)
    }

    /// Every migration that is remembered, the oldest first.
    pub fn migrations(&self) -> Vec<MigrationView<'_>> {
        self.migrations.sorted().into_iter().map(|(_, row)| row.view()).collect()
    }

    /// Migrations that have changed since a state that this one follows, the oldest first.
    pub fn migrations_since(&self, known: Revision) -> Vec<MigrationView<'_>> {
        let mut changed: Vec<_> =
            self.migrations.since(known.number).map(MigrationRow::view).collect();
        changed.sort_by_key(|view| view.record.id);
        changed
    }

    pub fn evacuation(&self, id: EvacuationId) -> Option<EvacuationView<'_>> {
        let record = self.evacuations.get(&id)?;
        Some(evacuation_view(record, self.now, |id| self.migration(id)))
    }

    /// What is durable of an evacuation.
    pub fn evacuation_record(&self, id: EvacuationId) -> Option<&EvacuationRecord> {
        self.evacuations.get(&id).map(|record| &**record)
    }

    /// The records of all evacuations that are remembered, the oldest first.
    pub fn evacuation_records(&self) -> impl Iterator<Item = &EvacuationRecord> {
        self.evacuations.values().map(|record| &**record)
    }

    /// An evacuation has a job drained, or waits for that.
    pub fn holds_jobs(&self) -> bool {
        self.evacuation_records().any(EvacuationRecord::holds_jobs)
    }

    /// An evacuation has a definition to move, or to put back.
    pub fn moves_definitions(&self) -> bool {
        self.evacuation_records().any(EvacuationRecord::moves_definitions)
    }

    /// A batch of moves.
    pub fn batch(&self, id: BatchId) -> Option<BatchView<'_>> {
        let record = self.batches.get(&id)?;
        Some(batch_view(record, |id| self.migration(id)))
    }

    /// What is durable of every batch behind one, the oldest first.
    pub fn batches_after(&self, id: BatchId) -> impl Iterator<Item = &BatchRecord> {
        self.batches.after(id)
    }

    /// Whether a batch or one of its migrations has changed since a state that this one follows.
    pub fn batch_changed(&self, id: BatchId, known: Revision) -> bool {
        let Some((since, record)) = self.batches.row(&id) else { return true };
        let later = |id: MigrationId| {
            self.migrations.row(&id).is_some_and(|(since, _)| since > known.number)
        };
        since > known.number || record.migrations().any(later)
    }

    /// A VM, and since which change it is like that.
    pub(crate) fn vm_row(&self, name: &VmName) -> Option<(u64, &VmView)> {
        self.vms.row(name)
    }

    /// Events behind one, the oldest first. Costs what is taken.
    pub fn events_after(&self, id: EventId) -> impl Iterator<Item = &EventRecord> {
        self.events.after(id)
    }

    /// Events before one, the latest first; all of them without one. Costs what is taken.
    pub fn events_before(&self, id: Option<EventId>) -> impl Iterator<Item = &EventRecord> {
        self.events.before(id.unwrap_or(EventId(u64::MAX)))
    }
}

impl Publisher {
    /// Says in which term it leads: revisions of several leaders are told apart by it.
    pub(crate) fn set_term(&mut self, term: u64) {
        Arc::make_mut(&mut self.published).revision.term = term;
    }

    /// Everything that is shown, up to date.
    pub(crate) fn published(&mut self, state: &mut State) -> Arc<Published> {
        let Unpublished { hosts, vms, migrations, evacuations, batches, events } =
            std::mem::take(&mut state.unpublished);
        let mut published = std::mem::take(&mut self.published);
        let rows = Arc::make_mut(&mut published);
        let number = rows.revision.number + 1;
        let mut news = false;
        for host in hosts {
            let view = views::host(state, &host);
            news |= rows.hosts.set(host, view, number);
        }
        for vm in vms {
            let view = views::vm(state, &vm);
            news |= rows.vms.set(vm, view, number);
        }
        for id in migrations {
            let row = views::migration(state, id).map(|view| MigrationRow::of(&view));
            let is_gone = row.is_none();
            if rows.migrations.set(id, row, number) {
                news = true;
                // Changes do not tell what was forgotten.
                rows.floor = if is_gone { number } else { rows.floor };
            }
        }
        for id in evacuations {
            news = true;
            match state.store.evacuation(id) {
                Some(record) => drop(rows.evacuations.insert(id, Arc::new(record.clone()))),
                None => drop(rows.evacuations.remove(&id)),
            }
        }
        for id in batches {
            news |= rows.batches.set(id, state.store.batch(id).cloned(), number);
        }
        for id in events {
            news |= rows.events.set(id, state.store.events().get(id).cloned(), number);
        }
        rows.now = state.now;
        if rows.calendar != *state.store.calendar() {
            rows.calendar = state.store.calendar().clone();
            news = true;
        }
        if news {
            rows.revision.number = number;
        }
        self.published = published;
        self.published.clone()
    }
}
