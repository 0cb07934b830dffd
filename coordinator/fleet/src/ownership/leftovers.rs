//! When the source of a migration may remove its copy. A domain's definition goes with it, and must
//! not be the last one.

use crate::{End, Fleet, HostName, MigrationRecord, Stage, VmName, VmReport, agents::Agent};

/// An agent removes a definition, and reports that, within this.
const REMOVED_WITHIN_NS: u64 = 10_000_000_000;

impl MigrationRecord {
    /// Its target has reported that the VM runs there.
    pub(crate) const fn has_moved(&self) -> bool {
        matches!(self.stage, Stage::Settling | Stage::Ended { end: End::Moved, .. })
    }

    /// Its VM has died or ended in it, at either end.
    pub(crate) const fn is_lost(&self) -> bool {
        matches!(self.stage, Stage::Ended { end: End::Lost | End::Ended, .. })
    }
}

impl Fleet {
    /// Whether another host is known to have all of the VM that the source of this migration lists.
    pub(crate) fn is_superseded(&self, migration: &MigrationRecord, copy: &VmReport) -> bool {
        let record = self.record_of(&migration.source, copy);
        let runs_elsewhere = |record: &crate::VmRecord| {
            record.owner != migration.source && self.runs_at_owner(&record.name)
        };
        let definition_lost = copy.is_domain()
            && match record {
                Some(record) => self.is_lost_with_its_host(record),
                None => self.store.lost(&migration.target, migration.generation),
            };
        record.is_some_and(runs_elsewhere) || migration.has_moved() && !definition_lost
    }

    /// A migration has just ended that leaves nothing of its VM on a host: what the agent still
    /// reports of it is about to go.
    pub(crate) fn is_being_removed(&self, host: &HostName, agent: &Agent, vm: &VmName) -> bool {
        let attempts = self.store.index().attempts_of_vm(vm).rev();
        let mut attempts = attempts.filter_map(|id| self.store.migrations().get(&id));
        let last = attempts.find_map(|one| match one.stage {
            Stage::Ended { at, .. } if one.source == *host => Some((one.has_moved(), at)),
            Stage::Ended { at, .. } if one.target == *host => Some((!one.has_moved(), at)),
            _ => None,
        });
        last.is_some_and(|(goes, at)| {
            goes && self.now.since(at.max(agent.connected)) <= REMOVED_WITHIN_NS
        })
    }

    /// The same of any domain of a host.
    pub(crate) fn removes_domains(&self, host: &HostName, agent: &Agent) -> bool {
        let listed = agent.vms.values().filter(|vm| vm.is_domain()).map(|vm| vm.name.clone());
        let others = agent.strangers.iter().flat_map(|all| all.off.iter().chain(&all.names));
        let mut all = listed.chain(others.map(|name| VmName::from(name.as_str())));
        all.any(|vm| self.is_being_removed(host, agent, &vm))
    }
}
