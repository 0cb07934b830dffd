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
            let key = match change {
                Change::Put(record) => record.key(),
                Change::Remove(key) => key.clone(),
            };
            match key {
                Key::Host(host) => self.unpublished.host(&host),
                Key::Vm(vm) => self.unpublished.vm(&vm),
                Key::Migration(id) => self.unpublished.migration(id),
                Key::Evacuation(id) => _ = self.unpublished.evacuations.insert(id),
                Key::Batch(id) => _ = self.unpublished.batches.insert(id),
                Key::Event(id) => _ = self.unpublished.events.insert(id),
                Key::Inventory => self.republish(),
                Key::Numbers
                | Key::Recent(_)
                | Key::Limit(_)
                | Key::Token(_)
                | Key::Suspension(_)
                | Key::Protection(_)
                | Key::Preparation(_)
                | Key::Expelled(..) => {}
            }
            // Other rows show parts of these records.
            if let Change::Put(Record::Vm(vm)) = change {
                self.unpublished.host(&vm.owner);
                self.unpublished.migrations.extend(self.move_of(&vm.name));
            } else if let Change::Put(Record::Migration(migration)) = change {
                self.unpublished.vm(&migration.vm);
                self.unpublished.host(&migration.source);
                self.unpublished.host(&migration.target);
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
