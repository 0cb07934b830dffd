//! Cordoned hosts: running migrations arrive, queued ones are sent elsewhere.
//!
//! An evacuation cordons its sources, and they stay cordoned after it: an empty host that takes VMs
//! again is not empty for long. A cancelled evacuation lifts what it has set itself, and so does a
//! request that names the host as a target once the evacuation is over. What an operator has
//! cordoned, an operator lifts.

use std::collections::BTreeSet;

use rackferry_model::{Action, EvacuationId, HostName};

use super::Scheduling;
use crate::{
    hosts::{cordoned, places},
    records::CordonNote,
    refusal::Refusal,
    state::State,
};

impl Scheduling {
    /// Cordons the hosts of racks and hosts, or ends that; returns them. To say it again changes
    /// nothing. A host with a reason of its own changes only if it is named.
    ///
    /// # Errors
    /// If a place is not known; then nothing happens.
    pub(crate) fn cordon(
        &mut self,
        state: &mut State,
        places: &[String],
        cordoned: bool,
        by: &str,
        reason: &str,
    ) -> Result<Vec<HostName>, Refusal> {
        let hosts = places::resolve(state, places)?;
        let named: BTreeSet<HostName> =
            places.iter().map(|place| places::spelled(state, place).into()).collect();
        for host in &hosts {
            let old = state.store.host(host).and_then(|record| record.cordon_note.clone());
            if old.as_ref().is_some_and(|note| note.is_own) && !named.contains(host) {
                continue;
            }
            if cordoned::is_cordoned(state, host) != cordoned {
                self.set_cordon(state, host, cordoned, None);
            }
            let is_own = !reason.is_empty() && named.contains(host);
            let is_news = old.is_none_or(|old| {
                !reason.is_empty() && (&*old.reason, old.is_own) != (reason, is_own)
            });
            if cordoned && is_news {
                let note =
                    CordonNote { by: by.into(), reason: reason.into(), since: state.now, is_own };
                // From here on it is the operator's.
                state.store.change_host(host, |record| {
                    (record.cordoned_by, record.cordon_note) = (None, Some(Box::new(note)));
                });
            }
        }
        Ok(hosts)
    }

    /// An evacuation begins: its sources take no more VMs. A host that is cordoned already stays as
    /// it is.
    pub(crate) fn cordon_sources(
        &mut self,
        state: &mut State,
        id: EvacuationId,
        hosts: &[HostName],
    ) {
        for host in hosts {
            if !cordoned::is_cordoned(state, host) {
                self.set_cordon(state, host, true, Some(id));
            }
        }
    }

    /// An evacuation was cancelled: it lifts what it has set itself, unless a later evacuation
    /// empties the host, too. True if there was anything.
    pub(crate) fn lift_cordons_of(&mut self, state: &mut State, id: EvacuationId) -> bool {
        let held = state.store.hosts().values().filter(|host| host.cordoned_by == Some(id));
        let held: Vec<HostName> = held.map(|host| host.name.clone()).collect();
        let mut lifted = Vec::new();
        for host in held {
            match heir(state, id, &host) {
                Some(heir) => {
                    state.store.change_host(&host, |record| record.cordoned_by = Some(heir));
                }
                None => lifted.push(host),
            }
        }
        self.lift(state, &lifted, &format!("{id} was cancelled"));
        !lifted.is_empty()
    }

    /// Lifts cordons that evacuations have set. No caller has asked for that, so it gets an event
    /// of its own.
    fn lift(&mut self, state: &mut State, hosts: &[HostName], why: &str) {
        hosts.iter().for_each(|host| self.set_cordon(state, host, false, None));
        if !hosts.is_empty() {
            let names: Vec<_> = hosts.iter().map(HostName::as_str).collect();
            state.happened(Action::Uncordon, names.join(", "), why);
        }
    }

    /// Hosts are targets by name: cordons that evacuations have left there end.
    pub(crate) fn reopen<'a>(
        &mut self,
        state: &mut State,
        targets: impl IntoIterator<Item = &'a HostName>,
    ) {
        let left = targets.into_iter().filter(|host| cordoned::is_left_cordoned(state, host));
        let left: BTreeSet<_> = left.cloned().collect();
        self.lift(state, &Vec::from_iter(left), "named as a target");
    }

    fn set_cordon(
        &mut self,
        state: &mut State,
        host: &HostName,
        cordoned: bool,
        by: Option<EvacuationId>,
    ) {
        state.store.change_host(host, |record| {
            record.cordoned = cordoned;
            record.cordoned_by = by;
            record.cordon_note = None;
            record.is_vouched_for &= cordoned;
        });
        if cordoned {
            self.look_at_reaching(state, host);
        } else {
            self.free_room(host);
        }
    }
}

/// The latest evacuation that would have cordoned a host if another had not before.
fn heir(state: &State, id: EvacuationId, host: &HostName) -> Option<EvacuationId> {
    let later = state.store.evacuations().values().rev().take_while(|record| record.id > id);
    let mut later =
        later.filter(|record| !record.cancelled && !record.evacuation_options.no_cordon);
    later.find(|record| record.source_hosts.contains(host)).map(|record| record.id)
}
