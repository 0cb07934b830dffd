//! Model of post-copy: pages flow while both QEMUs and both agents live, and their link is up.
//! The production rules say when a loan ends.

use rackferry_agent_core::loan::{self, Verdict};
use rackferry_agent_core::{Event, PostCopyPart, Side};
use rackferry_migrator_protocol::session::source::Outcome;

use super::Chore;
use super::qemu::{Copy, Qemu};
use crate::clock::MS;
use crate::world::{Happening, World};

/// Between two looks of an agent at a guest that lends its pages.
const LOOK_EVERY: u64 = 200 * MS;

/// What is written down about a QEMU's post-copy, with the number of its migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    Lends(u64),
    /// The target has said that it is complete.
    Repaid,
    Lacks {
        id: u64,
        is_connected: bool,
    },
}

/// The pages of a migration that are left.
#[derive(Clone, Copy, Debug)]
pub struct Loan {
    id: u64,
    vm: usize,
    source: usize,
    target: usize,
    batches: u64,
}

impl Copy {
    /// What its agent reports.
    pub fn part(&self) -> Option<PostCopyPart> {
        match self.post_copy.filter(|_| self.qemu != Qemu::Dead)? {
            Note::Lends(_) => Some(PostCopyPart::Lends),
            Note::Repaid => None,
            Note::Lacks { is_connected: true, .. } => Some(PostCopyPart::Pulls),
            Note::Lacks { .. } => Some(PostCopyPart::Waits),
        }
    }

    /// The migration whose pages this living QEMU lacks.
    pub fn lacks(&self) -> Option<u64> {
        match self.post_copy {
            Some(Note::Lacks { id, .. }) if self.qemu != Qemu::Dead => Some(id),
            _ => None,
        }
    }

    pub fn lends(&self, id: u64) -> bool {
        self.post_copy == Some(Note::Lends(id)) && self.part().is_some()
    }
}

impl World {
    /// A source stops sending pages; false if its target does not agree.
    pub(super) fn begin_post_copy(&mut self, source: usize, id: u64, vm: usize) -> bool {
        let is = |host: usize, qemu| {
            self.hosts[host].copies[vm].as_ref().is_some_and(|copy| copy.qemu == qemu)
        };
        let target = self.hosts.iter().position(|host| host.copy_in(id, Side::Target) == Some(vm));
        let agrees = |&target: &usize| {
            is(source, Qemu::Sending)
                && is(target, Qemu::Receiving(false))
                && self.reach(source, target)
        };
        let Some(target) = target.filter(agrees) else { return false };
        self.note_post_copy(source, vm, Some(Note::Lends(id)));
        self.note_post_copy(target, vm, Some(Note::Lacks { id, is_connected: true }));
        self.later(source, LOOK_EVERY, Chore::LookAtLender(vm));
        let batches = self.dice.between(1, 20);
        self.pull(Loan { id, vm, source, target, batches });
        true
    }

    /// An agent watches a guest for as long as that lends its pages.
    pub(super) fn look_at_lender(&mut self, host: usize, vm: usize) {
        let state = &self.hosts[host];
        let lends = |copy: &&Copy| copy.part() == Some(PostCopyPart::Lends);
        let Some(copy) = state.copies[vm].as_ref().filter(lends) else { return };
        let is_handed_over = !matches!(copy.qemu, Qemu::Sending | Qemu::Finishing);
        if is_handed_over
            && loan::verdict(state.seen(vm).filter(|_| state.answers())) == Verdict::End
        {
            return self.end_loan(host, vm);
        }
        self.later(host, LOOK_EVERY, Chore::LookAtLender(vm));
    }

    pub(super) fn end_loan(&mut self, host: usize, vm: usize) {
        let note = self.hosts[host].copies[vm].as_ref().and_then(|copy| copy.post_copy);
        if matches!(note, Some(Note::Lends(_) | Note::Repaid)) {
            self.note_post_copy(host, vm, None);
        }
    }

    fn reach(&self, a: usize, b: usize) -> bool {
        [a, b].iter().all(|&host| self.hosts[host].agent.is_some())
            && !self.net.is_cut(self.place_of(a), self.place_of(b))
    }

    pub(super) fn note_post_copy(&mut self, host: usize, vm: usize, note: Option<Note>) {
        let Some(copy) = &mut self.hosts[host].copies[vm] else { return };
        if std::mem::replace(&mut copy.post_copy, note) != note {
            self.trace.say(self.clock.now, || format!("  {host}/v{vm}: post-copy {note:?}"));
            self.agent_event(host, Event::Changed);
        }
    }

    /// A target gets a batch, if it can.
    pub fn pull(&mut self, mut loan: Loan) {
        let Loan { id, vm, source, target, .. } = loan;
        if self.hosts[target].copies[vm].as_ref().and_then(Copy::lacks) != Some(id) {
            return;
        }
        let lender = self.hosts[source].copies[vm]
            .as_ref()
            .filter(|copy| copy.lends(id) && self.reach(source, target));
        let is_connected = lender.is_some();
        if lender.is_some_and(|copy| copy.qemu == Qemu::Postmigrate) {
            loan.batches -= 1;
            let near = [source, target][self.dice.index(2)];
            self.step_of_session(near, vm, "post-copy");
        }
        let note = (loan.batches > 0).then_some(Note::Lacks { id, is_connected });
        self.note_post_copy(target, vm, note);
        if note.is_some() {
            let pause = self.dice.between(10, 600) * MS;
            self.clock.after(pause, Happening::Pull(loan));
        } else if self.dice.chance(700) {
            // Else the target's word is lost.
            self.note_post_copy(source, vm, Some(Note::Repaid));
        }
    }

    /// What the agent reports of a post-copy whose VM runs on its target; none while it lends.
    pub(super) fn outcome_of_loan(&self, host: usize, id: u64, vm: usize) -> Option<Outcome> {
        match &self.hosts[host].copies[vm] {
            Some(copy) if copy.lends(id) => None,
            Some(copy) if copy.post_copy == Some(Note::Repaid) => Some(Outcome::Moved),
            _ => Some(Outcome::Stopped("it lends no more".to_owned())),
        }
    }
}
