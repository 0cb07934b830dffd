//! End of evacuations: after the last migration and the final reports of the sources.

use crate::{Action, EvacuationId, EvacuationRecord, Fleet, HostName};

impl Fleet {
    /// An agent of a source is away, and not for so long that it is given up, has not said
    /// everything, or is removing a definition: its list may come.
    pub(crate) fn awaits_lists(&self, evacuation: &EvacuationRecord) -> bool {
        let timeout = self.limits.host_silence_timeout_ns;
        let away = |host: &HostName| match self.ownership.agents().get(host) {
            Some(agent) => {
                agent.is_heard_in_part(self.now)
                    || agent.awaits_libvirt(self.now, timeout)
                    || self.removes_domains(host, agent)
            }
            None => {
                !self.is_declared_dead(host)
                    && self.silent_for(host).is_some_and(|silent| silent <= timeout)
            }
        };
        !evacuation.cancelled && evacuation.source_hosts.iter().any(away)
    }

    /// Ends evacuations whose last migration has ended, with what is on their sources then. True if
    /// moves must be looked at again: a cordon was lifted, or is there to stay.
    pub(crate) fn close_evacuations(&mut self) -> bool {
        let mut more = false;
        for id in self.planning.take_closing() {
            more |= self.close_evacuation(id);
        }
        more
    }

    fn close_evacuation(&mut self, id: EvacuationId) -> bool {
        let goes_on = self.store.index().moves_of_evacuation(id).next().is_some();
        let Some(record) = self.store.evacuations().get(&id) else { return false };
        if goes_on || record.ended.is_some() {
            return false;
        }
        if self.awaits_lists(record) || self.awaits_definitions(record) {
            self.planning.may_close(Some(id));
            return false;
        }
        let late = self.definitions_since(record);
        if !late.is_empty() {
            self.store.change_evacuation(id, |record| record.definitions.extend(late));
            self.planning.may_close(Some(id));
            return false;
        }
        let (mut remains, cancelled, now) = (self.remains_of(record), record.cancelled, self.now);
        let sources = record.source_hosts.clone();
        self.store.change_evacuation(id, |record| {
            record.ended = Some(now);
            record.end_definitions(&mut remains);
            record.remains = remains;
        });
        self.scheduling.forget_evacuation(id);
        self.tell_of_evacuation(id);
        if cancelled {
            return self.lift_cordons_of(id);
        }
        sources.iter().for_each(|host| self.look_at_bound_for(host));
        sources.iter().any(|host| self.store.index().reaching(host).next().is_some())
    }

    /// Operators ask what became of an evacuation.
    fn tell_of_evacuation(&mut self, id: EvacuationId) {
        let Some(view) = self.evacuation(id) else { return };
        let (done, vms) = (view.totals.done, view.totals.vms);
        let detail = format!("{}: {done} of {vms} VMs moved", view.state);
        self.happened(Action::EvacuationEnded, id.to_string(), &detail);
    }
}
