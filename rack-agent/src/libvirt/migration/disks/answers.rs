//! Whether a host answers what it is sent.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::sleep;

use super::LOOK_EVERY;

/// What was said by a connection of a disk.
#[derive(Debug, Default)]
pub struct Answers {
    /// Rises when a frame begins to be sent, and when it is sent.
    sent: AtomicU64,
    /// What that was when the other host said something last.
    heard: AtomicU64,
}

impl Answers {
    /// A frame begins to be sent.
    pub fn sends(&self) {
        self.sent.fetch_add(1, Ordering::SeqCst);
    }

    /// The frame is sent.
    pub fn has_sent(&self) {
        self.sent.fetch_add(1, Ordering::SeqCst);
    }

    /// The other host has said something.
    pub fn hears(&self) {
        self.heard.store(self.sent.load(Ordering::SeqCst), Ordering::SeqCst);
    }

    /// Completes when the other host has been silent for longer than `limit` since it was sent
    /// something. While a frame is being sent nothing is expected.
    pub async fn are_late(&self, limit: impl Fn() -> Duration) {
        let mut waited = Duration::ZERO;
        let mut before = self.look();
        while waited < limit() {
            sleep(LOOK_EVERY).await;
            let now = self.look();
            let (sent, heard) = now;
            // The answer may come before the frame counts as sent.
            let awaits = sent % 2 == 0 && heard + 1 < sent;
            waited = if awaits && now == before { waited + LOOK_EVERY } else { Duration::ZERO };
            before = now;
        }
    }

    fn look(&self) -> (u64, u64) {
        (self.sent.load(Ordering::SeqCst), self.heard.load(Ordering::SeqCst))
    }
}
