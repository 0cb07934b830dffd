//! How long a source waits for the load of its stopped VM, and whom it blames afterwards.
//!
//! A time-out serves to end the pause. It cannot do that while QEMU flushes the VM's disks, nor if
//! somebody else has paused the VM. So such time may be left out (decision 118).

use std::time::Duration;

use super::stop::LOAD_TIMEOUT_MAX;

/// Time between two glances at a stop.
pub const GLANCE_EVERY: Duration = Duration::from_millis(250);

/// What a session sees of its stopped VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Glance {
    /// Since the stop.
    pub at: Duration,
    /// The target has all that QEMU has sent, and memory is yet to come.
    pub awaits_qemu: bool,
    /// All bytes that the session has put on the link.
    pub sent_bytes: u64,
}

/// What follows from a glance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// The next glance is due after this time.
    Again(Duration),
    /// The stop is overdue, and the target or the link has taken most of its time.
    TargetLate,
    /// The stop is overdue, and QEMU has sent nothing for most of its time.
    QemuLate,
}

/// The time-out of one stop.
#[derive(Debug)]
pub struct Patience {
    timeout: Duration,
    /// The operator accepts a pause for as long as QEMU flushes.
    accepts_flush: bool,
    is_suspended: bool,
    until: Duration,
    /// How long QEMU has been awaited.
    for_qemu: Duration,
    /// The time and the sent bytes of the glance before.
    last: (Duration, u64),
}

impl Patience {
    /// For a stop that begins.
    pub fn new(timeout: Duration, accepts_flush: bool) -> Self {
        Self {
            timeout,
            accepts_flush,
            is_suspended: false,
            until: timeout,
            for_qemu: Duration::ZERO,
            last: Default::default(),
        }
    }

    /// Somebody else has paused the VM: only a copy that stands still is overdue.
    pub fn suspend(&mut self) {
        self.is_suspended = true;
    }

    /// Whether somebody else has paused the VM.
    pub fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    /// Takes a glance. Glances come in the order of their times.
    pub fn glance(&mut self, Glance { at, awaits_qemu, sent_bytes }: Glance) -> Wait {
        let (before, sent_before) = std::mem::replace(&mut self.last, (at, sent_bytes));
        if awaits_qemu {
            self.for_qemu += at.saturating_sub(before);
        }
        let may_flush = self.accepts_flush || self.is_suspended;
        let flushes = awaits_qemu && may_flush && self.for_qemu < LOAD_TIMEOUT_MAX;
        if flushes || self.is_suspended && sent_bytes != sent_before {
            self.until = at + self.timeout;
        }
        if at < self.until {
            Wait::Again(GLANCE_EVERY.min(self.until - at))
        } else if self.for_qemu * 2 > at {
            Wait::QemuLate
        } else {
            Wait::TargetLate
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Wait::{QemuLate, TargetLate};
    use super::*;

    /// QEMU flushes, then bytes flow, then nothing happens: when the stop is overdue, and why.
    fn end(mut patience: Patience, flush_s: u64, flow_s: u64) -> (u64, Wait) {
        let mut at = GLANCE_EVERY;
        loop {
            let ms = at.as_millis() as u64;
            let sent_bytes = ms.saturating_sub(flush_s * 1000).min(flow_s * 1000);
            match patience.glance(Glance { at, awaits_qemu: ms <= flush_s * 1000, sent_bytes }) {
                Wait::Again(pause) => at += pause,
                late => return (at.as_secs(), late),
            }
        }
    }

    #[test]
    fn only_time_that_the_operator_has_accepted_is_left_out() {
        for (accepts_flush, is_suspended, flush_s, flow_s, expected) in [
            (false, false, 0, 0, (3, TargetLate)),
            (false, false, 0, 9, (3, TargetLate)),
            (false, false, 5, 0, (3, QemuLate)),
            (true, false, 0, 9, (3, TargetLate)),
            (true, false, 2, 0, (5, TargetLate)),
            (true, false, 999, 0, (122, QemuLate)),
            (false, true, 0, 0, (3, TargetLate)),
            (false, true, 5, 600, (608, TargetLate)),
        ] {
            let mut patience = Patience::new(Duration::from_secs(3), accepts_flush);
            if is_suspended {
                patience.suspend();
            }
            let case = (accepts_flush, is_suspended, flush_s, flow_s);
            assert_eq!(end(patience, flush_s, flow_s), expected, "{case:?}");
        }
    }
}
