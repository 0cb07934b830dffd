//! Read rate of QEMU's stream, shared by the tasks of a source session.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

/// How the stream is to be read at the moment.
#[derive(Debug, Default)]
pub struct Reading {
    /// How long to pause before each read between passes: holds QEMU back while the session waits
    /// for its turn.
    brake: watch::Sender<Duration>,
    /// The VM is stopped.
    straight: watch::Sender<bool>,
    /// A carrier reads more slowly than it could, so compression costs no time.
    has_time: AtomicBool,
    /// A carrier's link is free, so compression would only cost time.
    is_bypassed: AtomicBool,
    /// The pages are the blocks of a disk.
    is_disk: AtomicBool,
}

impl Reading {
    /// Between passes, reads are this far apart, and small; zero lets the stream run.
    pub fn brake(&self, pause: Duration) {
        self.brake.send_if_modified(|brake| std::mem::replace(brake, pause) != pause);
    }

    pub(crate) fn set_has_time(&self, has_time: bool) {
        self.has_time.store(has_time, Relaxed);
    }

    pub(crate) fn has_time(&self) -> bool {
        self.has_time.load(Relaxed)
    }

    pub(crate) fn set_bypassed(&self, is_bypassed: bool) {
        self.is_bypassed.store(is_bypassed, Relaxed);
    }

    pub(crate) fn is_bypassed(&self) -> bool {
        self.is_bypassed.load(Relaxed)
    }

    pub(crate) fn set_disk(&self, is_disk: bool) {
        self.is_disk.store(is_disk, Relaxed);
    }

    pub(crate) fn is_disk(&self) -> bool {
        self.is_disk.load(Relaxed)
    }

    pub(crate) fn is_braked(&self) -> bool {
        !self.brake.borrow().is_zero()
    }

    /// Waits for as long as the brake says, or until it is taken off: the VM may stop at once then.
    /// Cancel safe.
    pub(crate) async fn pause(&self) {
        let pause = *self.brake.borrow();
        let mut brake = self.brake.subscribe();
        // The sender is `self`, so what ends the wait is the pause or the brake.
        let _ = timeout(pause, brake.wait_for(Duration::is_zero)).await;
    }

    /// From now on pages are sent as they are. The VM is stopped: its last pages are few and its
    /// own, and a claim, or a reference to what another session is still sending, would prolong its
    /// pause.
    pub fn go_straight(&self) {
        self.straight.send_replace(true);
    }

    /// Waits for that. Cancel safe.
    pub async fn straight(&self) {
        // The sender is `self`, so it cannot be gone.
        let _ = self.straight.subscribe().wait_for(|straight| *straight).await;
    }

    /// Pages are sent as they are.
    pub fn is_straight(&self) -> bool {
        *self.straight.borrow()
    }
}
