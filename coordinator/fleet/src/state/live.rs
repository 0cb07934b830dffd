//! State of running migrations that is not persisted; agents report it again after a restart.

use rackferry_model::{HostName, WaitCode, control::Progress};

use crate::records::{Moment, Unsaved};

/// What is known of an unfinished migration and observed again after a restart.
#[derive(Debug, Default)]
pub(crate) struct Live {
    pub(crate) source: Source,
    pub(crate) target: Target,
    pub(crate) session: Session,
    pub(crate) call_off: CallOff,
    /// The target has said that it waits for the source.
    pub(crate) ready: bool,
    pub(crate) progress: Progress,
    pub(crate) wait: Option<Wait>,
    /// The VM is protected, and no pause, job or earlier failure holds its planned failover back.
    pub(crate) may_fail_over: bool,
    /// What an agent said about a failure.
    pub(crate) reason: Option<String>,
    /// The source has reported that it waits for the suspension of its VM's group.
    pub(crate) awaits_group: bool,
    /// The source's present agent was told to switch over.
    pub(crate) force_told: bool,
    /// The source gave up because the VM does not converge.
    pub(crate) not_converged: bool,
    pub(crate) setback: Setback,
    /// Its manager was asked without a target.
    pub(crate) manager_chooses: bool,
    /// Its carrier cannot read the stream.
    pub(crate) unsaved: Option<Unsaved>,
    /// Its manager has the VM on another host, where it is not known to be well.
    pub(crate) is_suspect: bool,
    /// A list has shown that the source's session is over, before its last message has come.
    pub(crate) end_is_due: bool,
    /// Its guest powered itself off, where it ran last.
    pub(crate) powered_off: bool,
    /// An agent did what it was not told to do.
    pub(crate) conflict: bool,
    /// The VM was started on its source again after the commit: what its target has loaded is older
    /// than its disks.
    pub(crate) restarted: bool,
    /// What the source was told that it may send, as far as its present agent has heard it.
    pub(crate) told: Option<Told>,
    /// The target has reported that it runs the VM as its own.
    pub(crate) arrived: bool,
    /// Since then the VM has moved and its old copy is gone, but the last message of an agent is
    /// missing.
    pub(crate) awaits_last_message: Option<Moment>,
    /// Its post-copy is known to be paused.
    pub(crate) post_copy_paused: bool,
    /// What its operator should know although the VM has moved.
    pub(crate) remark: Option<String>,
    /// Since then its target has waited for pages of a source that is gone.
    pub(crate) starving: Option<Moment>,
}

/// Why a manager has not moved a VM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Setback {
    /// The manager has tried and failed, as in an outage.
    #[default]
    Failure,
    /// The manager has not accepted this request or this target.
    Veto,
    /// Another attempt would not help.
    Lasting,
}

/// What the source has said of its session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Session {
    /// Nothing: a list without the session may be older than the order to start it.
    #[default]
    Unheard,
    /// The source has spoken of it: a list without the session means that it is over.
    Heard,
    /// Its last word.
    Ended,
}

impl Session {
    pub(crate) fn is_heard(self) -> bool {
        self != Self::Unheard
    }

    /// The source has spoken of it.
    pub(crate) fn hear(&mut self) {
        if *self == Self::Unheard {
            *self = Self::Heard;
        }
    }
}

/// The order to cancel, and how far it has come.
#[derive(Debug, Default)]
pub(crate) enum CallOff {
    /// The move goes on.
    #[default]
    No,
    /// The source must cancel, for this reason, and its present agent has not been told.
    Due(String),
    /// The source has been told.
    Told(String),
}

impl CallOff {
    /// Why the source must cancel, if it must.
    pub(crate) fn why(&self) -> Option<&str> {
        match self {
            Self::No => None,
            Self::Due(why) | Self::Told(why) => Some(why),
        }
    }

    /// The source must cancel, for this reason unless there was one before. What to tell it, if it
    /// was not told.
    pub(crate) fn tell(&mut self, why: &str) -> Option<String> {
        let why = match std::mem::take(self) {
            Self::No => why.to_owned(),
            Self::Due(why) => why,
            told @ Self::Told(_) => {
                *self = told;
                return None;
            }
        };
        *self = Self::Told(why.clone());
        Some(why)
    }

    /// The agent that was told is gone.
    pub(crate) fn forget_told(&mut self) {
        *self = match std::mem::take(self) {
            Self::Told(why) => Self::Due(why),
            other => other,
        };
    }
}

/// What the source attests about a migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Source {
    /// Its agent is not connected, or has not spoken of it since.
    #[default]
    Unknown,
    /// Its session lives; the guest runs or is about to stop.
    Moving,
    /// There is no session, and the VM runs (or can by itself).
    Runs,
    /// Its QEMU cannot run by itself any more.
    Stopped,
    /// Its QEMU is gone, and did not run after it was stopped.
    Gone,
    /// Its QEMU is gone, and may have run on after it was stopped: its stream may have broken
    /// before `SHUT` was read.
    Died,
}

/// What the target attests about a migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Target {
    /// Its agent is not connected, or has not spoken of it since.
    #[default]
    Unknown,
    /// A copy that does not run, with a live session.
    Paused,
    /// A copy that does not run and whose session died with its agent.
    Orphaned,
    /// The copy runs.
    Runs,
    /// There is no copy that ran, and none will appear for this migration.
    Gone,
    /// The copy's QEMU is gone, and its guest may have run.
    Died,
}

/// The rate a source was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Told {
    /// Bytes per second; none: as fast as it can.
    pub(crate) rate: Option<u64>,
    pub(crate) since: Moment,
}

/// Why something does not go on right now, with the numbers that decide it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// What kind of reason.
    pub code: WaitCode,
    /// The host, or what else it is about.
    pub detail: String,
    /// How many may.
    pub limit: u32,
    /// How many do.
    pub used: u32,
}

impl Wait {
    /// A wait that no limit causes.
    pub(crate) fn new(code: WaitCode, detail: impl ToString) -> Self {
        Self { code, detail: detail.to_string(), limit: 0, used: 0 }
    }

    pub(crate) fn full(code: WaitCode, host: &HostName, limit: u32, used: u32) -> Self {
        Self { code, detail: host.to_string(), limit, used }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_told_once_a_stream_and_always_the_same() {
        let mut call_off = CallOff::default();
        assert_eq!(call_off.why(), None);
        assert_eq!(call_off.tell("first"), Some("first".to_owned()));
        assert_eq!(call_off.tell("second"), None);
        call_off.forget_told();
        assert_eq!(call_off.why(), Some("first"));
        assert_eq!(call_off.tell("third"), Some("first".to_owned()));
    }

    #[test]
    fn a_session_that_has_ended_stays_so() {
        let mut session = Session::default();
        session.hear();
        assert_eq!(session, Session::Heard);
        session = Session::Ended;
        session.hear();
        assert_eq!(session, Session::Ended);
    }
}
