//! Whether the target answers the requests of a mirror.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use rackferry_migrator::socket::Duplex;
use rackferry_migrator::stats::Counters;
use tokio::time::sleep;
use tokio_util::io::{InspectReader, InspectWriter};

use super::LOOK_EVERY;

#[derive(Debug, Default)]
pub struct Answers {
    is_awaited: AtomicBool,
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
        let answers = Answers::default();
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
        assert!(is_late().await);
        agent.write_u8(2).await.unwrap();
        assert!(!is_late().await, "it has answered");
    }
}
