//! Notices that somebody else has paused a domain during its migration (decision 118).
//!
//! libvirt reports such a pause as the migration's own, and resumes the domain if that fails. Only
//! QEMU tells the two apart.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use rackferry_libvirt::wire::{Domain, DomainState, Lifecycle, call};
use rackferry_migrator::qmp::{Qmp, RunState};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use super::DomainDriver;
use super::leaving::{Departs, Stage};
use super::link::Link;
use crate::vm::driver::Driver;
use crate::vm::state_dir::note;
use crate::vm::{DriverError, VmDir};

/// Most pauses are over by then. The question would lengthen them, and it taints the domain.
const ASKED_AFTER: Duration = Duration::from_millis(500);
/// QEMU answers only when it has flushed the disks.
const ANSWERED_WITHIN: Duration = Duration::from_secs(600);

/// Knows whether somebody has suspended a domain during one migration. Clones share it.
#[derive(Clone)]
pub(super) struct Suspension {
    pub link: Link,
    pub domain: Domain,
    pub monitor: Qmp,
    dir: VmDir,
    is_seen: watch::Sender<bool>,
    /// Makes a rollback pause the domain again.
    stays_paused: Arc<AtomicBool>,
    /// The domain was paused from the start, which libvirt keeps by itself, or this agent pauses it.
    is_ignored: Arc<AtomicBool>,
}

/// Whether a guest in this state is meant to stand until somebody resumes it. One with a disk error
/// is not: it stops again by itself if the error lasts.
fn is_by_others(state: &RunState) -> bool {
    matches!(state, RunState::Paused | RunState::Watchdog)
}

impl Suspension {
    pub(super) fn new(driver: &DomainDriver, departs: &Departs) -> Self {
        Self {
            link: driver.link.clone(),
            domain: driver.domain.clone(),
            monitor: driver.monitor().within(ANSWERED_WITHIN),
            dir: driver.dir.clone(),
            is_seen: watch::Sender::new(false),
            stays_paused: departs.departure.stays_paused(),
            is_ignored: Arc::new(departs.is_paused.into()),
        }
    }

    pub(super) fn is_seen(&self) -> bool {
        *self.is_seen.borrow()
    }

    /// Completes when somebody else has paused the domain.
    pub(super) async fn seen(self) {
        // The sender lives in self.
        let _ = self.is_seen.subscribe().wait_for(|is_seen| *is_seen).await;
    }

    /// Later pauses are this agent's own.
    pub(super) fn ignore_pauses(&self) {
        self.is_ignored.store(true, Ordering::SeqCst);
    }

    /// Takes QEMU's word for why the guest stands.
    pub(super) fn hear(&self, state: &RunState) {
        if !is_by_others(state) || self.is_ignored.load(Ordering::SeqCst) || self.is_seen() {
            return;
        }
        self.stays_paused.store(true, Ordering::SeqCst);
        self.is_seen.send_replace(true);
        let (dir, name) = (self.dir.clone(), self.domain.name.clone());
        tokio::spawn(async move {
            if let Err(error) = note::pause(&dir).await {
                warn!(vm = name, %error, "the next agent would resume it after a rollback");
            }
        });
    }

    /// Asks QEMU about each pause that lasts, for as long as the domain is being sent.
    pub(super) async fn watch(self, mut stages: watch::Receiver<Stage>) {
        // It may have been paused while its target was prepared.
        let mut events = stream::iter([None]).chain(self.link.events(&self.domain));
        while !self.is_seen() && !self.is_ignored.load(Ordering::SeqCst) {
            let is_sent = async { drop(stages.wait_for(|it| *it != Stage::Sending).await) };
            let what = tokio::select! {
                () = is_sent => return,
                what = events.next() => what.flatten(),
            };
            if matches!(what, None | Some(Lifecycle::Suspended))
                && let Err(error) = self.ask(&stages).await
                && *stages.borrow() == Stage::Sending
            {
                warn!(vm = self.domain.name, %error, "it is not known who has paused it");
            }
        }
    }

    async fn ask(&self, stages: &watch::Receiver<Stage>) -> Result<(), DriverError> {
        if self.link.call(call::state(&self.domain)).await? == DomainState::Running {
            return Ok(());
        }
        sleep(ASKED_AFTER).await;
        if *stages.borrow() == Stage::Sending {
            self.hear(&self.monitor.run_state().await?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pause_that_nothing_ends_by_itself_outlasts_a_rollback() {
        for (state, expected) in [
            (RunState::Paused, true),
            (RunState::Watchdog, true),
            (RunState::FinishMigrate, false),
            (RunState::PostMigrate, false),
            (RunState::IoError, false),
            (RunState::Suspended, false),
            (RunState::Running, false),
        ] {
            assert_eq!(is_by_others(&state), expected, "{state}");
        }
    }
}
