//! Whether a domain has moved out.
//!
//! A source that is reported as moved out has its target resumed, or is resumed itself. Both are
//! right only if our own stream has stopped it, and it has not run since.

use std::time::Duration;

use super::Shown;
use crate::Moment;
use crate::adopt::{Guest, Migration, Seen};

/// Most handovers are confirmed by then, so their guards need not check the agent's bar.
const BARRED_AFTER: Duration = Duration::from_secs(2);
/// A post-copy lasts, so its guard checks as soon as that is unlikely to lengthen the downtime.
const LENDER_BARRED_AFTER: Duration = Duration::from_millis(300);

/// How far the stream of a domain is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    /// It has not begun, or has failed.
    Idle,
    Sending,
    /// It has stopped the domain for good.
    Sent,
}

/// What the source has written down about the stream of the domain's present migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Noted {
    /// The stream may be complete. Agents before 0.6 note only a stream that is sent.
    Nothing,
    /// QEMU was not told that the target has everything, or the guest has run since.
    Incomplete,
    Sent,
}

impl Noted {
    /// Whether an agent that adopts a source cannot know which migration has stopped it. Its guard
    /// ends when the domain runs again, so one that still lives proves that no other has begun.
    #[must_use]
    pub fn is_unproven(self, has_guard: bool) -> bool {
        self == Self::Nothing && !has_guard && !planted!(UnguardedIsProven)
    }
}

/// What QEMU must be asked. A question taints the domain, so it is put only where it decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Question {
    /// Has its last migration completed?
    HasCompleted,
    /// Is it still stopped by a migration, or has it only been reset since?
    IsPostMigrate,
}

/// The facts about a domain that belongs to this host.
#[derive(Clone, Copy, Debug)]
pub struct Source {
    pub shown: Shown,
    /// None unless this agent drives the domain's migration.
    pub stream: Option<Stream>,
    pub noted: Noted,
    /// QEMU has answered the [question](Source::question) with yes.
    pub qemu_agrees: bool,
}

impl Source {
    #[must_use]
    pub fn question(&self) -> Option<Question> {
        match (self.stream, self.shown, self.noted) {
            (None, Shown::PausedByMigration, Noted::Incomplete) => Some(Question::HasCompleted),
            // libvirt shows such a domain the same before and after its stream.
            (None, Shown::PausedByOperator | Shown::Stopped, Noted::Sent) => {
                Some(Question::IsPostMigrate)
            }
            _ => None,
        }
    }

    /// Whether somebody else's migration has sent the domain away after ours had failed. It may run
    /// on any host, so neither it nor our target's copy may be resumed.
    #[must_use]
    pub fn is_sent_by_others(&self) -> bool {
        self.question() == Some(Question::HasCompleted)
            && self.qemu_agrees
            && !planted!(ForeignPauseIsOurs)
    }

    /// What the domain does; none while its QEMU ends.
    #[must_use]
    pub fn seen(&self) -> Option<Seen> {
        let stream = self.stream.unwrap_or_else(|| self.left_stream());
        let migration = match stream {
            Stream::Idle => Migration::None,
            Stream::Sending => Migration::Active,
            Stream::Sent => Migration::Completed,
        };
        let guest = match (self.shown, stream) {
            (Shown::Off, _) => return None,
            (Shown::Running, _) => Guest::Running,
            (_, Stream::Sent) => Guest::PostMigrate,
            (Shown::PausedByMigration, Stream::Sending) if planted!(LastPassIsSent) => {
                return Some(Seen { guest: Guest::PostMigrate, migration: Migration::Completed });
            }
            (Shown::PausedByMigration, Stream::Sending) => Guest::FinishMigrate,
            _ => Guest::Stopped,
        };
        Some(Seen { guest, migration })
    }

