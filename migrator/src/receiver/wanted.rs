//! Contents that references wait for: one entry per digest, however many pages refer to it.
//!
//! Thousands may wait for a busy holder, so no call visits more of them than it returns.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use rackferry_dedup_index::{Digest, DigestBuildHasher};
use rackferry_migrator_protocol::frame::Holder;
use rackferry_migrator_protocol::session::outstanding::{PageId, ReferenceId};
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::limits::{FETCH_TIMEOUT, PENDING_RETRY, PENDING_TIMEOUT};

/// Pause before a session looks for a block that its host is loading. Most come sooner, unasked.
pub(super) const LOAD_RETRY: Duration = Duration::from_millis(16);
/// The pause doubles up to this.
const LOAD_RETRY_MAX: Duration = Duration::from_millis(256);

/// Seldom more than one.
type Waiters = SmallVec<(PageId, ReferenceId), 1>;

/// A content that is not here yet.
#[derive(Debug)]
struct Entry {
    holder: Holder,
    waiters: Waiters,
    since: Instant,
    /// It waits in its holder's queue.
    is_queued: bool,
    /// The source was asked.
    lost: bool,
}

impl Entry {
    fn queued(holder: Holder, since: Instant) -> Self {
        Self { holder, waiters: Waiters::new(), since, is_queued: true, lost: false }
    }
}

/// What one host is to be asked for. Contents that have arrived meanwhile are skipped.
#[derive(Debug, Default)]
struct Queue {
    /// Never asked for, each with the time at which it was added.
    new: VecDeque<(Instant, Digest)>,
    /// The host expects them: by the time of the next attempt, and then in their order, so that
    /// neighbouring pages are read and placed in runs. No list is empty.
    again: BTreeMap<Instant, VecDeque<Digest>>,
}

impl Queue {
    fn ask_again(&mut self, due: Instant, digest: Digest) {
        self.again.entry(due).or_default().push_back(digest);
    }

    fn pop_due(&mut self, now: Instant) -> Option<Digest> {
        let Some(mut first) = self.again.first_entry().filter(|it| *it.key() <= now) else {
            return self.new.pop_front().map(|(_, digest)| digest);
        };
        let digest = first.get_mut().pop_front();
        if first.get().is_empty() {
            first.remove();
        }
        digest
    }
}

/// All contents one session waits for; bounded by the source's window.
#[derive(Debug, Default)]
pub struct Wanted {
    entries: HashMap<Digest, Entry, DigestBuildHasher>,
    /// By host. None is empty.
    queues: BTreeMap<u32, Queue>,
}

impl Wanted {
    /// A page waits for `digest`.
    pub fn add(
        &mut self,
        digest: Digest,
        holder: Holder,
        page: PageId,
        reference: ReferenceId,
        now: Instant,
    ) {
        let entry = self.entries.entry(digest).or_insert_with(|| {
            self.queues.entry(holder.host).or_default().new.push_back((now, digest));
            Entry::queued(holder, now)
        });
        entry.waiters.push((page, reference));
    }

    /// Before [`Self::add`]: `holder` is loading the content and will bring it unasked, so the
    /// first look for it can wait.
    pub fn expect_load(&mut self, digest: Digest, holder: Holder, now: Instant) {
        self.entries.entry(digest).or_insert_with(|| {
            self.queues.entry(holder.host).or_default().ask_again(now + LOAD_RETRY, digest);
            Entry::queued(holder, now)
        });
    }

    /// Who is said to have a content that is waited for.
    pub fn holder(&self, digest: &Digest) -> Option<Holder> {
        self.entries.get(digest).map(|entry| entry.holder)
    }

    /// The content is here (or its pages were supplied): takes the pages that wait for it.
    pub fn take(&mut self, digest: &Digest) -> Waiters {
        self.entries.remove(digest).map(|e| e.waiters).unwrap_or_default()
    }

    /// The holder is expecting it: look again soon. True if that has gone on for too long.
    pub fn pending(&mut self, digest: &Digest, now: Instant) -> bool {
        self.retry(digest, now, |waited| PENDING_RETRY.max(waited / 4))
    }

    /// Like [`Self::pending`], for a block that this host is loading.
    pub fn loading(&mut self, digest: &Digest, now: Instant) -> bool {
        self.retry(digest, now, |waited| waited.clamp(LOAD_RETRY, LOAD_RETRY_MAX))
    }

    fn retry(&mut self, digest: &Digest, now: Instant, pause: fn(Duration) -> Duration) -> bool {
        let Some(entry) = self.entries.get_mut(digest) else { return false };
        if now - entry.since > PENDING_TIMEOUT {
            return true;
        }
        // The longer it has taken, the less often it is looked for.
        let due = now + pause(now - entry.since);
        entry.is_queued = true;
        self.queues.entry(entry.holder.host).or_default().ask_again(due, *digest);
        false
    }

    /// The source is to be asked: which reference names the content?
    pub fn lost(&mut self, digest: &Digest) -> Option<ReferenceId> {
        let entry = self.entries.get_mut(digest).filter(|entry| !entry.lost)?;
        (entry.lost, entry.is_queued) = (true, false);
        entry.waiters.first().map(|(_, reference)| *reference)
    }

