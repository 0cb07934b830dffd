//! The records in memory, with the changes of the current turn.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{
    BatchId, EvacuationId, EventId, Generation, HostName, LinkLimit, LinkName, MigrationId,
    PreparationId, RackName, VmName,
};

use super::{
    batch::BatchRecord,
    evacuation::EvacuationRecord,
    event::History,
    host::HostRecord,
    index::{Index, Place},
    migration::MigrationRecord,
    name::Moment,
    numbers::{Numbered, Numbers},
    preparation::{PreparationRecord, PreparedMove},
    protection::{Pair, ProtectionRecord},
    recent::RecentRecord,
    record::{Change, ExpelledRecord, InventoryRecord, Key, LimitRecord, Record, TokenRecord},
    suspension::SuspensionRecord,
    time::{Calendar, Clocks, Mark},
    vm::VmRecord,
};

/// Every record. Each change marks its record, and keeps what it is found by.
#[derive(Debug, Default)]
pub(crate) struct Store {
    numbers: Numbers,
    hosts: BTreeMap<HostName, HostRecord>,
    vms: BTreeMap<VmName, VmRecord>,
    /// Those of them that a manager owns. They are planned like the others, and never written.
    managed: BTreeSet<VmName>,
    migrations: BTreeMap<MigrationId, MigrationRecord>,
    evacuations: BTreeMap<EvacuationId, EvacuationRecord>,
    batches: BTreeMap<BatchId, BatchRecord>,
    recent: BTreeMap<VmName, RecentRecord>,
    inventory: Option<Box<InventoryRecord>>,
    /// The VMs of each group that the inventory names.
    labelled: BTreeMap<String, Vec<VmName>>,
    /// The VMs of each anti-affinity group.
    kept_apart: BTreeMap<String, Vec<VmName>>,
    limits: BTreeMap<LinkName, LinkLimit>,
    tokens: BTreeMap<HostName, TokenRecord>,
    events: History,
    expelled: BTreeMap<(String, Option<String>), ExpelledRecord>,
    suspensions: BTreeMap<String, SuspensionRecord>,
    protections: BTreeMap<VmName, ProtectionRecord>,
    preparations: BTreeMap<PreparationId, PreparationRecord>,
    index: Index,
    changed: BTreeSet<Key>,
}

impl Store {
    pub(crate) fn load(records: impl IntoIterator<Item = Record>) -> Self {
        let mut store = Self::default();
        for record in records {
            store.insert(record);
        }
        store.find_crossings();
        store
    }

    fn insert(&mut self, record: Record) {
        match record {
            Record::Numbers(numbers) => self.numbers = numbers,
            Record::Host(host) => {
                self.index.add_host(&host);
                if let Some(old) = self.hosts.insert(host.name.clone(), host)
                    && self.hosts.get(&old.name).is_some_and(|host| host.rack != old.rack)
                {
                    self.index.remove_host(&old);
                    self.find_crossings();
                }
            }
            Record::Vm(vm) => {
                if let Some(old) = self.vms.remove(&vm.name) {
                    self.index.remove_vm(&old.name, &old.owner);
                }
                self.index.add_vm(&vm);
                self.vms.insert(vm.name.clone(), vm);
            }
            Record::Migration(migration) => {
                if let Some(old) = self.migrations.remove(&migration.id) {
                    self.index.remove_migration(&old);
                }
                self.index.add_migration(&migration);
                self.migrations.insert(migration.id, *migration);
            }
            Record::Evacuation(evacuation) => {
                if let Some(old) = self.evacuations.remove(&evacuation.id) {
                    self.index.remove_evacuation(&old);
                }
                self.index.add_evacuation(&evacuation);
                self.evacuations.insert(evacuation.id, *evacuation);
            }
            Record::Batch(batch) => {
                if let Some(old) = self.batches.remove(&batch.id) {
                    self.index.remove_batch(&old);
                }
                self.index.add_batch(&batch);
                self.batches.insert(batch.id, *batch);
            }
            Record::Recent(recent) => {
                self.recent.insert(recent.vm.clone(), *recent);
            }
            Record::Inventory(inventory) => {
                self.labelled = by_group(&inventory.topology.suspend_groups);
                self.kept_apart = by_group(&inventory.topology.groups);
                self.inventory = Some(inventory);
            }
            Record::Limit(LimitRecord { link, limit }) => {
                self.limits.insert(link, limit);
            }
            Record::Expelled(one) => {
                self.expelled.insert((one.name.clone(), one.serial.clone()), one);
            }
            Record::Token(token) => {
                self.tokens.insert(token.host.clone(), token);
            }
            Record::Suspension(one) => {
                self.suspensions.insert(one.group.clone(), *one);
            }
            Record::Protection(one) => {
                self.protections.insert(one.vm.clone(), *one);
            }
            Record::Preparation(one) => _ = self.preparations.insert(one.id, *one),
            Record::Event(event) => self.events.insert(*event),
        }
    }

