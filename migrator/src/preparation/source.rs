//! The source's end of a round.

use std::future::pending;
use std::mem::take;

use rackferry_dedup_index::{Digest, PAGE_SIZE, Page};
use rackferry_migrator_protocol::frame::{FromSource, FromTarget, SEED_BLOCK};
use rackferry_migrator_protocol::stream::Item;
use tokio::sync::mpsc;

use super::history::Verdict;
use super::prints::{self, EMPTY, print};
use super::{History, RoundError, Tally, WHOLE};
use crate::conn::Framed;
use crate::limits::{READ_BYTES, SESSION_EVENTS};
use crate::memory::{GuestMemory, MemoryError};
use crate::rack::{PageDigests, Table};
use crate::sender::pump::{Claiming, Feeder, Parsed};
use crate::sender::{Heard, Route, Sender};
use crate::source::seed;

/// A piece names at most so many pages, of which most are then to be emptied.
const PIECE_ITEMS: usize = 4096;
/// A piece with so many bytes is sent. Memory is read into the rest, in ever shorter parts.
const FULL_BYTES: usize = READ_BYTES / 4 * 3;

/// Sends the pages of `memory` that the target lacks. It only reads, and only pages that are in
/// RAM. A VM that is shut off has no memory. If the round `lacks_disks`, the target does not take it
/// for whole. Cancel safe: the next round sends the rest.
pub async fn send(
    mut framed: Framed,
    route: Route,
    memory: Option<&GuestMemory>,
    lacks_disks: bool,
    history: &mut History,
    tally: &Tally,
) -> Result<(), RoundError> {
    let claiming = route.claiming.clone().ok_or(RoundError::NoDedup)?;
    let pages = memory.map_or(0, GuestMemory::pages) as u32;
    let held = prints::ask(&mut framed, pages).await?;
    if held.iter().all(|print| *print == EMPTY) {
        history.sent = None;
    }
    history.begins(pages);
    let (tell, mut heard) = mpsc::channel::<Heard>(SESSION_EVENTS);
    let (sender, pieces) = Sender::start(framed, route, tell);
    tally.count(sender.counters.clone());
    let mut pass = Pass {
        claiming,
        history,
        tally,
        held,
        sent: PageDigests::new(pages),
        feeder: sender.feeder(),
        pieces,
        contents: Vec::new(),
        items: Vec::new(),
        digests: Vec::new(),
        public: Vec::new(),
    };
    let sending = async {
        if let Some(memory) = memory {
            pass.run(memory).await?;
        }
        if sender.flow.all_placed().await {
            sender.send(FromSource::Checkpoint(WHOLE + u64::from(lacks_disks))).await;
        }
        // The target answers, or the sender says why the connection has broken.
        pending::<Result<!, MemoryError>>().await
    };
    tokio::select! {
        Err(error) = sending => return Err(error.into()),
        heard = heard.recv() => match heard {
            Some(Heard::Frame(FromTarget::Checkpointed(_))) => {}
            Some(Heard::Frame(FromTarget::Abort(why))) => return Err(RoundError::Refused(why)),
            Some(Heard::Lost(why)) => return Err(RoundError::Peer(why)),
            _ => return Err(RoundError::unexpected()),
        },
    }
    let Pass { claiming, history, sent, .. } = pass;
    claiming.rack.ahead.add(claiming.claimant.host, history.sent.insert(Table::new(sent)));
    Ok(())
}

/// One reading of a memory.
struct Pass<'a> {
    claiming: Claiming,
    history: &'a mut History,
    tally: &'a Tally,
    /// The prints of the target's pages before the round.
    held: Vec<u32>,
    /// The target's pages after the round.
    sent: PageDigests,
    feeder: Feeder,
    pieces: mpsc::Sender<Parsed>,
    /// The next piece. Changes lie far apart, and only whole batches compress well.
    contents: Vec<u8>,
    items: Vec<Item>,
    digests: Vec<Digest>,
    public: Vec<bool>,
}

/// A page that was read, and is not zero.
#[derive(Clone, Copy)]
struct Filled {
    page: u32,
    /// Its place in [`Pass::contents`].
    at: usize,
    digest: Digest,
    is_public: bool,
}

impl Pass<'_> {
    async fn run(&mut self, memory: &GuestMemory) -> Result<(), MemoryError> {
        let mut next = 0;
        while next < memory.pages() {
            let first = next;
            let filled = seed::read(memory, &mut next, &mut self.contents)?;
            let mut filled = self.hashed(&filled).into_iter().peekable();
            for page in first as u32..next as u32 {
                self.take(page, filled.next_if(|it| it.page == page));
            }
            self.contents.truncate(self.digests.len() * PAGE_SIZE);
            if self.contents.len() >= FULL_BYTES || self.items.len() >= PIECE_ITEMS {
                self.flush().await;
            }
            self.tally.read((next - first) * PAGE_SIZE as u64);
            // Pages that the target holds make no piece that anything would wait for.
            tokio::task::yield_now().await;
        }
        self.flush().await;
        Ok(())
    }

    fn hashed(&self, items: &[Item]) -> Vec<Filled> {
        let (all, _) = self.contents.as_chunks::<PAGE_SIZE>();
        let pages = items.iter().filter_map(|item| match *item {
            Item::Page { page, at, .. } => Some(((page, at), &all[at / PAGE_SIZE])),
            _ => None,
        });
        let (places, contents): (Vec<(u32, usize)>, Vec<&Page>) = pages.unzip();
        let Claiming { rack, domain, .. } = &self.claiming;
        let mut digests = Vec::with_capacity(contents.len());
        rack.hasher.digest_batch(&contents, &mut digests);
        let mut public = rack.name(*domain, &mut digests).into_iter();
        let pages = places.into_iter().zip(digests).map(|((page, at), digest)| Filled {
            page,
            at,
            digest,
            is_public: public.next() == Some(true),
        });
        pages.collect()
    }

    /// Adds a page to the next piece if the target's copy of it is to change.
    fn take(&mut self, page: u32, content: Option<Filled>) {
        let digest = content.map(|it| it.digest);
        let held = self.held[page as usize];
        let verdict = self.history.judge(page, print(digest), held);
        if verdict == Verdict::Skip {
            self.tally.skip(PAGE_SIZE as u64);
        }
        match (verdict, content) {
            (Verdict::Held, _) => self.sent.set(page, digest),
            (Verdict::Send, Some(filled)) => {
                self.sent.set(page, digest);
                let at = self.digests.len() * PAGE_SIZE;
                // A page moves only if one before it is not sent.
                if at != filled.at {
                    self.contents.copy_within(filled.at..filled.at + PAGE_SIZE, at);
                }
                self.items.push(Item::Page { block: SEED_BLOCK, page, at });
                self.digests.push(filled.digest);
                self.public.push(filled.is_public);
            }
            _ if held == EMPTY => {}
            // The outdated content would only take room.
            _ => self.items.push(Item::Zero { block: SEED_BLOCK, page }),
        }
    }

    async fn flush(&mut self) {
        if self.items.is_empty() {
            return;
        }
        let Self { feeder, pieces, contents, items, digests, public, .. } = self;
        let piece = feeder.hashed(contents, take(items), take(digests), take(public)).await;
        if pieces.send(piece).await.is_err() {
            // The sender says why the connection has broken.
            pending::<()>().await;
        }
    }
}
