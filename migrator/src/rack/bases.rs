//! Contents sent by VMs of this host, as bases for similar pages of other VMs.

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::HashMap;
use parking_lot::{Mutex, MutexGuard};
use rackferry_dedup_index::{Digest, Features, PAGE_SIZE, Place, SimilarPages};
use rackferry_migrator_protocol::frame::Holder;
use tokio::time::Instant;

use crate::limits::{LOST_BASES, MEMORIES_LEFT, MEMORIES_LINGER, SIMILAR_PAGES};
use crate::memory::GuestMemory;

/// A content that a target host has.
#[derive(Debug, Clone, Copy)]
pub struct Base<'a> {
    pub content: &'a [u8; PAGE_SIZE],
    pub digest: Digest,
    /// The session that brought it there.
    pub holder: Holder,
}

/// Pages that sessions of this host have sent. Soft state: a page that has changed since, or that
/// its new host has lost, costs bytes.
#[derive(Debug)]
pub struct Bases(Mutex<State>);

#[derive(Debug)]
struct State {
    pages: SimilarPages,
    /// By their numbers in `pages`.
    vms: HashMap<u32, Sent>,
    last: u32,
    /// VMs that have moved away, the latest last.
    left: VecDeque<u32>,
    quiet_since: Instant,
}

/// A VM whose pages are on their way or have gone.
#[derive(Debug)]
struct Sent {
    memory: Arc<GuestMemory>,
    holder: Holder,
    lost: usize,
}

impl Default for Bases {
    fn default() -> Self {
        Self(Mutex::new(State {
            pages: SimilarPages::with_room(SIMILAR_PAGES),
            vms: HashMap::new(),
            last: 0,
            left: VecDeque::new(),
            quiet_since: Instant::now(),
        }))
    }
}

impl Bases {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// A VM begins to move: its number here.
    pub fn begin(&self, memory: Arc<GuestMemory>, holder: Holder) -> u32 {
        let mut state = self.state();
        state.last += 1;
        let vm = state.last;
        state.vms.insert(vm, Sent { memory, holder, lost: 0 });
        vm
    }

    /// Its session is over. If it has moved, its memory stays for the VMs that follow it:
    /// [`Bases::let_go`] ends that.
    pub fn end(&self, vm: u32, moved: bool) {
        let mut state = self.state();
        state.quiet_since = Instant::now();
        // Huge pages are set aside for VMs.
        let stays = moved && state.vms.get(&vm).is_some_and(|sent| !sent.memory.is_huge());
        state.left.extend(stays.then_some(vm));
        let gone = match stays {
            true if state.left.len() > MEMORIES_LEFT => state.left.pop_front(),
            true => None,
            false => Some(vm),
        };
        let _memory = gone.and_then(|vm| state.vms.remove(&vm));
    }

    /// The host counts as quiet only after this time.
    pub fn expect_gap(&self, gap: std::time::Duration) {
        self.state().quiet_since = Instant::now() + gap;
    }

    /// Lets go of the memory of VMs that have moved away: once no VM has moved for a while, or
    /// `now`.
    pub fn let_go(&self, now: bool) {
        let mut state = self.state();
        let is_quiet =
            state.vms.len() == state.left.len() && state.quiet_since.elapsed() >= MEMORIES_LINGER;
        if now || is_quiet {
            for vm in std::mem::take(&mut state.left) {
                state.vms.remove(&vm);
            }
        }
        if state.vms.is_empty() {
            state.pages.clear();
        }
    }

    /// Notes contents that new hosts of VMs were said to have and have not: one for each holder
    /// that is named.
    pub fn lost(&self, holders: impl Iterator<Item = Holder>) {
        let mut state = self.state();
        for holder in holders {
            let sent = state.vms.values_mut().find(|sent| sent.holder == holder);
            sent.into_iter().for_each(|sent| sent.lost += 1);
        }
    }

    /// Whether a VM that began before this one has brought pages to `host`, or still does.
    pub fn follows_another(&self, vm: u32, host: u32) -> bool {
        self.state().vms.iter().any(|(other, sent)| *other < vm && sent.holder.host == host)
    }

    /// Pages of a VM that are sent now: their features, numbers and digests.
    pub fn note<'a>(&self, vm: u32, pages: impl Iterator<Item = (&'a Features, (u32, Digest))>) {
        let mut state = self.state();
        for (features, (page, digest)) in pages {
            let place = Place { memory: vm, page, digest: begin(&digest) };
            state.pages.insert(features, place);
        }
    }

    /// For each page, one that was sent to `host` and has much in common with it.
    pub fn find(&self, host: u32, pages: &[Features]) -> Vec<Option<Candidate>> {
        let state = self.state();
        let is_there = |sent: &&Sent| sent.holder.host == host && sent.lost < LOST_BASES;
        let sent = |vm: u32| state.vms.get(&vm).filter(is_there);
        let found = |features| {
            let place = state.pages.find(features, |vm| sent(vm).is_some())?;
            let Sent { memory, holder, .. } = sent(place.memory)?;
            Some(Candidate { memory: memory.clone(), place, holder: *holder })
        };
        pages.iter().map(found).collect()
    }
}

/// Where a content lies on this host that another host was sent.
#[derive(Debug)]
pub struct Candidate {
    memory: Arc<GuestMemory>,
    place: Place,
    /// The session that brought it there.
    pub holder: Holder,
}

impl Candidate {
    /// Reads it. Whether that is what has come only [`Candidate::is_still`] tells.
    pub fn read(&self, into: &mut [u8; PAGE_SIZE]) {
        let _ = self.memory.read_present(self.place.page.into(), into);
    }

    /// Whether a content with this digest is the one that was sent. One of four billion others
    /// passes: the target then lacks it.
    pub fn is_still(&self, digest: &Digest) -> bool {
        begin(digest) == self.place.digest
    }
}

fn begin(digest: &Digest) -> u32 {
    let [a, b, c, d, ..] = digest.0;
    u32::from_le_bytes([a, b, c, d])
}
