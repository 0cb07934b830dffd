//! Flow control of a source session: the window on the link, and the buffers that references still
//! need.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_dedup_index::{PAGE_SIZE, xor};
use rackferry_migrator_protocol::frame::{Ack, Digest, Holder, Lost};
use rackferry_migrator_protocol::session::ladder::Waiting;
use rackferry_migrator_protocol::session::open::{Hurry, OPEN_LIMIT, Open};
use rackferry_migrator_protocol::session::read_ahead::ReadAhead;
use rackferry_migrator_protocol::session::window::Window;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::pump::PageBuf;
use crate::limits::{ASKED_BATCHES, READ_BYTES, SOURCE_BUFFERS, ZEROS_AHEAD};

/// A reference whose content is kept: where it lies in the buffer, and what the index said.
#[derive(Debug, Clone, Copy)]
pub struct KeptPage {
    /// Position in the buffer.
    pub at: u32,
    /// What lies there is a similar page: the number of the change that makes the content of it.
    pub change: Option<u32>,
    pub digest: Digest,
    /// The holder that the reference names.
    pub holder: Holder,
}

/// The references of a batch and the buffer that has their contents.
#[derive(Debug, Clone)]
pub struct Kept {
    /// The bytes.
    pub buf: Arc<PageBuf>,
    /// What was sent of similar pages.
    pub changes: Arc<Vec<[u8; PAGE_SIZE]>>,
    /// In the order of the batch's references.
    pub pages: Arc<[KeptPage]>,
    /// Those that were supplied, by their positions.
    pub supplied: Arc<Mutex<BTreeSet<u32>>>,
}

impl Kept {
    /// The content that a reference names.
    pub fn content(&self, page: &KeptPage) -> [u8; PAGE_SIZE] {
        let mut content = *self.buf.page(page.at as usize);
        if let Some(change) = page.change {
            xor(&mut content, &self.changes[change as usize]);
        }
        content
    }
}

/// What the forecast of a VM's pause relies on, after the first pass.
#[derive(Debug, Clone, Copy)]
pub struct Steering {
    /// Guest bytes that may be read and not sent.
    pub queue_bytes: u64,
    /// Pages cross faster than they would without compression.
    pub outruns_link: bool,
}

/// A batch on the link.
#[derive(Debug)]
struct Unreceived {
    seq: u64,
    bytes: usize,
    /// Those that are not zero.
    pages: usize,
    zeros: usize,
    at: Instant,
}

#[derive(Debug, Default)]
struct State {
    /// Until steering takes over.
    read_ahead: Option<ReadAhead>,
    steering: Option<Steering>,
    window: Window,
    /// For how long the window has been full before, and since when it is now.
    window_full: (Duration, Option<Instant>),
    unreceived: VecDeque<Unreceived>,
    unreceived_zeros: usize,
    unresolved: BTreeMap<u64, Option<Kept>>,
    open: Open,
    target: Waiting,
    memory_ended: Option<Instant>,
    /// Pages in the batches that were sent.
    pages: u64,
    /// Pages that were read, whether sent or not.
    taken: u64,
    /// Pages of the first pass, once it has ended.
    first_pass: Option<u64>,
    broken: bool,
    acks: u64,
}

impl State {
    fn steering(&self) -> Option<Steering> {
        self.first_pass.and(self.steering)
    }

    fn queued(&self) -> u64 {
        self.taken.saturating_sub(self.pages)
    }

    /// Notes whether the window is full now, and returns for how long it has been altogether.
    fn time_window(&mut self) -> Duration {
        let now = Instant::now();
        let (whole, since) = &mut self.window_full;
        *whole += since.map_or(Duration::ZERO, |since| now - since);
        *since = (!self.window.is_open()).then_some(now);
        *whole
    }

    fn has_room(&self) -> bool {
        self.window.is_open()
            && self.unresolved.len() < SOURCE_BUFFERS
            && self.unreceived_zeros < ZEROS_AHEAD
    }
}

/// Shared by the tasks of a source session.
#[derive(Debug)]
pub struct Flow {
    began: Instant,
    state: Mutex<State>,
    changed: Notify,
}