    /// What has become of a stream that this agent does not drive.
    fn left_stream(&self) -> Stream {
        let is_sent = match self.shown {
            Shown::PausedByMigration => !self.is_sent_by_others(),
            _ => self.question().is_some() && self.qemu_agrees,
        };
        if is_sent { Stream::Sent } else { Stream::Idle }
    }
}

/// The facts about a domain that was sent, as the guard of its status file has them.
#[derive(Clone, Copy, Debug)]
pub struct Handover {
    pub sent_at: Moment,
    pub lends_pages: bool,
    /// The agent that has sent it still lives.
    pub has_agent: bool,
}

impl Handover {
    /// Whether the handover lasts, so that the guard bars the definition if the agent has not.
    #[must_use]
    pub fn is_bar_due(&self, now: Moment) -> bool {
        let patience = if self.lends_pages { LENDER_BARRED_AFTER } else { BARRED_AFTER };
        !self.has_agent && !planted!(OrphanNotBarred) || now >= self.sent_at.after(patience)
    }
}

#[cfg(test)]
mod tests {
    use super::Shown::{Off, PausedByMigration, PausedByOperator, Running, Stopped};
    use super::*;
    use crate::adopt::classify;
    use crate::{Role, VmState};

    fn state(source: Source) -> Option<VmState> {
        Some(classify(Role::Run, source.seen()?))
    }

    #[test]
    fn an_agent_that_drives_a_stream_reports_its_domain_as_moved_out_only_when_that_is_sent() {
        let (runs, paused) = (Some(VmState::Running), Some(VmState::Paused));
        let moved = Some(VmState::MovedOut);
        for (shown, expected) in [
            (Running, [runs, runs, runs]),
            (PausedByMigration, [paused, runs, moved]),
            (PausedByOperator, [paused, paused, moved]),
            (Stopped, [paused, paused, moved]),
            (Off, [None, None, None]),
        ] {
            let found = [Stream::Idle, Stream::Sending, Stream::Sent].map(|stream| {
                state(Source { shown, stream: Some(stream), noted: Noted::Sent, qemu_agrees: true })
            });
            assert_eq!(found, expected, "{shown:?}");
        }
    }

    #[test]
    fn the_next_agent_reports_a_domain_as_moved_out_only_if_our_stream_can_have_stopped_it() {
        use VmState::{MovedOut, Paused};
        for (shown, noted, expected) in [
            (PausedByMigration, Noted::Nothing, [MovedOut, MovedOut]),
            (PausedByMigration, Noted::Sent, [MovedOut, MovedOut]),
            (PausedByMigration, Noted::Incomplete, [MovedOut, Paused]),
            (PausedByOperator, Noted::Nothing, [Paused, Paused]),
            (PausedByOperator, Noted::Incomplete, [Paused, Paused]),
            (PausedByOperator, Noted::Sent, [Paused, MovedOut]),
            (Stopped, Noted::Sent, [Paused, MovedOut]),
            (Running, Noted::Sent, [VmState::Running; 2]),
        ] {
            let source = |qemu_agrees| Source { shown, stream: None, noted, qemu_agrees };
            let found = [false, true].map(|agrees| state(source(agrees)));
            assert_eq!(found, expected.map(Some), "{shown:?} {noted:?}");
            let decides = expected[0] != expected[1];
            assert_eq!(source(false).question().is_some(), decides, "{shown:?} {noted:?}");
        }
    }

    #[test]
    fn a_source_is_barred_when_its_handover_lasts_or_its_agent_is_gone() {
        for (lends_pages, has_agent, expected) in [
            (false, true, [false, false, true]),
            (true, true, [false, true, true]),
            (false, false, [true, true, true]),
        ] {
            let handover = Handover { sent_at: Moment(7), lends_pages, has_agent };
            let moments = [Duration::ZERO, LENDER_BARRED_AFTER, BARRED_AFTER];
            let found = moments.map(|later| handover.is_bar_due(Moment(7).after(later)));
            assert_eq!(found, expected, "{handover:?}");
        }
    }
}
