//! What the connections of one migration have shown together.

use parking_lot::{Mutex, MutexGuard};
use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::carried::{Splitter, Traits};
use rackferry_migrator_protocol::stream::{Blocks, PageId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::bypass::{Bypass, Sample};
use super::pacing::Pacing;
use crate::memory::guest_blocks;

/// All figures are zero for streams that QEMU encrypts.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    pub memory_bytes: u64,
    /// The bytes that the first pass has yet to send.
    pub remaining_bytes: u64,
    /// Passes that have ended. Short ones may be missed.
    pub passes: u32,
    pub has_paused: bool,
    /// The first copy of disks is over.
    pub disks_are_equal: bool,
    /// Why a broken connection could lose this VM.
    pub risk: Option<&'static str>,
    /// Why pages were copied without a look.
    pub unparsed: Option<String>,
    /// That has happened to a connection for memory, not only to one for a disk.
    pub is_memory_unparsed: bool,
    /// QEMU encrypts a connection.
    pub is_encrypted: bool,
    /// Why the link could not be measured, so that it counted as slow.
    pub unmeasured: Option<String>,
}

#[derive(Debug, Default)]
struct State {
    seen: Seen,
    blocks: Blocks,
    /// For each block: its bytes of main memory, and those of later blocks.
    ahead: Vec<(u64, u64)>,
    pacing: Pacing,
    /// What remained of the first pass when the guest was paused.
    left_at_pause: u64,
    may_bypass: bool,
    bypass: Bypass,
}

/// Where one connection is.
#[derive(Debug, Default)]
pub(super) struct Position {
    page: Option<PageId>,
    passes: u32,
}

#[derive(Debug)]
pub struct StreamProgress {
    state: Mutex<State>,
    began: Instant,
    paused: watch::Sender<bool>,
    free: watch::Sender<bool>,
}

impl Default for StreamProgress {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            began: Instant::now(),
            paused: watch::Sender::default(),
            free: watch::Sender::default(),
        }
    }
}

impl StreamProgress {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn seen(&self) -> Seen {
        self.state().seen.clone()
    }

    /// For a migration whose memory goes another way, like [`Self::set_paused`].
    pub fn set_disks_equal(&self) {
        self.state().seen.disks_are_equal = true;
    }

    pub fn set_paused(&self) {
        self.state().seen.has_paused = true;
        self.paused.send_replace(true);
    }

    /// Waits until the guest is paused. Cancel safe.
    pub(super) async fn paused(&self) {
        // The sender is `self`.
        let _ = self.paused.subscribe().wait_for(|paused| *paused).await;
    }

    /// Whether pages may bypass deduplication on a free link. At first they may not.
    pub fn allow_bypass(&self, is_allowed: bool) {
        self.state().may_bypass = is_allowed;
    }

    /// Whether pages bypass it on a link that has proven to be free.
    pub fn free(&self) -> watch::Receiver<bool> {
        self.free.subscribe()
    }

    /// See [`Bypass::window`].
    pub(super) fn bypass_window(&self) -> Option<usize> {
        self.state().bypass()?.window()
    }

    /// See [`Bypass::link_rate`].
    pub(super) fn link_rate(&self) -> Option<f64> {
        self.state().bypass()?.link_rate()
    }

    pub(super) fn left_at_pause(&self) -> u64 {
        self.state().left_at_pause
    }

    pub(super) fn measured(&self, sample: std::io::Result<Option<Sample>>) {
        let mut state = self.state();
        match sample {
            Ok(Some(sample)) => {
                tracing::trace!(?sample, window = ?state.bypass.window(), "the link was sampled");
                state.bypass.delivered(sample);
            }
            Ok(None) => {}
            Err(error) => state.seen.unmeasured = Some(error.to_string()),
        }
        let is_free = state.bypass().is_some_and(Bypass::is_proven);
        self.free.send_if_modified(|free| std::mem::replace(free, is_free) != is_free);
    }

    /// When pages may be read again.
    pub(super) fn due(&self) -> Instant {
        self.began + self.state().pacing.due
    }

    /// A connection has read so many bytes.
    pub(super) fn note(
        &self,
        splitter: &Splitter,
        at: &mut Position,
        bytes: usize,
        link_rate: f64,
    ) {
        let mut guard = self.state();
        let state = &mut *guard;
        if let Some(traits) = splitter.traits() {
            if state.blocks.is_empty() {
                state.begin(traits);
            }
            if traits.has_paused && !std::mem::replace(&mut state.seen.has_paused, true) {
                state.left_at_pause = state.pacing.remaining;
                self.paused.send_replace(true);
            }
        }
        if state.seen.unparsed.is_none() && !state.seen.has_paused {
            state.seen.unparsed = splitter.lost().map(str::to_owned);
        }
        state.seen.is_encrypted |= splitter.is_encrypted();
        state.seen.is_memory_unparsed |=
            !state.seen.has_paused && !splitter.is_disk() && splitter.lost().is_some();
        let Some((name, page)) = splitter.last_page() else { return };
        let Some(block) = state.blocks.find(name) else { return };
        at.passes += u32::from(at.page.replace(PageId { block, page }) > at.page);
        state.seen.passes = state.seen.passes.max(at.passes);
        if state.seen.passes > 0 || state.seen.has_paused {
            state.pacing = Pacing::default();
        } else {
            let (own, later) = state.ahead[usize::from(block)];
            let remaining = later + own.saturating_sub((u64::from(page) + 1) * PAGE_SIZE as u64);
            state.bypass.read(bytes);
            match state.bypass().and_then(Bypass::window) {
                // QEMU sees the true rate.
                Some(_) => state.pacing.skip_to(remaining),
                None => state.pacing.read(self.began.elapsed(), bytes, remaining, link_rate),
            }
        }
        state.seen.remaining_bytes = state.pacing.remaining;
    }
}

impl State {
    fn bypass(&self) -> Option<&Bypass> {
        (self.may_bypass && self.seen.unmeasured.is_none()).then_some(&self.bypass)
    }

    fn begin(&mut self, traits: Traits<'_>) {
        self.seen.disks_are_equal = true;
        self.blocks = traits.blocks.clone();
        self.ahead = vec![(0, 0); self.blocks.len()];
        for (index, block) in guest_blocks(&self.blocks, u64::MAX) {
            self.ahead[usize::from(index)].0 = block.used_length;
        }
        for (own, later) in self.ahead.iter_mut().rev() {
            *later = self.seen.memory_bytes;
            self.seen.memory_bytes += *own;
        }
        self.pacing.remaining = self.seen.memory_bytes;
        self.seen.remaining_bytes = self.seen.memory_bytes;
        self.seen.risk = match traits {
            Traits { allows_postcopy: true, .. } => Some("allows post-copy"),
            Traits { has_return_path: false, .. } => Some("has no return path"),
            _ => None,
        };
    }
}