    /// Inserts or replaces a record.
    pub(crate) fn put(&mut self, record: Record) {
        let key = record.key();
        self.insert(record);
        if let Key::Migration(id) = key {
            self.note_crossing(id);
        }
        self.changed.insert(key);
    }

    pub(crate) fn put_managed(&mut self, vm: VmRecord) {
        self.managed.insert(vm.name.clone());
        self.insert(Record::Vm(vm));
    }

    pub(crate) fn is_managed(&self, vm: &VmName) -> bool {
        self.managed.contains(vm)
    }

    pub(crate) fn remove_host(&mut self, name: &HostName) {
        if let Some(host) = self.hosts.remove(name) {
            self.index.remove_host(&host);
        }
        self.changed.insert(Key::Host(name.clone()));
    }

    pub(crate) fn remove_vm(&mut self, name: &VmName) {
        if let Some(vm) = self.vms.remove(name) {
            self.index.remove_vm(name, &vm.owner);
        }
        if !self.managed.remove(name) {
            self.changed.insert(Key::Vm(name.clone()));
        }
    }

    pub(crate) fn remove_migration(&mut self, id: MigrationId) {
        if let Some(migration) = self.migrations.remove(&id) {
            self.index.remove_migration(&migration);
        }
        self.changed.insert(Key::Migration(id));
    }

    pub(crate) fn remove_evacuation(&mut self, id: EvacuationId) {
        if let Some(evacuation) = self.evacuations.remove(&id) {
            self.index.remove_evacuation(&evacuation);
        }
        self.changed.insert(Key::Evacuation(id));
    }

    pub(crate) fn remove_batch(&mut self, id: BatchId) {
        if let Some(batch) = self.batches.remove(&id) {
            self.index.remove_batch(&batch);
        }
        self.changed.insert(Key::Batch(id));
    }

    pub(crate) fn remove_recent(&mut self, vm: &VmName) {
        self.recent.remove(vm);
        self.changed.insert(Key::Recent(vm.clone()));
    }

    pub(crate) fn remove_limit(&mut self, link: &LinkName) {
        self.limits.remove(link);
        self.changed.insert(Key::Limit(link.clone()));
    }

    pub(crate) fn remove_expelled(&mut self, name: &str, serial: Option<&str>) -> bool {
        let key = (name.to_owned(), serial.map(str::to_owned));
        let removed = self.expelled.remove(&key).is_some();
        if removed {
            self.changed.insert(Key::Expelled(key.0, key.1));
        }
        removed
    }

    pub(crate) fn remove_suspension(&mut self, group: &str) {
        self.suspensions.remove(group);
        self.changed.insert(Key::Suspension(group.to_owned()));
    }

    pub(crate) fn remove_protection(&mut self, vm: &VmName) {
        self.protections.remove(vm);
        self.changed.insert(Key::Protection(vm.clone()));
    }

    pub(crate) fn remove_preparation(&mut self, id: PreparationId) {
        self.preparations.remove(&id);
        self.changed.insert(Key::Preparation(id));
    }

    pub(crate) fn remove_token(&mut self, host: &HostName) {
        self.tokens.remove(host);
        self.changed.insert(Key::Token(host.clone()));
    }

    pub(crate) fn remove_event(&mut self, id: EventId) {
        self.events.remove(id);
        self.changed.insert(Key::Event(id));
    }

