//! Skimming: the source drops main memory from QEMU's stream, and sends only the pages' numbers.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use futures::FutureExt;
use rackferry_dedup_index::{DomainId, PAGE_SIZE, is_zero};
use rackferry_migrator_protocol::frame::Postcopy;
use rackferry_migrator_protocol::stream::{Blocks, Item};
use rackferry_text::causes;
use roaring::RoaringBitmap;
use tokio::task::spawn_blocking;
use tokio::time::{Duration, timeout};

use super::backlog::Backlog;
use super::link::{Link, unexpected};
use super::{Lender, Loan, PAGE, Page, sizes};
use crate::memory::{GuestMemory, Mapped, guest_blocks};
use crate::reading::Reading;
use crate::replication::layout::Layout;
use crate::sender::Sender;
use crate::sender::flow::Flow;
use crate::sender::pump::PageBuf;

/// So many pages in a row must be in one mapping, and in no other of the same size.
const PROOFS: u32 = 16;
const ANSWER_LIMIT: Duration = Duration::from_secs(30);

/// Between a session and its skimmer.
#[derive(Debug, Default)]
pub(crate) struct Control {
    pub is_wanted: AtomicBool,
    /// Skimming has begun, or why it cannot.
    pub begun: OnceLock<Result<(), String>>,
    /// The bytes of the dropped pages.
    pub bytes: AtomicU64,
    /// QEMU's stream has waited for the target's discards.
    pub has_waited: AtomicBool,
}

/// A block of main memory.
struct Block {
    index: u16,
    /// The number of its first page.
    first: u32,
    /// The mappings that it may lie in.
    candidates: Vec<Range<u64>>,
    /// One of them, and its proofs.
    favourite: (usize, u32),
}

impl Block {
    fn compare(&mut self, memory: &GuestMemory, page: u32, content: &Page) {
        let mut there = [0; PAGE_SIZE];
        let mut equal = (0..self.candidates.len()).filter(|at| {
            let page = self.candidates[*at].start + u64::from(page);
            memory.read_page(page, &mut there).is_ok() && there == *content
        });
        if let (Some(at), None) = (equal.next(), equal.next()) {
            self.favourite = (at, if self.favourite.0 == at { self.favourite.1 + 1 } else { 1 });
            if self.favourite.1 == PROOFS {
                self.candidates = vec![self.candidates[at].clone()];
            }
        }
    }
}

pub(crate) struct Skimmer {
    lender: Arc<Lender>,
    loan: Loan,
    control: Arc<Control>,
    flow: Arc<Flow>,
    reading: Arc<Reading>,
    limit_ms: u32,
    blocks: Vec<Block>,
    /// While it skims.
    target: Option<(Link, Backlog)>,
    dropped: RoaringBitmap,
    /// Those whose last version is zero.
    zeros: RoaringBitmap,
    is_too_late: bool,
}

impl Skimmer {
    /// It finds the blocks of the `loan` itself.
    pub fn new(
        lender: Arc<Lender>,
        loan: Loan,
        control: Arc<Control>,
        sender: &Sender,
        limit_ms: u32,
    ) -> Self {
        let (blocks, dropped, zeros) = Default::default();
        Self {
            lender,
            loan,
            control,
            flow: sender.flow.clone(),
            reading: sender.reading.clone(),
            limit_ms,
            blocks,
            target: None,
            dropped,
            zeros,
            is_too_late: false,
        }
    }

    /// Begins if the session wants that. The sender must have all pieces so far.
    pub async fn before_piece(&mut self) {
        if self.is_due() {
            let begun = in_time(self.begin()).await;
            self.control.begun.get_or_init(|| begun.map_err(|error| causes(&error)));
        }
    }

    fn is_due(&self) -> bool {
        self.control.is_wanted.load(Relaxed) && self.control.begun.get().is_none()
    }

