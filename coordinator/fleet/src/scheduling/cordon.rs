//! Cordoned hosts: running migrations arrive, queued ones are sent elsewhere.
//!
//! An evacuation cordons its sources, and they stay cordoned after it: an empty host that takes VMs
//! again is not empty for long. A cancelled evacuation lifts what it has set itself, and so does a
//! request that names the host as a target once the evacuation is over. What an operator has
//! cordoned, an operator lifts.

use std::collections::BTreeSet;

use crate::{Action, Effect, EvacuationId, Fleet, HostName, Moment, Refusal};

impl Fleet {
    /// Cordons the hosts of racks and hosts, or ends that; returns them. To say it again changes
    /// nothing.
    ///
    /// # Errors
    /// If a place is not known; then nothing happens.
    pub fn cordon(
        &mut self,
        places: &[String],
        cordoned: bool,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<Vec<HostName>, Refusal> {
        let hosts = self.resolve(places)?;
        self.begin(now);
        for host in &hosts {
            if self.is_cordoned(host) != cordoned {
                self.set_cordon(host, cordoned, None);
            } else if self.cordoned_by(host).is_some() {
                // From here on it is the operator's.
                self.store.change_host(host, |record| record.cordoned_by = None);
            }
        }
        self.finish(out);
        Ok(hosts)
    }

    /// An evacuation begins: its sources take no more VMs. A host that is cordoned already stays as
    /// it is.
    pub(crate) fn cordon_sources(&mut self, id: EvacuationId, hosts: &[HostName]) {
        for host in hosts {
            if !self.is_cordoned(host) {
                self.set_cordon(host, true, Some(id));
            }
        }
    }

    /// An evacuation was cancelled: it lifts what it has set itself, unless a later evacuation
    /// empties the host, too. True if there was anything.
    pub(crate) fn lift_cordons_of(&mut self, id: EvacuationId) -> bool {
        let held = self.store.hosts().values().filter(|host| host.cordoned_by == Some(id));
        let held: Vec<HostName> = held.map(|host| host.name.clone()).collect();
        let mut lifted = Vec::new();
        for host in held {
            match self.heir(id, &host) {
                Some(heir) => {
                    self.store.change_host(&host, |record| record.cordoned_by = Some(heir));
                }
                None => lifted.push(host),
            }
        }
        self.lift(&lifted, &format!("{id} was cancelled"));
        !lifted.is_empty()
    }

    /// Lifts cordons that evacuations have set. No caller has asked for that, so it gets an event
    /// of its own.
    fn lift(&mut self, hosts: &[HostName], why: &str) {
        hosts.iter().for_each(|host| self.set_cordon(host, false, None));
        if !hosts.is_empty() {
            let names: Vec<_> = hosts.iter().map(HostName::as_str).collect();
            self.happened(Action::Uncordon, names.join(", "), why);
        }
    }

    /// Hosts of racks and hosts that take VMs again once a request names them as its targets.
    pub fn reopened_as(&self, targets: &[String]) -> Vec<HostName> {
        let mut hosts = self.resolve(targets).unwrap_or_default();
        hosts.retain(|host| self.is_left_cordoned(host));
        hosts
    }

    /// Hosts are targets by name: cordons that evacuations have left there end.
    pub(crate) fn reopen<'a>(&mut self, targets: impl IntoIterator<Item = &'a HostName>) {
        let left = targets.into_iter().filter(|host| self.is_left_cordoned(host));
        let left: BTreeSet<_> = left.cloned().collect();
        self.lift(&Vec::from_iter(left), "named as a target");
    }

    /// Whether an evacuation that is over has cordoned a host, and nothing else keeps VMs away.
    fn is_left_cordoned(&self, host: &HostName) -> bool {
        let Some(record) = self.store.hosts().get(host) else { return false };
        let is_left = record.cordoned_by.is_some() && !record.declared_dead;
        // The one that runs may be another than the one that has cordoned it: a rack is emptied
        // again if something was left.
        let mut running =
            self.store.index().running().filter_map(|id| self.store.evacuations().get(&id));
        is_left
            && !running
                .any(|one| !one.evacuation_options.no_cordon && one.source_hosts.contains(host))
    }

    /// Whether a host takes no VMs, not even of a request that names it as its target.
    pub(crate) fn is_closed(&self, host: &HostName) -> bool {
        self.is_cordoned(host) && !self.is_left_cordoned(host)
    }

    /// The latest evacuation that would have cordoned a host if another had not before.
    fn heir(&self, id: EvacuationId, host: &HostName) -> Option<EvacuationId> {
        let later = self.store.evacuations().values().rev().take_while(|record| record.id > id);
        let mut later =
            later.filter(|record| !record.cancelled && !record.evacuation_options.no_cordon);
        later.find(|record| record.source_hosts.contains(host)).map(|record| record.id)
    }

    fn set_cordon(&mut self, host: &HostName, cordoned: bool, by: Option<EvacuationId>) {
        self.store.change_host(host, |record| {
            record.cordoned = cordoned;
            record.cordoned_by = by;
        });
        if cordoned {
            self.look_at_reaching(host);
        } else {
            self.free_room(host);
        }
    }

    pub(crate) fn is_cordoned(&self, host: &HostName) -> bool {
        self.store.hosts().get(host).is_some_and(|record| record.cordoned || record.declared_dead)
    }

    /// The evacuation that has cordoned a host, if an evacuation has.
    pub(crate) fn cordoned_by(&self, host: &HostName) -> Option<EvacuationId> {
        self.store.hosts().get(host)?.cordoned_by
    }

    /// Why no VM can go to any of these hosts.
    pub(crate) fn no_rooms(&self, hosts: &[HostName]) -> Refusal {
        let cordoned: Vec<HostName> =
            hosts.iter().filter(|host| self.is_closed(host)).cloned().collect();
        match hosts.iter().find(|host| !self.is_closed(host)) {
            Some(away) => Refusal::Disconnected(away.clone()),
            None => Refusal::Cordoned(cordoned),
        }
    }
}
