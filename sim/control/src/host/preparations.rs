//! An agent's part in preparations. Pages are not simulated, so a target has a VM's content as soon
//! as it accepts a round, and the source's word is by chance.

use rackferry_fleet::Said;
use rackferry_model::preparation::{HeldReport, PreparationReport, Preparations, RoundReport};

use crate::clock::MS;
use crate::world::World;

impl World {
    /// Answers the lists of a leader. An agent gets none before it has reported once.
    pub(super) fn report_preparations(&mut self, host: usize, lists: Preparations) {
        let now = self.clock.now;
        let agent = self.hosts[host].agent.as_mut();
        let Some(agent) = agent.filter(|_| self.operator.is_thorough) else { return };
        agent.prepared.retain(|vm, _| lists.holds.iter().any(|hold| hold.vm.name == *vm));
        let mut report = PreparationReport::default();
        for hold in lists.holds {
            let (vm, session) = (hold.vm.name, hold.session);
            if session.is_some() {
                agent.prepared.insert(vm.clone(), now);
            }
            let age_ms = agent.prepared.get(&vm).map(|at| (now - *at) / MS);
            let (refusal, figures) = (String::new(), Default::default());
            report.held.push(HeldReport { vm, session, refusal, age_ms, figures });
        }
        for send in lists.sends {
            let Some(round) = send.round else { continue };
            *self.coverage.phases.entry("round").or_default() += 1;
            let end = match self.dice.below(4) {
                0 => Some(Ok(())),
                1 => Some(Err("its stream is cut".to_owned())),
                _ => None,
            };
            let (vm, session) = (send.vm.name, round.session);
            report.rounds.push(RoundReport { vm, session, end, figures: Default::default() });
        }
        self.say_if_heard(host, Said::Prepared(report));
    }
}