    async fn begin(&mut self) -> io::Result<()> {
        if self.is_too_late {
            return Err(io::Error::other("the agent sees no more pages in QEMU's stream"));
        }
        let blocks = Vec::from_iter(self.blocks.iter().flat_map(|block| block.candidates.clone()));
        let is_twice = (0..blocks.len()).any(|at| blocks[..at].contains(&blocks[at]));
        if is_twice || self.blocks.iter().any(|block| block.candidates.len() != 1) {
            return Err(io::Error::other("the agent cannot tell QEMU's RAM blocks apart"));
        }
        let sizes = sizes(&blocks);
        let (pid, memory) = (self.lender.pid, self.lender.store.memory.clone());
        let mapped = spawn_blocking(move || Mapped::of(pid, &memory, &blocks)).await??;
        let layout = Layout::new(&mapped.addresses, std::iter::repeat(mapped.page_bytes));
        self.loan.blocks = mapped.addresses;
        let mut link = self.lender.store.dial(&self.loan).await?;
        // A page that is placed later could fill a hole with outdated content.
        if !self.flow.all_placed().await {
            return Err(io::Error::other("the connection to the target was lost"));
        }
        let domain = self.loan.domain.map(DomainId);
        link.call(Postcopy::Begin { blocks: sizes, domain }).await?;
        self.lender.begin(&self.loan)?;
        rackferry_hold::hold!(LoanNoted);
        self.target = Some((link, Backlog::new(layout, self.limit_ms)));
        Ok(())
    }

    /// Sees all items of the stream, and takes out those that it drops. True if the skimmer has
    /// more to do.
    pub fn sift(&mut self, blocks: &Blocks, buf: &PageBuf, items: &mut Vec<Item>) -> bool {
        let memory = &self.lender.store.memory;
        if self.blocks.is_empty() {
            let mut first = 0;
            for (index, block) in guest_blocks(blocks, memory.guest_bytes()) {
                let candidates = memory.mappings_of(block.used_length);
                self.blocks.push(Block { index, first, candidates, favourite: (0, 0) });
                first = first.saturating_add(block.pages());
            }
        }
        let before = items.len();
        items.retain(|item| {
            let Some(id) = item.page() else { return true };
            let Some(block) = self.blocks.iter_mut().find(|it| it.index == id.block) else {
                return true;
            };
            if let Some((_, backlog)) = &mut self.target {
                let page = block.first + id.page;
                if self.dropped.insert(page) {
                    backlog.push(page);
                }
                match item {
                    Item::Page { .. } => self.zeros.remove(page),
                    _ => self.zeros.insert(page),
                };
            } else if block.candidates.len() > 1
                && let Item::Page { at, .. } = item
                && !is_zero(buf.page(*at))
            {
                block.compare(memory, id.page, buf.page(*at));
            }
            self.target.is_none()
        });
        self.control.bytes.fetch_add((before - items.len()) as u64 * PAGE, Relaxed);
        self.target.as_ref().is_some_and(|(_, backlog)| !backlog.is_told()) || self.is_due()
    }

    /// Must succeed before the piece is sent: the end of memory waits until the target has sealed.
    pub async fn after_piece(&mut self, items: &[Item]) -> io::Result<()> {
        let end = items.iter().find(|item| matches!(item, Item::RamEnd | Item::Fallback { .. }));
        self.is_too_late |= end.is_some();
        let Some((link, backlog)) = &mut self.target else { return Ok(()) };
        loop {
            if let Some(message) = backlog.message(end.is_some()) {
                link.send(message).await;
            }
            let answer = match link.next().now_or_never() {
                Some(answer) => answer?,
                None if backlog.is_full() && end.is_none() => {
                    self.control.has_waited.store(true, Relaxed);
                    backlog.waits(std::time::Instant::now(), self.reading.is_straight());
                    in_time(link.next()).await?
                }
                None => break,
            };
            if answer != Postcopy::Settled {
                return Err(unexpected());
            }
            backlog.answered();
        }
        match end {
            Some(Item::Fallback { reason, .. }) => return Err(io::Error::other(reason.clone())),
            Some(_) => {
                link.call(Postcopy::Seal).await?;
                rackferry_hold::hold!(Sealed);
                self.lender.owed.store(self.dropped.len() - self.zeros.len(), Relaxed);
                self.lender.serve(self.loan.clone(), self.target.take().map(|(link, _)| link));
            }
            None => {}
        }
        Ok(())
    }
}

async fn in_time<T>(answer: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(ANSWER_LIMIT, answer)
        .await
        .map_err(|_| io::Error::other("the target does not answer"))?
}
