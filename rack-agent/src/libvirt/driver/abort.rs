//! Ends libvirt's job of a migration that is rolled back (decision 118).
//!
//! An abort that meets QEMU between its stop and `pre-switchover` resumes the guest while libvirt is
//! about to wait for its pause. libvirt (9.0 to 11.3) then waits for ever, and the domain stays
//! locked. That window lasts as long as QEMU flushes the disks. A closed stream has no such race:
//! QEMU stays paused until libvirt lets it go on, and fails then.
//!
//! So only a migration that outlasts its closed stream is aborted, and not while it has paused the
//! guest. A libvirt that waits all the same, as after `virsh domjobabort`, is given its pause.

use std::time::Duration;

use rackferry_libvirt::wire::{DomainState, Reason, call};
use rackferry_migrator::qmp::Qmp;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::leaving::Stage;
use super::suspension::Suspension;
use crate::metrics::Fallback;
use crate::vm::DriverError;

/// Time for a migration to fail by its closed stream, and between two measures.
const ABORT_AFTER: Duration = Duration::from_secs(1);
/// A job that outlasts so many aborts may wait for a pause.
const ABORTS: u32 = 2;
/// libvirt ends such a job within this after the pause.
const FREED_WITHIN: Duration = Duration::from_secs(3);

/// What is done about a job that has not ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Measure {
    Wait,
    Abort,
    /// Pause the guest for a moment, if QEMU's own migration is over.
    Pause,
}

/// `state`: none unless QEMU has just answered.
fn measure(state: Option<DomainState>, is_paused_by_others: bool, aborts: u32) -> Measure {
    match state {
        None => Measure::Wait,
        Some(DomainState::Paused(Reason::Migration)) if !is_paused_by_others => Measure::Wait,
        Some(DomainState::Running) if aborts >= ABORTS => Measure::Pause,
        Some(_) => Measure::Abort,
    }
}

/// The job of a migration whose stream is closed.
pub(super) struct Job {
    pub suspension: Suspension,
    pub stages: watch::Receiver<Stage>,
    /// QEMU has begun its stream, and was not told that the target has everything.
    pub may_pause: bool,
}

impl Job {
    /// Runs until libvirt is done with the job, however long that takes.
    pub(super) async fn end(mut self) {
        let mut aborts = 0;
        while !self.ends_within(ABORT_AFTER).await {
            let state = self.state().await;
            if *self.stages.borrow() != Stage::Sending {
                continue;
            }
            let Suspension { link, domain, monitor, .. } = &self.suspension;
            match measure(state, self.suspension.is_seen(), aborts) {
                Measure::Wait => {}
                Measure::Pause if self.may_pause && has_failed(monitor).await => {
                    self.may_pause = false;
                    if let Err(error) = self.pause().await {
                        warn!(domain = self.suspension.domain.name, %error, "its job was not freed");
                    }
                }
                Measure::Abort | Measure::Pause => {
                    // Refused if it has ended meanwhile.
                    let aborted = link.call(call::abort_job(domain)).await;
                    debug!(domain = domain.name, ?aborted, "a migration is cancelled");
                    aborts += 1;
                }
            }
        }
    }

    async fn ends_within(&mut self, limit: Duration) -> bool {
        timeout(limit, self.stages.wait_for(Stage::is_over)).await.is_ok()
    }

    /// libvirt asks QEMU for the figures of a job, so they come only when that has flushed.
    async fn state(&self) -> Option<DomainState> {
        let Suspension { link, domain, .. } = &self.suspension;
        link.call(call::job_statistics(domain)).await.ok()?;
        link.call(call::state(domain)).await.ok()
    }

    async fn pause(&mut self) -> Result<(), DriverError> {
        let Suspension { link, domain, monitor, .. } = self.suspension.clone();
        Fallback::JobFreed.report(&domain.name, "libvirt waits for a pause of the guest");
        self.suspension.ignore_pauses();
        link.call(call::suspend(&domain)).await?;
        let has_ended = self.ends_within(FREED_WITHIN).await;
        match link.call(call::state(&domain)).await? {
            DomainState::Paused(Reason::Migration | Reason::Operator) if has_ended => {
                Ok(link.call(call::resume(&domain)).await?)
            }
            // libvirt resumes no domain during its job.
            DomainState::Paused(Reason::Migration | Reason::Operator) => Ok(monitor.cont().await?),
            _ => Ok(()),
        }
    }
}

async fn has_failed(qemu: &Qmp) -> bool {
    qemu.migration_status().await.is_ok_and(|migration| migration.status().is_failure())
}

#[cfg(test)]
mod tests {
    use super::Measure::{Abort, Pause, Wait};
    use super::*;

    #[test]
    fn no_abort_meets_a_qemu_that_has_stopped_its_guest() {
        let paused = |reason| Some(DomainState::Paused(reason));
        for (state, by_others, expected) in [
            (None, false, [Wait, Wait]),
            (None, true, [Wait, Wait]),
            (paused(Reason::Migration), false, [Wait, Wait]),
            (paused(Reason::Migration), true, [Abort, Abort]),
            (paused(Reason::Operator), false, [Abort, Abort]),
            (paused(Reason::Other(5)), false, [Abort, Abort]),
            (Some(DomainState::Running), false, [Abort, Pause]),
        ] {
            let measures = [0, ABORTS].map(|aborts| measure(state, by_others, aborts));
            assert_eq!(measures, expected, "{state:?} {by_others}");
        }
    }
}
