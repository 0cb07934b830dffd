//! Seeding: a session sends the guest's memory before QEMU migrates, while the guest still has its
//! devices.
//!
//! The pages go the way of all others, with claims and references, into the memory of the target's
//! VM. QEMU's first pass then finds them there by their digests. It sends every page again, so what
//! the guest or a device writes meanwhile does no harm.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rackferry_dedup_index::{PAGE_SIZE, is_zero};
use rackferry_migrator_protocol::frame::SEED_BLOCK;
use rackferry_migrator_protocol::session::source::Event;
use rackferry_migrator_protocol::stream::Item;
use tokio::sync::{Mutex, mpsc};

use super::{Input, Notice, Progress, Session};
use crate::limits::READ_BYTES;
use crate::memory::{GuestMemory, MemoryError};
use crate::sender::flow::Flow;
use crate::sender::pump::{Feeder, Parsed};
use crate::stats::{Counters, Totals, add};

/// Time between two reports.
const REPORT_EVERY: Duration = Duration::from_millis(250);

/// What a session waits for when it has seeded its target. An error ends the move.
pub struct Seed(Mutex<BoxFuture<'static, Result<(), String>>>);

impl Seed {
    /// QEMU migrates when `then` has succeeded.
    pub fn new(then: impl Future<Output = Result<(), String>> + Send + 'static) -> Self {
        // The lock only lets sessions be shared between threads.
        Self(Mutex::new(Box::pin(then)))
    }
}

impl fmt::Debug for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Seed")
    }
}

impl Session {
    /// Seeds the target if it is known which memory is the guest's; [`Input::Begin`] follows.
    pub(super) fn seed(&mut self, Seed(then): Seed) {
        let flow = self.senders.main.flow.clone();
        let counters = self.senders.main.counters.clone();
        let feeder = self.senders.main.feeder();
        let reports = Reports::new(counters, self.notices.clone());
        let memory = self.parts.memory.clone().filter(|memory| memory.is_one_block());
        let parts = memory.zip(self.senders.queue.clone());
        self.spawn(async move {
            let seeded = async {
                if let Some((memory, out)) = parts {
                    send(&memory, &feeder, &out, &flow, reports).await?;
                }
                then.into_inner().await
            };

            seeded.await.map_or_else(|why| Input::Event(Event::Cancel(why)), |()| Input::Begin)
        });
    }
}

/// Sends all pages that are not zero, and waits until they are in place: none may overwrite a page
/// of QEMU's stream.
async fn send(
    memory: &GuestMemory,
    feeder: &Feeder,
    out: &mpsc::Sender<Parsed>,
    flow: &Flow,
    mut reports: Reports,
) -> Result<(), String> {
    let pages = memory.bytes() / PAGE_SIZE as u64;
    let mut next = 0;
    let mut sent = 0;
    while next < pages {
        let piece = feeder.piece(|buffer| read(memory, &mut next, buffer)).await;
        let piece = piece.map_err(|error| format!("cannot read guest memory: {error}"))?;
        sent += (piece.items.len() * PAGE_SIZE) as u64;
        add(&reports.counters.seeded_bytes, piece.items.len() * PAGE_SIZE);
        if !piece.items.is_empty() {
            out.send(piece).await.map_err(|_| "the session ended".to_owned())?;
        }
        if reports.last.elapsed() >= REPORT_EVERY {
            reports.report(next, pages);
        }
        // Zeros make no piece that anything would wait for.
        tokio::task::yield_now().await;
    }
    flow.placed(sent / PAGE_SIZE as u64).await;
    reports.report(pages, pages);
    Ok(())
}

/// Reads pages from `next` on behind those in `into`, until that is as long as a piece. The items
/// leave out zeros: the target has them.
pub(crate) fn read(
    memory: &GuestMemory,
    next: &mut u64,
    into: &mut Vec<u8>,
) -> Result<Vec<Item>, MemoryError> {
    let (first, start) = (*next, into.len());
    *next = memory.pages().min(first + ((READ_BYTES - start) / PAGE_SIZE) as u64);
    if !memory.is_hole(first..*next) {
        into.resize(start + (*next - first) as usize * PAGE_SIZE, 0);
        memory.read_stored(first, &mut into[start..])?;
    }
    let places = (first as u32..).zip((start..).step_by(PAGE_SIZE));
    let filled = places.zip(into[start..].as_chunks().0).filter(|(_, content)| !is_zero(content));
    Ok(filled.map(|((page, at), _)| Item::Page { block: SEED_BLOCK, page, at }).collect())
}

/// Tells the coordinator how far the seeding is, and what it takes of the link.
struct Reports {
    counters: Arc<Counters>,
    notices: mpsc::Sender<Notice>,
    last: Instant,
    before: Totals,
}

impl Reports {
    fn new(counters: Arc<Counters>, notices: mpsc::Sender<Notice>) -> Self {
        Self { counters, notices, last: Instant::now(), before: Totals::default() }
    }

    fn report(&mut self, done: u64, pages: u64) {
        let totals = self.counters.totals();
        let wire = (totals.wire_bytes - self.before.wire_bytes) as f64;
        let rate = if done < pages { wire / self.last.elapsed().as_secs_f64() } else { 0.0 };
        let progress = Progress {
            pass1_ratio: done as f64 / pages.max(1) as f64,
            round: 1,
            remaining_bytes: (pages - done) * PAGE_SIZE as u64,
            send_rate: rate as u64,
            predicted_stop_ms: u32::MAX,
            limit_ms: u32::MAX,
            totals,
            ..Progress::default()
        };
        let _ = self.notices.try_send(Notice::Progress(Box::new(progress)));
        (self.last, self.before) = (Instant::now(), totals);
    }
}