impl Default for Flow {
    fn default() -> Self {
        Self::over(Duration::ZERO)
    }
}

impl Flow {
    /// See [`Window::over`].
    pub fn over(round_trip: Duration) -> Self {
        let state = State { window: Window::over(round_trip), ..State::default() };
        Self { began: Instant::now(), state: Mutex::new(state), changed: Notify::new() }
    }

    fn with<T>(&self, f: impl FnOnce(&mut State) -> T) -> T {
        f(&mut self.state.lock())
    }

    /// Waits until another batch may be taken in. Gating happens here, before anything is claimed,
    /// and never between a claim and its page: else two sessions could wait for each other's
    /// content for ever.
    pub async fn may_take(&self) {
        self.until(State::has_room).await;
    }

    /// Another batch may be taken in.
    pub fn has_room(&self) -> bool {
        self.with(|s| s.has_room())
    }

    /// So many more `pages` that are not zero were read, and `zeros` that are.
    pub fn take(&self, pages: usize, zeros: usize) {
        self.with(|s| {
            s.taken += (pages + zeros) as u64;
            s.read_ahead.iter_mut().for_each(|ahead| ahead.read(pages * PAGE_SIZE));
        });
    }

    /// QEMU may stop the VM unasked when its first pass ends. See [`ReadAhead::new`].
    pub fn bound_first_pass(&self, limit_ms: u32, has_gaps: bool) {
        self.with(|s| s.read_ahead = Some(ReadAhead::new(limit_ms, has_gaps)));
    }

    pub fn is_bounded(&self) -> bool {
        self.with(|s| s.read_ahead.is_some())
    }

    /// Waits for [`ReadAhead::room`]. Cancel safe.
    pub async fn first_pass_room(&self, rest: u64) -> usize {
        let room = |s: &State| s.read_ahead.as_ref().map_or(Some(READ_BYTES), |it| it.room(rest));
        loop {
            if let Some(room) = self.with(|s| room(s).or(s.broken.then_some(READ_BYTES))) {
                return room.min(READ_BYTES);
            }
            self.until(|s| room(s).is_some()).await;
        }
    }

    /// Pages that were read, and are not sent yet.
    pub fn queued(&self) -> u64 {
        self.with(|s| s.queued())
    }

    pub fn steer(&self, steering: Steering) {
        self.with(|s| {
            s.steering = Some(steering);
            if s.first_pass.is_some() {
                s.read_ahead = None;
                s.window.expect_stop();
            }
        });
    }

    pub fn steering(&self) -> Option<Steering> {
        self.with(|s| s.steering())
    }

    /// Waits until a third of the queue is free, and returns its bytes. Cancel safe.
    pub async fn queue_room(&self) -> usize {
        let Some(Steering { queue_bytes, .. }) = self.steering() else { return READ_BYTES };
        let room = READ_BYTES.min(queue_bytes as usize / 3);
        // A read may complete a page of the one before.
        let pages = (queue_bytes as usize - room) / PAGE_SIZE + 1;
        self.until(|s| s.queued() <= pages as u64).await;
        room
    }

    /// See [`Window::round_trip`].
    pub fn round_trip(&self) -> Duration {
        self.with(|s| s.window.round_trip())
    }

    /// How many batches should wait for the target's answers. A long link needs as many as it
    /// carries while a question and its answer cross it.
    pub fn asked_batches(&self) -> usize {
        ASKED_BATCHES.max(self.with(|s| if s.window.is_long() { s.unreceived.len() } else { 0 }))
    }

    /// Pages that are read from now on were sent before.
    pub fn end_first_pass(&self) {
        self.with(|s| s.first_pass = s.first_pass.or(Some(s.taken)));
        self.changed.notify_waiters();
    }

    /// Waits until the first pass has been read, or the connection has broken. Cancel safe.
    pub async fn first_pass_read(&self) {
        self.until(|s| s.first_pass.is_some()).await;
    }

    /// QEMU has not come to the end of its first pass yet.
    pub fn reads_first_pass(&self) -> bool {
        self.with(|s| s.first_pass.is_none())
    }

