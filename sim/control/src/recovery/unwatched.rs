//! An operator who stops an agent, and then attaches a disk, takes a snapshot or runs `blockcommit`.
//! To the fleet these are the same: the saved definition names other disks than the domain has.

use rackferry_fleet::{RecoveryAnswer, RecoveryStep};

use super::World;
use crate::invariants::Violation;

/// What the host of a restart answers. The images show nothing here, so only the fleet's word counts.
pub fn refusal(step: &RecoveryStep) -> Option<RecoveryAnswer> {
    let is_unwatched = matches!(step, RecoveryStep::Start { is_unwatched: true, .. });
    is_unwatched.then(|| RecoveryAnswer::Refused("its host has outlived its agent".into()))
}

impl World<'_> {
    /// On a host that reaches no coordinator, the marks on its storage decide, and not the fleet.
    pub(super) fn change_disks_unwatched(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let Some(connection) = host.connection.filter(|_| host.answers()) else { return };
        host.is_agent_stopped = true;
        self.changed.extend(host.vms.keys().filter(|vm| host.runs(vm)).map(|vm| (vm.clone(), at)));
        self.turn(|fleet, now, out| fleet.agent_ended(connection, now, out));
        self.exchange(at);
    }

    /// An agent that answers gives the definitions as they are now.
    pub(super) fn note_saved(&mut self, at: usize, answer: &RecoveryAnswer) {
        if let RecoveryAnswer::Saved(all) = answer {
            self.changed.retain(|vm, on| *on != at || !all.contains_key(vm));
        }
    }

    /// The operator has made sure that the domains of a host still have their saved disks.
    pub(super) fn recover_as_saved(&mut self, at: usize) {
        self.changed.retain(|_, on| *on != at);
        self.recover(at, true);
        let host = self.hosts[at].name.clone();
        self.turn(|fleet, now, out| fleet.trust_saved(&host, now, out));
    }

    pub(super) fn check_disks(&self) -> Result<(), Violation> {
        for (vm, &on) in &self.changed {
            let mut others = self.hosts.iter().filter(|host| host.name != self.hosts[on].name);
            if let Some(host) = others.find(|host| host.runs(vm)) {
                let what = format!("{vm} runs on {} with the disks that it had before", host.name);
                return Err(Violation { invariant: "restarts have the current disks", what });
            }
        }
        Ok(())
    }
}
