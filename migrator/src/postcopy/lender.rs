//! The source of a post-copy: a stateless server of the stopped VM's memory.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use parking_lot::Mutex;
use rackferry_dedup_index::{Digest, DomainId, PAGE_SIZE, is_zero};
use rackferry_migrator_protocol::frame::{HEADER_LEN, Hello, Postcopy, Role, Want};
use rackferry_migrator_protocol::session::ladder::Rung;
use rackferry_text::causes;
use serde::{Deserialize, Serialize};
use tokio::sync::{SetOnce, mpsc};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::link::{Link, QUEUE, unexpected};
use super::{Figures, PAGE, has_note, layout, read, remove_note, write_note};
use crate::compress::{Compressibility, compress, is_worth_it};
use crate::conn;
use crate::dscp::Dscp;
use crate::memory::GuestMemory;
use crate::pace::{Pace, Paced};
use crate::precedence::Need;
use crate::rack::Rack;
use crate::stats::{Counters, PAGE_RECORD, Totals, add};
use crate::uplink::{Priority, STOP_MAX};

const REDIAL: Duration = Duration::from_millis(200);
/// Other sessions of the rack hold back until no fault has come for so long.
const CALM: Duration = Duration::from_millis(20);

/// All that a lender needs after a restart.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Loan {
    pub session: u64,
    pub target_name: String,
    pub target_addr: String,
    pub dscp: u8,
    /// The dedup domain, if the target's rack is to be searched.
    pub domain: Option<[u8; 16]>,
    pub compresses: bool,
    /// QEMU's addresses of main memory. The next agent may number the pages differently.
    pub blocks: Vec<Range<u64>>,
}

/// Tells whether a guest still stands that somebody may resume by hand. Its changed pages would
/// corrupt the target.
#[async_trait]
pub trait Standstill: std::fmt::Debug + Send + Sync {
    /// True only if the guest has not run until this call.
    async fn holds(&self) -> bool;
}

/// Dropping it stops its tasks, and changes nothing else.
#[derive(Debug)]
pub struct Lender {
    pub(super) store: Arc<Store>,
    pub(super) pid: u32,
    /// Missing pages other than zeros, which stock QEMU would send. Not known after a restart.
    pub(super) owed: AtomicU64,
    task: Mutex<Option<AbortOnDropHandle<()>>>,
}

#[derive(Debug)]
pub(super) struct Store {
    note: PathBuf,
    rack: Arc<Rack>,
    pace: Arc<Pace>,
    pub memory: Arc<GuestMemory>,
    standstill: Option<Box<dyn Standstill>>,
    counters: Arc<Counters>,
    complete: SetOnce<Figures>,
    has_ended: Mutex<bool>,
    /// Held while an answer waits for the link limit.
    turn: tokio::sync::Mutex<()>,
}

impl Lender {
    /// For one migration of the QEMU with this `pid`. Does nothing yet.
    pub fn new(
        note: PathBuf,
        rack: Arc<Rack>,
        pace: Arc<Pace>,
        memory: Arc<GuestMemory>,
        pid: u32,
        standstill: Option<Box<dyn Standstill>>,
    ) -> Arc<Self> {
        let (counters, complete, has_ended, turn) = Default::default();
        let store = Arc::new(Store {
            note,
            rack,
            pace,
            memory,
            standstill,
            counters,
            complete,
            has_ended,
            turn,
        });
        Arc::new(Self { store, pid, owed: AtomicU64::new(0), task: Mutex::default() })
    }

    /// Continues what an earlier agent has left, if anything. The VM must not have run since.
    pub fn resume(&self) -> io::Result<()> {
        if self.lends() {
            self.serve(serde_json::from_slice(&std::fs::read(&self.store.note)?)?, None);
        }
        Ok(())
    }

    /// The target may need this QEMU's memory.
    pub fn lends(&self) -> bool {
        has_note(&self.store.note)
    }

    /// Waits until the target reports that it has every page. That report may be lost.
    pub async fn complete(&self) -> Figures {
        *self.store.complete.wait().await
    }

