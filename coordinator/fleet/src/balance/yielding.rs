//! Priority of evacuations over balancers.
//!
//! When an evacuation begins, moves of batches that are
//!
//! * queued, to or from its sources, end: the evacuation plans their VMs itself;
//! * under way from its sources become its own: they are waited for, and tried again if they fail;
//! * under way to its sources become its own and are called off. A VM that arrives all the same is
//!   moved on.

use super::Aside;
use crate::{
    End, EvacuationId, Fleet, HostName, MigrationId, MigrationRecord, Move, Record, Stage,
    Standing, evacuate::Purpose,
};

impl Fleet {
    /// Hosts that evacuations empty by now.
    pub(crate) fn emptied(&self) -> std::collections::BTreeMap<HostName, EvacuationId> {
        let running = self.store.index().running();
        let running = running.filter_map(|id| self.store.evacuations().get(&id));
        let hosts =
            running.flat_map(|one| one.source_hosts.iter().map(|host| (host.clone(), one.id)));
        hosts.collect()
    }

    /// A migration of a batch that is under way: an evacuation of its source need not wait for its
    /// end to begin.
    pub(crate) fn can_be_adopted(&self, id: MigrationId) -> bool {
        let migration = self.store.migrations().get(&id);
        migration.is_some_and(|one| {
            one.batch.is_some()
                && one.evacuation.is_none()
                && one.is_active()
                && one.stage != Stage::Queued
        })
    }

    /// Migrations of batches leave these hosts, or reach them.
    pub(crate) fn would_adopt(&self, hosts: &[HostName]) -> bool {
        let index = self.store.index();
        let mut begun =
            hosts.iter().flat_map(|host| index.begun_from(host).chain(index.begun_to(host)));
        begun.any(|id| self.can_be_adopted(id))
    }

    /// A queued migration that only a balancer wants ends: another one of its VM begins.
    pub(crate) fn supersede(&mut self, vm: &crate::VmName, by: &str) {
        if let Some(id) = self.move_of(vm).filter(|&id| self.gives_way(id)) {
            self.put_aside(id, Aside::Superseded(by.to_owned()));
        }
    }

    /// An evacuation has begun: moves of batches to its sources end, and those from there are its
    /// own.
    pub(crate) fn make_way(&mut self, evacuation: EvacuationId) {
        let Some(record) = self.store.evacuations().get(&evacuation) else { return };
        let (hosts, exclude) =
            (record.source_hosts.clone(), record.evacuation_options.exclude.clone());
        let index = self.store.index();
        let reaching: Vec<MigrationId> =
            hosts.iter().flat_map(|host| index.reaching(host)).collect();
        let leaving: Vec<MigrationId> =
            hosts.iter().flat_map(|host| index.begun_from(host)).collect();
        for &id in &reaching {
            if self.can_be_adopted(id) {
                self.take_over(id, evacuation);
                self.turn_back(id, evacuation);
            } else if self.is_queued_of_batch(id) {
                self.put_aside(id, Aside::Superseded(evacuation.to_string()));
            }
        }
        for id in leaving {
            let vm = self.store.migrations().get(&id).map(|one| &one.vm);
            if self.can_be_adopted(id) && vm.is_some_and(|vm| !exclude.contains(vm)) {
                self.take_over(id, evacuation);
            }
        }
    }

    fn is_queued_of_batch(&self, id: MigrationId) -> bool {
        let migration = self.store.migrations().get(&id);
        migration.is_some_and(|one| one.batch.is_some() && one.stage == Stage::Queued)
    }

    /// A migration of a batch counts among those of an evacuation from here on. If a client has
    /// just cancelled it, its VM leaves all the same: the cancelled migration has failed for the
    /// evacuation.
    fn take_over(&mut self, id: MigrationId, evacuation: EvacuationId) {
        let Some(migration) = self.store.migrations().get(&id).cloned() else { return };
        let vm = migration.vm.clone();
        let adopted =
            MigrationRecord { evacuation: Some(evacuation), cancelled: false, ..migration };
        self.store.put(Record::Migration(Box::new(adopted)));
        self.store.change_evacuation(evacuation, |record| {
            record.vms.entry(vm).or_default().push(id);
        });
    }

    /// The target takes no VM any more. What is committed arrives.
    fn turn_back(&mut self, id: MigrationId, evacuation: EvacuationId) {
        let Some(migration) = self.store.migrations().get(&id) else { return };
        let why = format!("{evacuation} empties {}", migration.target);
        let standing = self.store.vms().get(&migration.vm).map(|vm| vm.standing);
        match migration.stage {
            Stage::Preparing { .. } => {
                if let Some(live) = self.live.get_mut(&id) {
                    live.reason = Some(why);
                }
                self.roll_back(id);
            }
            Stage::Started { .. } if standing == Some(Standing::Moving(id)) => {
                self.call_off(id, &why);
            }
            _ => {}
        }
    }

    /// What an evacuation does about a migration that it had adopted, and that has ended.
    pub(crate) fn follow_adopted(
        &mut self,
        ended: &MigrationRecord,
        end: End,
        evacuation: EvacuationId,
        not_converged: bool,
    ) {
        let Some(record) = self.store.evacuations().get(&evacuation) else { return };
        let empties = |host: &HostName| record.source_hosts.contains(host);
        match end {
            End::Moved if empties(&ended.target) && !record.cancelled => {
                self.move_on(ended, evacuation);
            }
            End::RolledBack if empties(&ended.source) => {
                self.retry(ended, evacuation, not_converged);
            }
            End::RolledBack | End::Cancelled if !empties(&ended.source) => {
                // It stays where it is, on a host that is not emptied.
                self.store.change_evacuation(evacuation, |record| {
                    record.vms.remove(&ended.vm);
                });
            }
            _ => {}
        }
    }

    /// A VM has arrived on a host that is being emptied.
    fn move_on(&mut self, arrived: &MigrationRecord, evacuation: EvacuationId) {
        let Some(record) = self.store.evacuations().get(&evacuation) else { return };
        let (hosts, options) = (record.target_hosts.clone(), record.options);
        let (vm, memory_bytes) = (arrived.vm.clone(), arrived.memory_bytes);
        let found = self.place_one(&vm, memory_bytes, &hosts).or_else(|| hosts.first().cloned());
        let Some(target) = found else { return };
        let step = Move { vm: vm.clone(), memory_bytes, source: arrived.target.clone(), target };
        let id = self.queue(&step, options, Purpose::Evacuation(evacuation));
        self.store.change_evacuation(evacuation, |record| {
            record.vms.entry(vm).or_default().push(id);
        });
    }
}
