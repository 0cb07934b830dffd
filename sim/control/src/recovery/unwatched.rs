//! An operator who stops an agent, and then attaches a disk, takes a snapshot or runs `blockcommit`.
//! To the fleet these are the same: the saved definition names other disks than the domain has.

use rackferry_fleet::{RecoveryAnswer, RecoveryStep};

use super::World;
use crate::invariants::Violation;

/// What the host of a restart answers. The images show nothing here, so only the fleet's word counts.
pub fn refusal(step: &RecoveryStep) -> Option<RecoveryAnswer> {
    let RecoveryStep::Start { unwatched: Some(unwatched), .. } = step else { return None };
    unwatched.is_certain.then(|| RecoveryAnswer::Refused("its host has outlived its agent".into()))
}

impl World<'_> {
    /// The manual forbids this on a host that reaches no coordinator.
    pub(super) fn change_disks_unwatched(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let Some(connection) = host.connection.filter(|_| host.answers()) else { return };
        host.is_agent_stopped = true;
        self.changed.extend(host.vms.keys().filter(|vm| host.runs(vm)).map(|vm| (vm.clone(), at)));
        self.turn(|fleet, now, out| fleet.agent_ended(connection, true, now, out));
        self.exchange(at);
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
