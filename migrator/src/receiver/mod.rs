//! The receiving end of the page path. It places pages and resolves references in the rack. It
//! knows no VM, generation or coordinator: its owner handles all frames that are not about pages.
//!
//! | task | owns | ends when |
//! |---|---|---|
//! | reader | the reading half of the connection, the lane | the link breaks |
//! | questions | one of the sender each, at most `limits::QUESTIONS` | answered |
//! | fetches | one request to a neighbour each, at most `fetch::FETCHES` | answered, or timed out |

pub mod apply;
mod asked;
mod changes;
mod fetch;
mod frames;
mod journal;
pub(crate) mod junction;
pub mod lane;
mod marker;
mod place;
pub mod unpack;
pub mod wanted;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use rackferry_migrator_protocol::frame::{Ack, Feature, FromSource, FromTarget, Present};
use rackferry_model::session;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use crate::conn::{FrameWriter, Framed, PageWrite};
use crate::precedence::Need;
use crate::rack::{ARRIVING, Fetched, PRESENT, Rack};
use crate::stats::{Counters, timed};
use apply::{Applier, ReceiveError};
use asked::Questions;
use fetch::Fetches;
use frames::{Frame, Frames};

pub use place::{PlaceError, Placed};

/// A sender that does not read its answers for so long is gone.
const SEND_LIMIT: Duration = Duration::from_secs(10);

/// Work for [`Receiver::handle`].
pub enum Ready {
    Frame(Frame),
    Lost(String),
    Fetched(Fetched),
    Answered(Present),
    Retry,
}

/// Receives pages over one connection. Its owner calls [`Receiver::ready`], [`Receiver::handle`]
/// and [`Receiver::answer`] in turn.
pub struct Receiver {
    pub applier: Applier,
    pub counters: Arc<Counters>,
    session: u64,
    rack: Arc<Rack>,
    frames: Frames,
    writer: FrameWriter<PageWrite>,
    fetches: Fetches,
    questions: Questions,
    /// A frame could not be sent in time, and the owner does not know yet.
    is_stalled: bool,
    need: Need,
    _reader: AbortOnDropHandle<()>,
}

impl Receiver {
    /// `session` is its number in index entries. Without `placed`, QEMU loads all pages.
    pub fn start(
        (reader, writer): Framed,
        lane: lane::Awaited,
        rack: Arc<Rack>,
        session: u64,
        placed: Option<Placed>,
    ) -> Self {
        rack.session_opened(session);
        let counters = Arc::<Counters>::default();
        let (frames, read) = Frames::of(reader, lane, rack.clone(), counters.clone());
        let counted = counters.clone();
        let read = async move { timed(&counted.input_task, read).await };
        Self {
            applier: Applier::new(session, placed, rack.clone(), counters.clone()),
            fetches: Fetches::new(rack.clone(), counters.clone()),
            questions: Questions::new(rack.clone(), session),
            is_stalled: false,
            // A sender that cannot say when its VM waits may have stopped it at any time.
            need: Need::new(Feature::Urgency.is_in(writer.version) != Some(true)),
            _reader: AbortOnDropHandle::new(tokio::spawn(read)),
            counters,
            session,
            rack,
            frames,
            writer,
        }
    }

    /// Whether the source deduplicates, as its first content shows.
    pub fn watch_dedup(&mut self) -> oneshot::Receiver<bool> {
        let (watcher, answer) = oneshot::channel();
        self.applier.dedup_watcher = Some(watcher);
        answer
    }

    /// Its pages are the blocks of a disk.
    pub fn set_disk(&mut self) {
        self.questions.index = ARRIVING;
    }

    /// Its pages are the blocks of a backup's disks. Its images serve no blocks yet, so it claims
    /// them under a number that is never opened: whoever does not find one asks its own source at
    /// once.
    pub(crate) fn begin_first_copy(&mut self) {
        self.set_disk();
        self.questions.session = session::of_first_copy(self.session);
    }

    /// Its pages are guest memory from now on.
    pub(crate) fn end_first_copy(&mut self) {
        self.applier.placer.pieces = None;
        self.questions.index = PRESENT;
        let claimant = std::mem::replace(&mut self.questions.session, self.session);
        let rack = self.rack.clone();
        spawn_blocking(move || rack.revoke(claimant));
    }

    /// Waits for work. Cancel safe.
    pub async fn ready(&mut self, takes_frames: bool) -> Ready {
        if std::mem::take(&mut self.is_stalled) {
            return Ready::Lost("the source does not read".into());
        }
        let pause = self.applier.wanted.pause(Instant::now());
        tokio::select! {
            Some(frame) = self.frames.next(), if takes_frames => {
                frame.map_or_else(Ready::Lost, Ready::Frame)
            }
            Some(fetched) = self.fetches.next() => Ready::Fetched(fetched),
            Some(present) = self.questions.next() => Ready::Answered(present),
            _ = timeout(pause, self.applier.inbox.filled()),
                if !self.applier.wanted.is_idle() => Ready::Retry,
            else => pending().await,
        }
    }

    /// Returns the end of memory, and frames that are not about pages. Not cancel safe.
    pub async fn handle(&mut self, ready: Ready) -> Result<Option<FromSource>, ReceiveError> {
        match ready {
            Ready::Frame(mut frame) => {
                let left =
                    self.applier.frame(frame.kind, &frame.payload, &mut frame.contents).await;
                self.frames.give_back(frame);
                match left? {
                    Some(FromSource::Ask(ask)) => self.questions.ask(ask),
                    Some(FromSource::Urgent(is_urgent)) => {
                        self.need.set_urgent(is_urgent);
                    }
                    other => return Ok(other),
                }
            }
            Ready::Lost(why) => return Err(ReceiveError::Lost(why)),
            Ready::Fetched(fetched) => self.applier.fetched(&fetched).await?,
            Ready::Answered(present) => self.send(&FromTarget::Present(present)).await,
            Ready::Retry => {}
        }
        Ok(None)
    }

    /// Looks for contents that references wait for: here, at neighbours, and in the end at the
    /// sender. Then acknowledges batches.
    pub async fn answer(&mut self) -> Result<(), ReceiveError> {
        let lost = self.applier.look(&mut self.fetches).await?;
        if !lost.is_empty() {
            debug!(self.session, references = lost.len(), "asking the source for lost content");
            self.send(&FromTarget::Missing(lost)).await;
        }
        if let Some((received, resolved)) = self.applier.take_ack() {
            let waited = self.writer.is_direct().then(|| self.frames.waited());
            self.send(&FromTarget::Ack(Ack { received, resolved, waited })).await;
        }
        Ok(())
    }

    /// A failure arrives as [`ReceiveError::Lost`].
    pub async fn send(&mut self, frame: &FromTarget) {
        let mut payload = Vec::new();
        let kind = frame.encode(&mut payload);
        let parts: [&[u8]; 1] = [&payload];
        let sent = timeout(SEND_LIMIT, self.writer.send(kind, &parts)).await;
        if !matches!(sent, Ok(Ok(_))) {
            debug!(self.session, ?kind, "not sent to the source");
        }
        // Half a frame may be out: nothing can follow it, even if the link comes back.
        self.is_stalled |= sent.is_err();
    }

    /// Lets the source close the connection first, because a reset could overtake the last frames.
    pub async fn linger(&mut self) {
        const LINGER: Duration = Duration::from_secs(5);
        let closed = async { while !matches!(self.ready(true).await, Ready::Lost(_)) {} };
        if timeout(LINGER, closed).await.is_err() {
            debug!("the source has not closed its connection, so the target does");
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.rack.session_closed(self.session);
    }
}