    /// What it adds to its session's totals, and the bytes that are left at most: the target's rack
    /// may have some.
    pub fn totals(&self) -> (Totals, u64) {
        let sent = self.store.counters.totals();
        let owed = self.owed.load(Relaxed) * PAGE;
        let unsent = owed.saturating_sub(sent.raw_bytes);
        let left = if self.store.complete.initialized() { 0 } else { unsent };
        let totals = Totals {
            duplicate_bytes: unsent - left,
            referred: unsent - left,
            as_stream: (owed - left) / PAGE * PAGE_RECORD as u64,
            repeated_bytes: sent.wire_bytes,
            ..sent
        };
        (totals, left)
    }

    /// Serves no more: the VM runs here again, or its QEMU ends.
    pub fn end(&self) {
        *self.store.has_ended.lock() = true;
        self.task.lock().take();
        remove_note(&self.store.note);
    }

    pub(super) fn begin(&self, loan: &Loan) -> io::Result<()> {
        let has_ended = self.store.has_ended.lock();
        if *has_ended {
            return Err(ended());
        }
        write_note(&self.store.note, &serde_json::to_vec(loan)?)
    }

    /// The VM is stopped.
    pub(super) fn serve(&self, loan: Loan, link: Option<Link>) {
        let task = tokio::spawn(self.store.clone().run(loan, link));
        *self.task.lock() = Some(AbortOnDropHandle::new(task));
    }
}

impl Store {
    pub async fn dial(&self, loan: &Loan) -> io::Result<Link> {
        let Loan { session, target_name: name, target_addr: addr, dscp, .. } = loan;
        let hello =
            Hello { host_id: self.rack.own_host, role: Role::Postcopy { session: *session } };
        let dscp = Dscp { pages: *dscp, stopped: *dscp };
        let tls = self.rack.tls.as_ref();
        match conn::dial_marked(addr, name, &hello, tls, dscp).await {
            Ok((framed, _)) => Ok(Link::new(framed)),
            Err(error) if error.shows_older_agent(tls) => Err(io::Error::other(format!(
                "the agent of {name} is too old for post-copy, or does not expect it"
            ))),
            Err(error) if error.is_hang_up() => {
                Err(io::Error::other(format!("the agent of {name} does not expect the post-copy")))
            }
            Err(error) => Err(io::Error::other(format!("cannot reach {name} at {addr}: {error}"))),
        }
    }

    async fn run(self: Arc<Self>, loan: Loan, mut link: Option<Link>) {
        let _need = Need::urgent();
        let mut said = String::new();
        while !*self.has_ended.lock() {
            match self.connection(&loan, link.take()).await.map_err(|error| causes(&error)) {
                Ok(figures) => {
                    rackferry_hold::hold!(LoanEnds);
                    remove_note(&self.note);
                    let _ = self.complete.set(figures);
                    return;
                }
                Err(error) if error != said => {
                    warn!(
                        loan.session,
                        error, "post-copy is interrupted; calling the target again"
                    );
                    said = error;
                }
                Err(_) => {}
            }
            sleep(REDIAL).await;
        }
    }

    async fn connection(self: &Arc<Self>, loan: &Loan, link: Option<Link>) -> io::Result<Figures> {
        let mut link = match link {
            Some(link) => link,
            None => self.dial(loan).await?,
        };
        let mut workers = JoinSet::new();
        let queues = [Want::Fault, Want::Digests, Want::Pages].map(|want| {
            let (queue, requests) = mpsc::channel(QUEUE);
            workers.spawn(self.clone().answer(loan.clone(), want, requests, link.out.clone()));
            queue
        });
        loop {
            tokio::select! {
                message = link.next() => match message? {
                    // A worker that has ended reports why.
                    Postcopy::Want(want, pages) => drop(queues[want as usize].send(pages).await),
                    Postcopy::Complete(figures) => return Ok(serde_json::from_str(&figures)?),
                    _ => return Err(unexpected()),
                },
                Some(ended) = workers.join_next() => ended??,
            }
        }
    }

