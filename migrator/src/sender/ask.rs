//! Asks the target which contents its rack has before they are sent; runs between the pump and the
//! emitter.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rackferry_dedup_index::Digest;
use rackferry_migrator_protocol::frame::{Ask, FromSource, Holder, Present};
use rackferry_migrator_protocol::session::asking::Asking;
use tokio::sync::{mpsc, oneshot};

use super::emit::Order;
use super::flow::Flow;
use super::pump::Parsed;
use crate::rack::PendingClaims;
use crate::reading::Reading;

type Answer = Vec<Option<Holder>>;

/// The questions of a session. Shared by the task that asks and the one that reads the target's
/// frames.
#[derive(Debug)]
pub struct Questions {
    /// None once the target says nothing more.
    open: Mutex<Option<Open>>,
}

#[derive(Debug, Default)]
struct Open {
    asking: Asking,
    number: u32,
    /// Questions whose answer is waited for; bounded by the batches between pump and emitter.
    waiting: HashMap<u32, oneshot::Sender<Answer>>,
}

/// The answer to come for some pages of a batch.
#[derive(Debug)]
pub struct Asked {
    /// Which of the batch's digests were asked about.
    positions: Vec<u32>,
    answer: oneshot::Receiver<Answer>,
}

impl Default for Questions {
    fn default() -> Self {
        Self { open: Mutex::new(Some(Open::default())) }
    }
}

impl Questions {
    fn with<T>(&self, f: impl FnOnce(&mut Open) -> T) -> Option<T> {
        self.open.lock().as_mut().map(f)
    }

    /// The target has answered.
    pub fn answered(&self, present: Present) {
        let waiting = self.with(|open| {
            open.asking.found(present.holders.iter().flatten().count());
            open.waiting.remove(&present.number)
        });
        if let Some(waiting) = waiting.flatten() {
            // The VM may have stopped meanwhile.
            let _ = waiting.send(present.holders);
        }
    }

    /// The target could not find contents that its rack was said to have, or other sessions to
    /// bring.
    pub fn missed(&self, pages: usize) {
        self.with(|open| open.asking.missed(pages));
    }

    /// No answer comes any more: nothing waits for one.
    pub fn close(&self) {
        self.open.lock().take();
    }

    /// A question about those of `digests` that no other session sends, if there is one, and what
    /// is to be waited for.
    fn ask(
        &self,
        digests: &[Digest],
        claims: &Answer,
        is_disk: bool,
    ) -> (Option<Ask>, Option<Asked>) {
        let own = |i: &usize| claims.get(*i).is_none_or(Option::is_none);
        let question = self.with(|open| {
            // For blocks, the question is also the claim.
            let pays = is_disk || open.asking.pays();
            let own = Vec::from_iter((0..digests.len()).filter(own));
            let count = if is_disk { own.len() } else { open.asking.ask(own.len()) };
            if count == 0 {
                return None;
            }
            let positions = Vec::from_iter((0..count).map(|n| own[n * own.len() / count] as u32));
            open.number = open.number.wrapping_add(1);
            let asked = positions.iter().map(|i| digests[*i as usize]).collect();
            let ask = Ask { number: open.number, digests: asked };
            let wait = pays.then(|| {
                let (sender, answer) = oneshot::channel();
                open.waiting.insert(open.number, sender);
                Asked { positions, answer }
            });
            Some((ask, wait))
        });
        question.flatten().map_or((None, None), |(ask, wait)| (Some(ask), wait))
    }
}

impl Asked {
    /// Completes the answers to a batch's claims by what the target's rack has; the number of pages
    /// that it has. Ends without any when the target says nothing more.
    pub async fn complete(self, claims: &mut Answer) -> usize {
        let Ok(holders) = self.answer.await else { return 0 };
        let mut there = 0;
        for (position, holder) in self.positions.iter().zip(holders) {
            if let (Some(claim), Some(_)) = (claims.get_mut(*position as usize), holder) {
                *claim = holder;
                there += 1;
            }
        }
        there
    }
}

/// Carries batches from the pump to the emitter, and asks about what is this session's to send.
/// Ends with either. Only [`Flow::asked_batches`] of the places of `out` are used.
pub async fn run(
    questions: Arc<Questions>,
    flow: Arc<Flow>,
    reading: Arc<Reading>,
    mut parsed: mpsc::Receiver<Parsed>,
    out: mpsc::Sender<Parsed>,
    orders: mpsc::Sender<Order>,
) {
    while let Some(mut piece) = parsed.recv().await {
        if let Some(claims) = piece.claims.take() {
            let answers = tokio::select! {
                answers = claims.finish() => answers,
                // All of it is sent, and nothing waits.
                () = reading.straight() => Vec::new(),
            };
            if !reading.is_straight() {
                let (ask, asked) = questions.ask(&piece.digests, &answers, reading.is_disk());
                if let Some(ask) = ask {
                    // Before the batch, so that the emitter sends it before it waits for the
                    // answer.
                    let _ = orders.send(Order::Frame(FromSource::Ask(ask))).await;
                }
                piece.asked = asked;
            }
            piece.claims = Some(PendingClaims::answered(answers));
        }
        let unused = out.max_capacity().saturating_sub(flow.asked_batches());
        let place = out.reserve_many(unused + 1).await.ok().and_then(|mut places| places.next());
        let Some(place) = place else { return };
        place.send(piece);
    }
}
