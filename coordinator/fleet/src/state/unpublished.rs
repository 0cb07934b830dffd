//! Marks on what readers have yet to see.

use std::collections::BTreeSet;

use rackferry_model::{BatchId, EvacuationId, EventId, HostName, MigrationId, VmName};

use super::State;
use crate::records::{Change, Key, Record};

impl State {
    /// What is shown of a migration has changed.
    pub(crate) fn touch(&mut self, id: MigrationId) {
        self.unpublished.migration(id);
        self.outbox.publish = true;
    }

    /// Everything is published anew.
    pub(crate) fn republish(&mut self) {
        self.unpublished.hosts.extend(self.store.hosts().keys().cloned());
        self.unpublished.vms.extend(self.store.vms().keys().cloned());
        self.unpublished.migrations.extend(self.store.migrations().keys().copied());
        self.unpublished.evacuations.extend(self.store.evacuations().keys().copied());
        self.unpublished.batches.extend(self.store.batches().keys().copied());
        self.unpublished.events.extend(self.store.events().ids());
    }

    /// Records have changed, and with them what is shown.
    pub(crate) fn unpublish(&mut self, changes: &[Change]) {
        for change in changes {
            match change {
                Change::Put(Record::Host(host)) => self.unpublished.host(&host.name),
                Change::Put(Record::Vm(vm)) => {
                    self.unpublished.vm(&vm.name);
                    self.unpublished.host(&vm.owner);
                    self.unpublished.migrations.extend(self.move_of(&vm.name));
                }
                Change::Put(Record::Migration(migration)) => {
                    self.unpublished.migration(migration.id);
                    self.unpublished.vm(&migration.vm);
                    self.unpublished.host(&migration.source);
                    self.unpublished.host(&migration.target);
                }
                Change::Put(Record::Evacuation(one)) => {
                    self.unpublished.evacuations.insert(one.id);
                }
                Change::Put(Record::Batch(one)) => {
                    self.unpublished.batches.insert(one.id);
                }
                Change::Remove(Key::Batch(id)) => {
                    self.unpublished.batches.insert(*id);
                }
                Change::Put(Record::Inventory(_)) => self.republish(),
                Change::Put(Record::Event(event)) => {
                    self.unpublished.events.insert(event.id);
                }
                Change::Remove(Key::Event(id)) => {
                    self.unpublished.events.insert(*id);
                }
                Change::Remove(Key::Host(host)) => self.unpublished.host(host),
                Change::Remove(Key::Vm(vm)) => self.unpublished.vm(vm),
                Change::Remove(Key::Migration(id)) => self.unpublished.migration(*id),
                Change::Remove(Key::Evacuation(id)) => {
                    self.unpublished.evacuations.insert(*id);
                }
                Change::Put(
                    Record::Numbers(_)
                    | Record::Recent(_)
                    | Record::Limit(_)
                    | Record::Token(_)
                    | Record::Suspension(_)
                    | Record::Protection(_)
                    | Record::Expelled(_),
                )
                | Change::Remove(
                    Key::Numbers
                    | Key::Inventory
                    | Key::Recent(_)
                    | Key::Limit(_)
                    | Key::Token(_)
                    | Key::Suspension(_)
                    | Key::Protection(_)
                    | Key::Expelled(..),
                ) => {}
            }
        }
    }

    /// An agent came, went or listed something else: all that depends on it is shown anew.
    pub(crate) fn unpublish_host(&mut self, host: &HostName) {
        self.unpublished.host(host);
        let index = self.store.index();
        self.unpublished.vms.extend(index.vms_of_host(host).cloned());
        let moves = index.begun_from(host).chain(index.begun_to(host));
        self.unpublished.migrations.extend(moves.chain(index.queued_from(host)));
    }
}

/// What has changed since it was published last, more rather than less: rows that say the same are
/// found out.
#[derive(Debug, Default)]
pub(crate) struct Unpublished {
    pub(crate) hosts: BTreeSet<HostName>,
    pub(crate) vms: BTreeSet<VmName>,
    pub(crate) migrations: BTreeSet<MigrationId>,
    pub(crate) evacuations: BTreeSet<EvacuationId>,
    pub(crate) batches: BTreeSet<BatchId>,
    pub(crate) events: BTreeSet<EventId>,
}

impl Unpublished {
    pub(crate) fn host(&mut self, host: &HostName) {
        self.hosts.insert(host.clone());
    }

    pub(crate) fn vm(&mut self, vm: &VmName) {
        self.vms.insert(vm.clone());
    }

    pub(crate) fn migration(&mut self, id: MigrationId) {
        self.migrations.insert(id);
    }
}