    /// The hosts that are to be asked, now or later.
    pub fn hosts(&self) -> Vec<u32> {
        self.queues.keys().copied().collect()
    }

    /// At `most` so many contents that a host is to be asked for, each with its session there.
    pub fn take_due(&mut self, host: u32, most: usize, now: Instant) -> Vec<(Digest, u64)> {
        self.dequeue(host, most, |queue| queue.pop_due(now))
    }

    /// Those that have waited for their first turn for as long as an answer may take.
    pub fn take_overdue(&mut self, host: u32, now: Instant) -> Vec<(Digest, u64)> {
        self.dequeue(host, usize::MAX, |queue| {
            let overdue = queue.new.pop_front_if(|(since, _)| now - *since >= FETCH_TIMEOUT);
            overdue.map(|(_, digest)| digest)
        })
    }

    fn dequeue(
        &mut self,
        host: u32,
        most: usize,
        next: impl Fn(&mut Queue) -> Option<Digest>,
    ) -> Vec<(Digest, u64)> {
        let Some(queue) = self.queues.get_mut(&host) else { return Vec::new() };
        let open = std::iter::from_fn(|| next(queue)).filter_map(|digest| {
            let entry = self.entries.get_mut(&digest).filter(|entry| entry.holder.host == host)?;
            std::mem::take(&mut entry.is_queued).then_some((digest, entry.holder.session))
        });
        let taken = open.take(most).collect();
        if queue.new.is_empty() && queue.again.is_empty() {
            self.queues.remove(&host);
        }
        taken
    }

    /// How long a session may sleep before its next look, unless it is [idle](Self::is_idle).
    pub fn pause(&self, now: Instant) -> Duration {
        let due = |queue: &Queue| match queue.again.first_key_value() {
            Some((due, _)) if queue.new.is_empty() => due.saturating_duration_since(now),
            _ => Duration::ZERO,
        };
        self.queues.values().map(due).min().unwrap_or_default().max(PENDING_RETRY)
    }

    /// Nothing has to be looked for, now or later.
    pub fn is_idle(&self) -> bool {
        self.queues.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_open_content_is_asked_for_once_and_at_its_present_holder() {
        let (mut wanted, now) = (Wanted::default(), Instant::now());
        let [a, b, c, d] = [1, 2, 3, 4].map(|n| Digest([n; 16]));
        let add = |wanted: &mut Wanted, digest, host| {
            let (page, reference) =
                (PageId { block: 0, page: 0 }, ReferenceId { seq: 0, index: 0 });
            wanted.add(digest, Holder { host, session: 7 }, page, reference, now);
        };
        [a, a, b, c, d].into_iter().for_each(|digest| add(&mut wanted, digest, 1));
        wanted.take(&b);
        add(&mut wanted, b, 2);
        assert_eq!(wanted.take_due(1, 2, now), [(a, 7), (c, 7)]);
        assert!(!wanted.pending(&a, now));
        assert_eq!(wanted.take_overdue(1, now), []);
        assert_eq!(wanted.take_overdue(1, now + FETCH_TIMEOUT), [(d, 7)]);
        assert_eq!(wanted.take_due(1, 2, now), []);
        assert_eq!(wanted.take_due(1, 2, now + PENDING_RETRY), [(a, 7)]);
        assert_eq!(wanted.take_due(2, 2, now), [(b, 7)]);
        assert!(wanted.is_idle());
    }

    #[test]
    fn contents_are_looked_for_again_in_their_order_and_loading_ones_late() {
        let (mut wanted, now) = (Wanted::default(), Instant::now());
        let asked = [3, 1, 2].map(|n| (Digest([n; 16]), 7));
        for (digest, session) in asked {
            wanted.expect_load(digest, Holder { host: 1, session }, now);
        }
        assert_eq!(wanted.take_due(1, 9, now + PENDING_RETRY), []);
        assert_eq!(wanted.take_due(1, 9, now + LOAD_RETRY), asked);
        assert!(asked.iter().all(|(digest, _)| !wanted.pending(digest, now)));
        assert_eq!(wanted.take_due(1, 9, now + PENDING_RETRY), asked);
    }

    #[test]
    fn a_slow_load_wakes_its_session_seldom_until_the_source_is_asked() {
        let (mut wanted, began) = (Wanted::default(), Instant::now());
        let digest = Digest([1; 16]);
        wanted.expect_load(digest, Holder { host: 1, session: 7 }, began);
        let (mut now, mut looks) = (began, Vec::new());
        while !wanted.is_idle() {
            now += wanted.pause(now);
            looks.push((now - began).as_millis());
            assert_eq!(wanted.take_due(1, 9, now), [(digest, 7)]);
            assert_eq!(wanted.loading(&digest, now), now - began > PENDING_TIMEOUT);
        }
        assert_eq!(looks[..7], [16, 32, 64, 128, 256, 512, 768]);
        assert_eq!(looks.last(), Some(&3072));
    }
}