    /// A number that was never given before.
    pub(crate) fn next<T: Numbered>(&mut self) -> T {
        self.changed.insert(Key::Numbers);
        self.numbers.next()
    }

    /// What a host owned with this generation may have run on an installation of it that is dead.
    pub(crate) fn lost(&self, host: &HostName, generation: Generation) -> bool {
        self.hosts.get(host).is_some_and(|record| generation <= record.lost_up_to)
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.numbers.incarnation
    }

    /// The last generation that was given.
    pub(crate) fn last_generation(&self) -> Generation {
        self.numbers.generation
    }

    /// An epoch that no rack view had before.
    pub(crate) fn next_epoch(&mut self) -> u64 {
        self.changed.insert(Key::Numbers);
        self.numbers.epoch += 1;
        self.numbers.epoch
    }

    /// A number that no suspension had before.
    pub(crate) fn next_suspension(&mut self) -> u64 {
        self.changed.insert(Key::Numbers);
        *self.numbers.suspension.insert(self.numbers.suspension.unwrap_or(0) + 1)
    }

    /// A number that no preparation had before.
    pub(crate) fn next_preparation(&mut self) -> PreparationId {
        self.changed.insert(Key::Numbers);
        PreparationId(*self.numbers.preparation.insert(self.numbers.preparation.unwrap_or(0) + 1))
    }

    /// Whether a preparation has this id, or had it before it ended.
    pub(crate) fn has_had_preparation(&self, id: PreparationId) -> bool {
        (1..=self.numbers.preparation.unwrap_or(0)).contains(&id.0)
    }

    pub(crate) const fn has_had_preparations(&self) -> bool {
        self.numbers.preparation.is_some()
    }

    /// How far the site's time was when it was written down.
    pub(crate) fn mark(&self) -> Option<Mark> {
        self.numbers.time
    }

    pub(crate) fn set_mark(&mut self, mark: Mark) {
        self.changed.insert(Key::Numbers);
        self.numbers.time = Some(mark);
    }

    pub(crate) fn calendar(&self) -> &Calendar {
        &self.numbers.calendar
    }

    /// The wall clock was set.
    pub(crate) fn note_step(&mut self, now: Moment, clocks: &Clocks) {
        self.changed.insert(Key::Numbers);
        self.numbers.calendar.note(now, clocks);
    }

    pub(crate) fn hosts(&self) -> &BTreeMap<HostName, HostRecord> {
        &self.hosts
    }

    pub(crate) fn host(&self, name: &HostName) -> Option<&HostRecord> {
        self.hosts.get(name)
    }

    pub(crate) fn vms(&self) -> &BTreeMap<VmName, VmRecord> {
        &self.vms
    }

    pub(crate) fn vm(&self, name: &VmName) -> Option<&VmRecord> {
        self.vms.get(name)
    }

    pub(crate) fn migrations(&self) -> &BTreeMap<MigrationId, MigrationRecord> {
        &self.migrations
    }

    pub(crate) fn migration(&self, id: MigrationId) -> Option<&MigrationRecord> {
        self.migrations.get(&id)
    }

    pub(crate) fn evacuations(&self) -> &BTreeMap<EvacuationId, EvacuationRecord> {
        &self.evacuations
    }

    pub(crate) fn evacuation(&self, id: EvacuationId) -> Option<&EvacuationRecord> {
        self.evacuations.get(&id)
    }

    pub(crate) fn batches(&self) -> &BTreeMap<BatchId, BatchRecord> {
        &self.batches
    }

    pub(crate) fn batch(&self, id: BatchId) -> Option<&BatchRecord> {
        self.batches.get(&id)
    }

    pub(crate) fn running_evacuations(&self) -> impl Iterator<Item = &EvacuationRecord> {
        self.index.running().filter_map(|id| self.evacuation(id))
    }

    pub(crate) fn running_batches(&self) -> impl Iterator<Item = &BatchRecord> {
        self.index.running_batches().filter_map(|id| self.batch(id))
    }

    /// The migrations of a VM, the oldest first.
    pub(crate) fn attempts(
        &self,
        vm: &VmName,
    ) -> impl DoubleEndedIterator<Item = &MigrationRecord> {
        self.index.attempts_of_vm(vm).filter_map(|id| self.migration(id))
    }

