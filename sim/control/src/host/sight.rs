//! What an agent sees of a VM. For a domain the production rules make that of libvirt's state, the
//! notes and QEMU's answers.

use rackferry_agent_core::adopt::{Migration, Seen, classify};
use rackferry_agent_core::domain::Shown;
use rackferry_agent_core::domain::arriving::{Fate, Orphan};
use rackferry_agent_core::domain::leaving::{Noted, Question, Source, Stream};
use rackferry_agent_core::{Moment, Role, VmState};

use super::Host;
use super::qemu::{Copy, Qemu};
use crate::world::World;

impl Copy {
    /// What libvirt shows of it.
    pub(super) fn shown(&self) -> Shown {
        match self.qemu {
            Qemu::Running | Qemu::Sending if self.suspended => Shown::PausedByOperator,
            Qemu::Running | Qemu::Sending => Shown::Running,
            Qemu::Dead => Shown::Off,
            _ => Shown::PausedByMigration,
        }
    }

    /// The facts about it, if it was to arrive at an earlier agent.
    pub(super) fn as_orphan(&self) -> Orphan {
        Orphan { shown: self.shown(), never_resumed: self.noted, is_backup: false }
    }

    pub(super) fn noted(&self) -> Noted {
        match self.standing.mark {
            Some(_) if self.notes.is_incomplete => Noted::Incomplete,
            Some(_) if self.notes.sent_at.is_some() => Noted::Sent,
            _ => Noted::Nothing,
        }
    }

    fn agrees(&self, question: Question) -> bool {
        match question {
            Question::HasCompleted => {
                self.qemu.seen().is_some_and(|it| it.migration == Migration::Completed)
            }
            Question::IsPostMigrate => self.qemu == Qemu::Postmigrate,
        }
    }
}

impl Host {
    /// Its agent drives a migration of the VM, which locks a domain.
    pub fn has_source_session(&self, vm: usize) -> bool {
        let mut sessions = self.agent.iter().flat_map(|agent| agent.sources.values());
        sessions.any(|session| session.vm == vm && !session.over)
    }

    /// The facts about a domain that belongs here; none for other VMs.
    fn source(&self, vm: usize) -> Option<Source> {
        let is_domain = |copy: &&Copy| self.libvirt.is_some() && copy.standing.role == Role::Run;
        let copy = self.copies[vm].as_ref().filter(is_domain)?;
        let is_sending = match copy.qemu {
            Qemu::Sending | Qemu::Finishing | Qemu::Shut => true,
            // libvirt reports the end of a stream a moment after QEMU.
            Qemu::Postmigrate => self.awaits_stream(vm) && self.has_source_session(vm),
            _ => false,
        };
        let stream = is_sending.then_some(Stream::Sending);
        let source =
            Source { shown: copy.shown(), stream, noted: copy.noted(), qemu_agrees: false };
        let qemu_agrees = source.question().is_some_and(|question| copy.agrees(question));
        Some(Source { qemu_agrees, ..source })
    }

    pub(super) fn is_sent_by_others(&self, vm: usize) -> bool {
        self.source(vm).is_some_and(|source| source.is_sent_by_others())
    }

    /// What a look at a VM gives; none if its QEMU is gone.
    pub(super) fn seen(&self, vm: usize) -> Option<Seen> {
        if let Some(source) = self.source(vm) {
            return source.seen();
        }
        let copy = self.copies[vm].as_ref()?;
        match copy.as_orphan().fate() {
            Fate::Arrived(seen) if self.libvirt.is_some() => Some(seen),
            _ => copy.seen(),
        }
    }

    pub(super) fn state(&self, vm: usize) -> VmState {
        let seen = self.copies[vm].as_ref().zip(self.seen(vm));
        seen.map_or(VmState::Dead, |(copy, seen)| classify(copy.standing.role, seen))
    }
}

impl World {
    /// An agent notes that the stream of a stopped source is sent, and latches its QEMU.
    pub(super) fn guard_stopped(&mut self, host: usize, vm: usize) {
        if let Some(copy) = &mut self.hosts[host].copies[vm] {
            copy.notes.sent_at.get_or_insert(Moment(self.clock.now));
        }
    }
}