    /// The next batch begins in the first pass.
    pub fn is_first_pass(&self) -> bool {
        !self.first_pass_ends_by(self.with(|s| s.pages))
    }

    /// The first pass has at most so many pages.
    pub fn first_pass_ends_by(&self, pages: u64) -> bool {
        self.with(|s| s.first_pass.is_some_and(|end| end <= pages))
    }

    /// Waits until all pages that were read are in place at the target. False if the connection has
    /// broken before.
    pub async fn all_placed(&self) -> bool {
        let is_done = |s: &State| s.pages >= s.taken && s.unresolved.is_empty();
        self.until(is_done).await;
        self.with(|s| is_done(s))
    }

    /// Waits until the target has received a batch that was sent.
    pub async fn received(&self, seq: u64) {
        self.until(|s| s.unreceived.front().is_none_or(|oldest| oldest.seq > seq)).await;
    }

    /// Waits until every batch that was sent is resolved at the target.
    pub async fn drained(&self) {
        self.until(|s| s.unresolved.is_empty()).await;
    }

    /// Waits until so many pages were sent, and all are in place at the target.
    pub async fn placed(&self, pages: u64) {
        self.until(|s| s.pages >= pages && s.unresolved.is_empty()).await;
    }

    async fn until(&self, ready: impl Fn(&State) -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if self.with(|s| ready(s) || s.broken) {
                return;
            }
            changed.await;
        }
    }

    /// A batch of `bytes` with so many `pages` that are not zero and `zeros` that are is about to
    /// be written; `kept` if it has references.
    pub fn sent(&self, seq: u64, bytes: usize, (pages, zeros): (usize, usize), kept: Option<Kept>) {
        self.with(|s| {
            s.pages += (pages + zeros) as u64;
            s.window.sent(bytes);
            s.time_window();
            s.unreceived.push_back(Unreceived { seq, bytes, pages, zeros, at: Instant::now() });
            if let Some(ahead) = &mut s.read_ahead {
                ahead.sent(pages * PAGE_SIZE, bytes, self.began.elapsed());
            }
            s.unreceived_zeros += zeros;
            if kept.is_some() {
                s.open.sent(seq);
            }
            s.unresolved.insert(seq, kept);
        });
        self.changed.notify_waiters();
    }

    /// The target has received and resolved batches.
    pub fn acked(&self, ack: &Ack) {
        self.with(|s| {
            s.acks += 1;
            while let Some(Unreceived { bytes, pages, zeros, at, .. }) =
                s.unreceived.pop_front_if(|b| b.seq < ack.received)
            {
                s.unreceived_zeros -= zeros;
                s.window.received(bytes, at.elapsed().as_micros() as u64);
                if let Some(ahead) = &mut s.read_ahead {
                    let now = self.began.elapsed();
                    ahead.received(pages * PAGE_SIZE, bytes, now, s.window.round_trip());
                }
            }
            s.time_window();
            for seq in &ack.resolved {
                s.unresolved.remove(seq);
            }
            s.open.acked(ack.received, &ack.resolved, self.began.elapsed());
            if let Some(waited) = ack.waited {
                s.target.told(self.began.elapsed(), waited);
            }
        });
        self.changed.notify_waiters();
    }

    /// The target has asked for these contents. A carrier, which steers nothing, may not know
    /// that its VM is paused, and so never waits longer for that.
    pub fn missed(&self, lost: &[Lost]) {
        if self.steering().is_some() {
            self.with(|s| lost.iter().for_each(|lost| s.open.missed(lost.seq)));
        }
    }

    /// The target has passed on a piece of a carried connection, which counts as an acknowledgement.
    pub fn delivered(&self) {
        self.with(|s| s.acks += 1);
    }

    /// How many acknowledgements have arrived.
    pub fn acks(&self) -> u64 {
        self.with(|s| s.acks)
    }

    /// All of memory is in place at the target.
    pub fn memory_ends(&self) {
        self.with(|s| s.memory_ended = Some(Instant::now()));
    }

    /// When that was.
    pub fn memory_ended(&self) -> Option<Instant> {
        self.with(|s| s.memory_ended)
    }

    /// The content of a reference, if the batch is still kept.
    pub fn kept(&self, seq: u64) -> Option<Kept> {
        self.with(|s| s.unresolved.get(&seq).cloned().flatten())
    }

    /// The VM's stop comes nearer.
    pub fn hurry(&self, hurry: Hurry) {
        self.with(|s| s.open.hurry(hurry));
    }

    /// References whose contents are to be supplied now although the target has not asked for them.
    pub fn take_due(&self) -> Vec<Lost> {
        self.references(|open| open.take_due(self.began.elapsed()))
    }

    /// The references that have been open for `limit`, however far the VM's stop is.
    pub fn take_open_for(&self, limit: Duration) -> Vec<Lost> {
        self.references(|open| open.take_open_for(limit, self.began.elapsed()))
    }

    fn references(&self, batches: impl FnOnce(&mut Open) -> Vec<u64>) -> Vec<Lost> {
        self.with(|s| {
            let State { open, unresolved, .. } = s;
            let mut due = Vec::new();
            for seq in batches(open) {
                let pages = unresolved.get(&seq).and_then(|kept| Some(kept.as_ref()?.pages.len()));
                due.extend((0..pages.unwrap_or(0) as u32).map(|index| Lost { seq, index }));
            }
            due
        })
    }

    /// No reference has been open for long: the VM may stop.
    pub fn is_settled(&self) -> bool {
        self.with(|s| s.broken || s.open.is_settled(self.began.elapsed()))
    }

    /// Waits for that.
    pub async fn settled(&self) {
        while !self.is_settled() {
            let _ = tokio::time::timeout(OPEN_LIMIT, self.changed.notified()).await;
        }
    }

    /// The connection is gone: no task shall wait for it.
    pub fn break_off(&self) {
        self.with(|s| s.broken = true);
        self.changed.notify_waiters();
    }

    pub fn is_broken(&self) -> bool {
        self.with(|s| s.broken)
    }

    /// Part of its time that the target waits for frames, if it says.
    pub fn target_waits(&self) -> Option<f64> {
        self.with(|s| s.target.part())
    }

    /// For how long the window has been full.
    pub fn window_full(&self) -> Duration {
        self.with(State::time_window)
    }

    /// See [`Window::bulk_rate`].
    pub fn bulk_rate(&self) -> f64 {
        self.with(|s| s.window.bulk_rate())
    }

    /// Bytes under way, the window's limit, and what the link carries for this session in bytes per
    /// second.
    pub fn link(&self) -> (usize, usize, f64) {
        self.with(|s| (s.window.in_flight(), s.window.limit(), s.window.rate()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_link_with_many_batches_on_it_is_asked_further_ahead() {
        let asked = [(1, 9), (100, 1), (100, 9)].map(|(round_trip_ms, batches)| {
            let flow = Flow::over(Duration::from_millis(round_trip_ms));
            (0..batches).for_each(|seq| flow.sent(seq, 1000, (1, 0), None));
            flow.asked_batches()
        });
        assert_eq!(asked, [ASKED_BATCHES, ASKED_BATCHES, 9]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_is_full_from_the_batch_that_fills_it_until_that_is_received() {
        let (flow, second) = (Flow::default(), Duration::from_secs(1));
        for (seq, bytes) in [(0, 1000), (1, 64 << 20)] {
            flow.sent(seq, bytes, (1, 0), None);
            tokio::time::advance(second).await;
        }
        flow.acked(&Ack { received: 2, resolved: vec![0, 1], waited: None });
        tokio::time::advance(second).await;
        assert_eq!(flow.window_full(), second);
    }

    #[test]
    fn zero_pages_do_not_run_far_ahead_of_the_target() {
        let flow = Flow::default();
        flow.sent(0, 30, (0, ZEROS_AHEAD / 2), None);
        assert!(flow.has_room());
        flow.sent(1, 30, (0, ZEROS_AHEAD / 2), None);
        assert!(!flow.has_room());
        flow.acked(&Ack { received: 1, resolved: vec![0], waited: None });
        assert!(flow.has_room());
    }
}
