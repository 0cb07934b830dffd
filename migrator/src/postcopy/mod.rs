//! Post-copy, done by the agents: both QEMUs see an ordinary pre-copy (decision 108).
//!
//! The source's session drops the pages of main memory from QEMU's stream, and the target's
//! [`Puller`] discards its copies of them. Once the VM is stopped, the puller gets them from its
//! rack or from the source's [`Lender`]. Both outlive the sessions, and a new agent resumes them.
//!
//! # Invariants
//! - The target's QEMU gets the device state only after every dropped page is missing there.
//! - An access to a missing page waits, with or without an agent.
//! - A page that is there is never overwritten, so every step may be repeated.

mod backlog;
mod discard;
mod holes;
mod lender;
mod link;
mod lookup;
mod pull;
mod puller;
mod skim;
mod window;

use std::ops::Range;
use std::path::Path;
use std::{fs, io};

use rackferry_dedup_index::PAGE_SIZE;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::memory::GuestMemory;
use crate::replication::layout::Layout;

pub(crate) use lender::Loan;
pub use lender::{Lender, Standstill};
pub(crate) use puller::Offer;
pub use puller::Puller;
pub(crate) use skim::{Control, Skimmer};

type Page = [u8; PAGE_SIZE];
const PAGE: u64 = PAGE_SIZE as u64;

/// What the target has counted since its agent started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Figures {
    /// Pages that were missing at first.
    pub missing_pages: u64,
    /// Faults on those, by where the content came from.
    pub faults_host: u64,
    pub faults_rack: u64,
    pub faults_source: u64,
    /// Summed over these faults. 0 if the guest may have waited while nobody measured it.
    pub waited_us: u64,
    /// The longest that one fault has waited, microseconds.
    pub longest_wait_us: u64,
    /// The guest may have waited while nobody measured it.
    pub has_missed_waits: bool,
    /// Pages by where they came from. Zero pages that a digest has shown count for the host.
    pub pages_host: u64,
    pub pages_rack: u64,
    pub pages_source: u64,
    /// The bytes of digests and contents that have crossed the core link.
    pub core_bytes: u64,
    pub reconnects: u64,
}

/// Numbers the blocks that lie in these pages of a [`GuestMemory`]; addresses are offsets in that.
fn layout(blocks: &[Range<u64>]) -> Layout {
    let offsets = Vec::from_iter(blocks.iter().map(|pages| pages.start * PAGE..pages.end * PAGE));
    Layout::new(&offsets, std::iter::repeat(PAGE))
}

fn sizes(blocks: &[Range<u64>]) -> Vec<u32> {
    blocks.iter().map(|pages| (pages.end - pages.start) as u32).collect()
}

/// Runs of consecutive pages, none of which is `u32::MAX`.
fn runs(pages: &[u32]) -> impl Iterator<Item = Range<u32>> {
    pages.chunk_by(|a, b| a + 1 == *b).map(|run| run[0]..run[0] + run.len() as u32)
}

fn check(layout: &Layout, pages: &[u32]) -> io::Result<()> {
    match pages.iter().find(|page| **page >= layout.pages()) {
        Some(page) => Err(io::Error::other(format!("the VM has no page {page}"))),
        None => Ok(()),
    }
}

fn read(memory: &GuestMemory, layout: &Layout, pages: &[u32]) -> io::Result<Vec<u8>> {
    check(layout, pages)?;
    let mut contents = vec![0; pages.len() * PAGE_SIZE];
    let mut done = 0;
    for at in runs(pages).flat_map(|run| layout.addresses(run)) {
        let into = &mut contents[done..][..(at.end - at.start) as usize];
        memory.read_pages(at.start / PAGE, into).map_err(io::Error::other)?;
        done += into.len();
    }
    Ok(contents)
}

/// Atomic but not synced: a note is void when its QEMU has ended.
fn write_note(path: &Path, content: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let written = fs::write(&new, content).and_then(|()| fs::rename(&new, path));
    written.map_err(|error| io::Error::other(format!("cannot write {}: {error}", path.display())))
}

fn has_note(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}

fn remove_note(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        warn!(path = %path.display(), %error, "cannot remove the note of a post-copy");
    }
}
