//! A job that runs in the first VMs of some worlds, and the site's program that drains it.

use rackferry_fleet::{JobCall, JobOrder, JobState, VmName};

use crate::clock::SECOND;
use crate::leader::Input;
use crate::operator::{Request, vm_name};
use crate::world::{Happening, World};

const JOB: &str = "hpc";
/// It runs in so many VMs, if there are as many.
const VMS: usize = 3;
/// The coordinator ends each call by then.
const LONGEST_CALL: u64 = 30 * SECOND;

#[derive(Debug, Default)]
pub struct Job {
    /// It takes no new work.
    pub drained: bool,
    /// Its last work ends then.
    works_until: u64,
}

impl Job {
    /// Nothing runs, and nothing will before it is resumed.
    pub const fn is_idle(&self, now: u64) -> bool {
        self.drained && self.works_until <= now
    }
}

/// The VMs that it runs in, as an inventory names them.
pub fn members() -> impl Iterator<Item = (VmName, String)> {
    (0..VMS).map(|vm| (vm_name(vm).as_str().into(), JOB.to_owned()))
}

impl World {
    /// The site says which VMs belong to the job.
    pub fn name_job(&mut self) {
        if self.plan.jobs {
            self.call(Request::Import(false, self.plan.group_lease.is_some()));
        }
    }

    /// A leader calls the site's program, which needs its time.
    pub fn call_program(&mut self, node: usize, calls: Vec<JobCall>) {
        let Some(term) = self.nodes[node].leader().map(|leader| leader.term) else { return };
        for call in calls {
            self.trace.say(self.clock.now, || format!("c{node} calls {call:?}"));
            let slow = !self.healing && self.dice.chance(100);
            let pause = self.dice.below(if slow { LONGEST_CALL } else { SECOND });
            self.clock.after(pause, Happening::ProgramActs(node, term, call));
        }
    }

    /// The program does what it was called for, unless it fails.
    pub fn program_acts(&mut self, node: usize, term: u64, call: JobCall) {
        let now = self.clock.now;
        let fails = !self.healing && self.dice.chance(150);
        // One that fails may have done it all the same.
        if !fails || self.dice.chance(500) {
            match call.order {
                JobOrder::Drain if !self.job.drained => {
                    let endless = !self.healing && self.dice.chance(200);
                    let longest = if endless { 600 } else { 20 };
                    let works = self.dice.below(longest * SECOND);
                    self.job = Job { drained: true, works_until: now + works };
                }
                JobOrder::Drain => {}
                JobOrder::Resume => self.job.drained = false,
            }
            // It may work while VMs of it move.
            self.truth_changed = true;
        }
        let answer = if fails {
            Err("the program fails".to_owned())
        } else if call.order == JobOrder::Resume || self.job.is_idle(now) {
            Ok(JobState::Idle)
        } else {
            Ok(JobState::Busy("busy".to_owned()))
        };
        self.trace.say(now, || format!("job: {:?} is answered {answer:?}", call.order));
        if self.nodes[node].leader().is_some_and(|leader| leader.term == term) {
            self.input(node, Input::JobAnswered(call, answer));
        }
    }

    /// Work that would never end does once nothing is broken any more.
    pub fn end_work(&mut self) {
        self.job.works_until = self.job.works_until.min(self.clock.now + 20 * SECOND);
    }
}
