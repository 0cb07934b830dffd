//! The orderly shutdown of a host. The production rule says what its agent waits for.

use rackferry_agent_core::loan::{self, Wait};

use super::Chore;
use crate::clock::{MS, SECOND};
use crate::invariants::hosts_spared;
use crate::world::World;

const LOOK_EVERY: u64 = 500 * MS;
/// Much shorter than a real agent's, so that post-copies outlast it here too.
const HANDOVER_LIMIT: u64 = 2 * SECOND;

impl World {
    /// A look of an agent whose host `began` to shut down, and will be off for `pause`. A host without
    /// an agent waits for nothing, which is the same as a power cut.
    pub fn shut_down(&mut self, host: usize, began: u64, pause: u64) {
        let state = &self.hosts[host];
        if self.healing || state.agent.is_none() {
            return;
        }
        let is_patient = self.clock.now < began + HANDOVER_LIMIT;
        let least = if is_patient { Wait::ForStream } else { Wait::ForPages };
        let mut vms = (0..self.plan.vms).filter_map(|vm| state.facts(vm));
        if vms.any(|vm| loan::at_shutdown(&vm.standing, vm.state, vm.post_copy) >= least) {
            return self.later(host, LOOK_EVERY, Chore::ShutDown { began, pause });
        }
        self.trace.say(self.clock.now, || format!("{} shuts down", state.name));
        if let Some(what) = hosts_spared::shuts_down(self, host, is_patient) {
            self.violated("hosts spared", what);
        }
        self.kill_host(host, pause);
    }
}