    /// Moves of batches within a day, by VM.
    pub(crate) fn recent(&self) -> &BTreeMap<VmName, RecentRecord> {
        &self.recent
    }

    pub(crate) fn inventory(&self) -> Option<&InventoryRecord> {
        self.inventory.as_deref()
    }

    pub(crate) fn limits(&self) -> &BTreeMap<LinkName, LinkLimit> {
        &self.limits
    }

    pub(crate) fn expelled(&self) -> &BTreeMap<(String, Option<String>), ExpelledRecord> {
        &self.expelled
    }

    pub(crate) fn tokens(&self) -> &BTreeMap<HostName, TokenRecord> {
        &self.tokens
    }

    /// The VMs that the inventory names for a group that is suspended.
    pub(crate) fn labelled(&self, group: &str) -> &[VmName] {
        self.labelled.get(group).map_or(&[], Vec::as_slice)
    }

    /// The VMs of an anti-affinity group.
    pub(crate) fn kept_apart(&self, group: &str) -> &[VmName] {
        self.kept_apart.get(group).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn suspensions(&self) -> &BTreeMap<String, SuspensionRecord> {
        &self.suspensions
    }

    pub(crate) fn protections(&self) -> &BTreeMap<VmName, ProtectionRecord> {
        &self.protections
    }

    pub(crate) fn pair(&self, vm: &VmName) -> Option<&Pair> {
        self.protections.get(vm)?.pair.as_ref()
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&VmName, &Pair)> {
        self.protections.iter().filter_map(|(vm, one)| Some((vm, one.pair.as_ref()?)))
    }

    pub(crate) fn is_protected(&self, vm: &VmName) -> bool {
        self.protections.get(vm).is_some_and(ProtectionRecord::moves_by_failover)
    }

    /// The VM needs no further room there.
    pub(crate) fn has_backup_on(&self, vm: &VmName, host: &HostName) -> bool {
        self.pair(vm).is_some_and(|pair| pair.backup == *host)
    }

    /// Whether a host's copy of a VM has been replaced by its backup.
    pub(crate) fn is_fenced(&self, host: &HostName, vm: &VmName) -> bool {
        self.protections.get(vm).is_some_and(|one| one.fenced.contains_key(host))
    }

    pub(crate) fn preparations(&self) -> &BTreeMap<PreparationId, PreparationRecord> {
        &self.preparations
    }

    /// The preparation that names a VM, and the VM's part in it.
    pub(crate) fn prepared(&self, vm: &VmName) -> Option<(&PreparationRecord, &PreparedMove)> {
        self.preparations.values().find_map(|record| Some((record, record.vms.get(vm)?)))
    }

    pub(crate) fn events(&self) -> &History {
        &self.events
    }

    /// What records are found by.
    pub(crate) fn index(&self) -> &Index {
        &self.index
    }

    /// Hosts to which the first VM has begun to move, or the last one moves no more, since this was
    /// asked last.
    pub(crate) fn take_receivers_changed(&mut self) -> BTreeSet<HostName> {
        self.index.take_receivers_changed()
    }

    /// Changes a host, if it is known; not its rack.
    pub(crate) fn change_host(&mut self, name: &HostName, change: impl FnOnce(&mut HostRecord)) {
        if let Some(host) = self.hosts.get_mut(name) {
            change(host);
            self.changed.insert(Key::Host(name.clone()));
        }
    }

    /// Changes a VM, if it is known.
    pub(crate) fn change_vm(&mut self, name: &VmName, change: impl FnOnce(&mut VmRecord)) {
        let Some(vm) = self.vms.get_mut(name) else { return };
        let was = vm.owner.clone();
        change(vm);
        if vm.owner != was {
            self.index.remove_vm(name, &was);
            self.index.add_vm(vm);
        }
        self.changed.insert(Key::Vm(name.clone()));
    }

    /// Changes a migration, if it is known; neither its VM nor its source.
    pub(crate) fn change_migration(
        &mut self,
        id: MigrationId,
        change: impl FnOnce(&mut MigrationRecord),
    ) {
        let Some(migration) = self.migrations.get_mut(&id) else { return };
        let was = Place::of(migration);
        change(migration);
        self.index.move_migration(&was, migration);
        self.note_crossing(id);
        self.changed.insert(Key::Migration(id));
    }

    /// Changes an evacuation, if it is known.
    pub(crate) fn change_evacuation(
        &mut self,
        id: EvacuationId,
        change: impl FnOnce(&mut EvacuationRecord),
    ) {
        let Some(evacuation) = self.evacuations.get_mut(&id) else { return };
        change(evacuation);
        self.index.place_evacuation(evacuation);
        self.changed.insert(Key::Evacuation(id));
    }

    /// Changes a batch, if it is known.
    pub(crate) fn change_batch(&mut self, id: BatchId, change: impl FnOnce(&mut BatchRecord)) {
        let Some(batch) = self.batches.get_mut(&id) else { return };
        change(batch);
        self.index.place_batch(batch);
        self.changed.insert(Key::Batch(id));
    }

    /// The rack a host was last in; empty if it is not known.
    pub(crate) fn rack_of(&self, host: &HostName) -> RackName {
        let record = self.hosts.get(host);
        record.map_or_else(|| RackName::new(""), |record| record.rack.clone())
    }

    fn note_crossing(&mut self, id: MigrationId) {
        let Some(migration) = self.migrations.get(&id) else { return };
        let Some(evacuation) = migration.evacuation else { return };
        let from = self.rack_of(&migration.source);
        let to = self.rack_of(&migration.target);
        self.index.note_crossing(evacuation, from, to, migration.crossing);
    }

    fn find_crossings(&mut self) {
        self.index.forget_crossings();
        let all: Vec<MigrationId> = self.migrations.keys().copied().collect();
        for id in all {
            self.note_crossing(id);
        }
    }

    /// A record is as it was last written.
    pub(crate) fn is_written(&self, key: &Key) -> bool {
        !self.changed.contains(key)
    }

    /// What changed since the last call.
    pub(crate) fn take_changes(&mut self) -> Vec<Change> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|key| self.change(key)).collect()
    }

    fn change(&self, key: Key) -> Change {
        let record = match &key {
            Key::Numbers => Some(Record::Numbers(self.numbers.clone())),
            Key::Host(name) => self.hosts.get(name).cloned().map(Record::Host),
            Key::Vm(name) => {
                self.vms.get(name).filter(|_| !self.is_managed(name)).cloned().map(Record::Vm)
            }
            Key::Migration(id) => {
                self.migrations.get(id).cloned().map(Box::new).map(Record::Migration)
            }
            Key::Evacuation(id) => {
                self.evacuations.get(id).cloned().map(Box::new).map(Record::Evacuation)
            }
            Key::Batch(id) => self.batches.get(id).cloned().map(Box::new).map(Record::Batch),
            Key::Recent(vm) => self.recent.get(vm).cloned().map(Box::new).map(Record::Recent),
            Key::Inventory => self.inventory.clone().map(Record::Inventory),
            Key::Limit(link) => self
                .limits
                .get(link)
                .map(|&limit| Record::Limit(LimitRecord { link: link.clone(), limit })),
            Key::Expelled(name, serial) => {
                let one = self.expelled.get(&(name.clone(), serial.clone()));
                one.cloned().map(Record::Expelled)
            }
            Key::Token(host) => self.tokens.get(host).cloned().map(Record::Token),
            Key::Suspension(group) => {
                self.suspensions.get(group).cloned().map(Box::new).map(Record::Suspension)
            }
            Key::Protection(vm) => {
                self.protections.get(vm).cloned().map(Box::new).map(Record::Protection)
            }
            Key::Preparation(id) => {
                self.preparations.get(id).cloned().map(Box::new).map(Record::Preparation)
            }
            Key::Event(id) => self.events.get(*id).cloned().map(Box::new).map(Record::Event),
        };
        record.map_or(Change::Remove(key), Change::Put)
    }
}

fn by_group(labels: &BTreeMap<VmName, String>) -> BTreeMap<String, Vec<VmName>> {
    let mut groups: BTreeMap<String, Vec<VmName>> = BTreeMap::new();
    for (vm, group) in labels {
        groups.entry(group.clone()).or_default().push(vm.clone());
    }
    groups
}
