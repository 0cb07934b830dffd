//! Whether the target answers the requests of a mirror.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_migrator::socket::Duplex;
use rackferry_migrator::stats::Counters;
use tokio::time::sleep;
use tokio_util::io::{InspectReader, InspectWriter};

use super::LOOK_EVERY;

#[derive(Debug, Default)]
pub struct Answers {
    is_awaited: AtomicBool,
    /// The last look has found a request without an answer, and nothing under way.
    stands: AtomicBool,
}

/// The answers on all connections of a migration.
#[derive(Debug, Default)]
pub struct AllAnswers(Mutex<Vec<Weak<Answers>>>);

impl AllAnswers {
    pub fn add(&self) -> Arc<Answers> {
        let answers = Arc::default();
        self.0.lock().push(Arc::downgrade(&answers));
        answers
    }

    /// Whether the target's storage keeps a mirror waiting. A VM that is stopped then would wait too.
    pub fn are_stalled(&self) -> bool {
        self.0.lock().iter().filter_map(Weak::upgrade).any(|it| it.stands.load(Relaxed))
    }
}

impl Answers {
    /// The connection to the source's QEMU, observed.
    pub fn watch(&self, qemu: impl Duplex) -> impl Duplex {
        let qemu = InspectReader::new(qemu, |_: &[u8]| self.is_awaited.store(true, Relaxed));
        InspectWriter::new(qemu, |_: &[u8]| self.is_awaited.store(false, Relaxed))
    }

    /// Completes when a request has had no answer for `limit`, and nothing was sent meanwhile.
    pub async fn are_late(&self, sent: &Counters, limit: impl Fn() -> Duration) {
        let mut waited = Duration::ZERO;
        while waited < limit() {
            let before = sent.wire_bytes.load(Relaxed);
            sleep(LOOK_EVERY).await;
            let stands = self.is_awaited.load(Relaxed) && sent.wire_bytes.load(Relaxed) == before;
            self.stands.store(stands, Relaxed);
            waited = if stands { waited + LOOK_EVERY } else { Duration::ZERO };
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_target_is_late_only_with_what_it_was_sent() {
        let all = AllAnswers::default();
        let answers = all.add();
        let sent = Counters::default();
        let limit = LOOK_EVERY * 5;
        let is_late = async || timeout(limit * 3, answers.are_late(&sent, || limit)).await.is_ok();
        assert!(!is_late().await, "nothing was sent");
        let (mut qemu, agent) = duplex(8);
        let mut agent = answers.watch(agent);
        qemu.write_u8(1).await.unwrap();
        agent.read_u8().await.unwrap();
        let slow_link = async {
            for _ in 0..6 {
                sleep(limit / 2).await;
                sent.wire_bytes.fetch_add(1, Relaxed);
            }
        };
        assert!(!tokio::join!(is_late(), slow_link).0, "the request is still being sent");
        assert!(is_late().await && all.are_stalled());
        agent.write_u8(2).await.unwrap();
        assert!(!is_late().await && !all.are_stalled(), "it has answered");
    }
}