    /// Answers one kind of request.
    async fn answer(
        self: Arc<Self>,
        loan: Loan,
        want: Want,
        mut requests: mpsc::Receiver<Vec<u32>>,
        out: mpsc::Sender<Postcopy>,
    ) -> io::Result<()> {
        let blocks: io::Result<Vec<_>> =
            loan.blocks.iter().map(|at| self.memory.block_at(at)).collect();
        let layout = layout(&blocks?);
        let mut paced = Paced::new((), self.pace.clone(), self.counters.clone());
        let priority = Priority::new(self.rack.clone());
        let mut announced = Instant::now();
        let mut known = Compressibility::default();
        let is_fault = want == Want::Fault;
        loop {
            let Ok(request) = timeout(CALM, requests.recv()).await else {
                priority.end();
                continue;
            };
            let Some(pages) = request else { return Ok(()) };
            if is_fault && (!priority.is_held() || announced.elapsed() > STOP_MAX / 2) {
                announced = Instant::now();
                priority.begin();
            }
            let data = read(&self.memory, &layout, &pages)?;
            // The VM may have run during the read.
            if let Some(standstill) = &self.standstill
                && !standstill.holds().await
            {
                return Err(io::Error::other("the guest may have run on its source again"));
            }
            if *self.has_ended.lock() {
                return Err(ended());
            }
            let head = HEADER_LEN + size_of_val(&pages[..]);
            let (bytes, answer) = if want == Want::Digests {
                let digests = self.digests(DomainId(loan.domain.ok_or_else(unexpected)?), &data);
                (
                    size_of_val(&digests[..]),
                    Postcopy::Digests(pages.into_iter().zip(digests).collect()),
                )
            } else {
                let (mut zstd, mut packed) = (false, Vec::new());
                if loan.compresses && known.is_tried() {
                    compress(data.as_chunks().0.iter(), Rung::Zstd1, &mut packed)?;
                    zstd = is_worth_it(packed.len(), pages.len());
                    known.note(zstd);
                }
                let data = if zstd { packed } else { data };
                add(&self.counters.raw_bytes, pages.len() * PAGE_SIZE);
                add(&self.counters.compression_bytes, pages.len() * PAGE_SIZE - data.len());
                (data.len(), Postcopy::Pages { is_fault, zstd, pages, data })
            };
            self.admit(&mut paced, head + bytes, is_fault).await;
            // The link reports its failure.
            let _ = out.send(answer).await;
            yield_now().await;
        }
    }

    /// Under a link limit, a fault waits for at most one page or millisecond of each other answer.
    async fn admit(&self, paced: &mut Paced<()>, bytes: usize, is_fault: bool) {
        let rate = self.pace.get().filter(|_| !is_fault);
        let part = rate.map_or(bytes, |rate| PAGE_SIZE.max(rate as usize / 1000));
        for done in (0..bytes).step_by(part) {
            let _turn = self.turn.lock().await;
            paced.admit(part.min(bytes - done)).await;
        }
    }

    fn digests(&self, domain: DomainId, data: &[u8]) -> Vec<Digest> {
        let pages = Vec::from_iter(data.as_chunks::<PAGE_SIZE>().0);
        let mut digests = Vec::with_capacity(pages.len());
        self.rack.hasher.digest_batch(&pages, &mut digests);
        self.rack.name(domain, &mut digests);
        let named = digests.into_iter().zip(pages);
        named.map(|(digest, page)| if is_zero(page) { Digest::default() } else { digest }).collect()
    }
}

fn ended() -> io::Error {
    io::Error::other("the migration has ended")
}

#[cfg(test)]
mod tests {
    use rackferry_tests::released::agents::reopened;

    use super::*;

    #[test]
    fn a_released_loan_names_its_target_and_memory() {
        for loan in reopened::<Loan>("vms/busy", "post-copy-lends").unwrap() {
            let bytes: u64 = loan.blocks.iter().map(|block| block.end - block.start).sum();
            assert_eq!((loan.target_name.as_str(), bytes), ("b-1", 96 << 20));
        }
    }
}
