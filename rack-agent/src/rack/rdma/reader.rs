//! Reads one neighbour's arena: leases over the link, pages by READ.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rackferry_dedup_index::{Digest, DomainId, PAGE_SIZE};
use rackferry_migrator::rack::{Fetched, Link, Member, Rack};
use rackferry_migrator_protocol::frame::{
    ArenaRegion, FETCH_ABSENT, FETCH_PENDING, FETCH_PRESENT, FetchRequest, Kind, LeaseAnswer,
    LeaseEnd, LeaseReply, RdmaOffer, RdmaReady,
};
use rackferry_rdma::{
    Fetching, FetchingSetup, Landing, RdmaError, ReadBatch, RemoteArena, RemoteRegion, RemoteSlot,
    Slot,
};
use tokio::time::timeout;
use tracing::info;

use super::holder::{checked, told};
use super::opened::Opened;
use super::retry::Retry;
use crate::metrics;

/// How long an offer, or a lease, may go unanswered.
const ANSWER: Duration = Duration::from_millis(400);
/// How long READs may take: longer than a device tries, which then says why.
const READ: Duration = Duration::from_millis(1200);

/// Why contents are fetched over the link instead.
#[derive(Debug, thiserror::Error)]
pub(super) enum Fallback {
    #[error("the last read from the neighbour failed a moment ago")]
    Paused,
    #[error("the connection to the neighbour is being made")]
    Connecting,
    #[error("the neighbour does not answer")]
    Silent,
    #[error("the neighbour refuses: {0}")]
    Refused(String),
    #[error("all buffers for READs are in use")]
    Landing,
    #[error(transparent)]
    Rdma(#[from] RdmaError),
    #[error("READs have not ended in time")]
    Late,
}

impl Fallback {
    /// Its name among the metrics.
    pub(super) fn label(&self) -> &'static str {
        match self {
            Self::Paused => "paused",
            Self::Connecting => "connecting",
            Self::Silent => "silent",
            Self::Refused(_) => "refused",
            Self::Landing | Self::Rdma(RdmaError::Full { .. }) => "busy",
            Self::Rdma(_) | Self::Late => "failed",
        }
    }
}

/// What this host reads from one neighbour.
#[derive(Debug)]
pub(super) struct Reader {
    holder: Member,
    link: Link,
    fetching: Mutex<Option<Arc<Fetching>>>,
    retry: Mutex<Retry>,
    /// Held by whoever connects.
    connecting: tokio::sync::Mutex<()>,
}

/// The regions that a peer has offered, checked.
pub(super) fn remote(regions: &[ArenaRegion]) -> Result<RemoteArena, RdmaError> {
    let region = |region: &ArenaRegion| RemoteRegion::new(region.base, region.slots, region.key);
    Ok(RemoteArena::new(regions.iter().map(region).collect::<Result<_, _>>()?)?)
}

impl Reader {
    /// Not connected yet.
    pub(super) fn new(rack: &Rack, holder: &Member) -> Self {
        Self {
            holder: holder.clone(),
            link: Link::for_reads(rack.own_host, holder.clone(), rack.tls.clone()),
            fetching: Mutex::default(),
            retry: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
        }
    }

    /// Whether it is this neighbour's, at this address.
    pub(super) fn is_of(&self, holder: &Member) -> bool {
        self.holder.host == holder.host && self.holder.page_addr == holder.page_addr
    }

    /// Whether there is a queue pair.
    pub(super) fn is_connected(&self) -> bool {
        self.fetching.lock().is_some()
    }

    /// Reads contents, and takes those that there is an answer for out of `wanted`. Cancel safe:
    /// pages that are under way land where nothing else is until they have.
    pub(super) async fn read(
        &self,
        opened: &Opened,
        rack: &Rack,
        domain: DomainId,
        wanted: &mut Vec<(Digest, u64)>,
    ) -> Result<Fetched, Fallback> {
        let fetching = self.connected(opened, rack).await?;
        let leased = self.lease(rack, &fetching, wanted).await?;
        let places: Vec<(usize, RemoteSlot)> = leased
            .answers
            .iter()
            .enumerate()
            .filter_map(|(at, answer)| match *answer {
                LeaseAnswer::Slot { region, slot } => Some((at, RemoteSlot { region, slot })),
                _ => None,
            })
            .collect();
        let pages = if places.is_empty() {
            Ok(Vec::new())
        } else {
            self.pages(opened, &fetching, &places).await
        };
        let ended = LeaseEnd { request: leased.request, mismatches: Vec::new() };
        let pages = pages.inspect_err(|_| self.end(&ended))?;
        let (fetched, mismatches) = take(rack, domain, wanted, &leased.answers, &places, &pages);
        // Contents are copied: the pages are free for the next READs.
        drop(pages);
        self.end(&LeaseEnd { mismatches, ..ended });
        Ok(fetched)
    }

    /// The queue pair, made if there is none.
    async fn connected(&self, opened: &Opened, rack: &Rack) -> Result<Arc<Fetching>, Fallback> {
        let known = self.fetching.lock().clone();
        if let Some(fetching) = known {
            return Ok(fetching);
        }
        let Ok(_connecting) = self.connecting.try_lock() else { return Err(Fallback::Connecting) };
        if !self.retry.lock().may_try(Instant::now()) {
            return Err(Fallback::Paused);
        }
        let connected = self.connect(opened, rack).await;
        let fetching = connected.inspect_err(|_| self.retry.lock().failed(Instant::now()))?;
        Ok(self.fetching.lock().insert(Arc::new(fetching)).clone())
    }

    async fn connect(&self, opened: &Opened, rack: &Rack) -> Result<Fetching, Fallback> {
        let setup = FetchingSetup::new(&opened.landing)?;
        let offer = RdmaOffer { request: rack.next_request(), end: told(setup.local()) };
        let mut payload = Vec::new();
        offer.encode(&mut payload);
        let asked = self.link.ask(Kind::RdmaOffer, offer.request, payload, ANSWER).await;
        let answer = asked.answer().await.ok_or(Fallback::Silent)?;
        let ready =
            RdmaReady::decode(&answer).map_err(|error| Fallback::Refused(error.to_string()))?;
        let (end, regions) = ready.arena.map_err(Fallback::Refused)?;
        Ok(setup.connect(&checked(&end)?, remote(&regions)?)?)
    }

    async fn lease(
        &self,
        rack: &Rack,
        fetching: &Arc<Fetching>,
        wanted: &[(Digest, u64)],
    ) -> Result<LeaseReply, Fallback> {
        let lease = FetchRequest { request: rack.next_request(), wanted: wanted.to_vec() };
        let mut payload = Vec::with_capacity(16 + wanted.len() * 24);
        lease.encode(&mut payload);
        let asked = self.link.ask(Kind::Lease, lease.request, payload, ANSWER).await;
        let reply = asked.answer().await.and_then(|answer| LeaseReply::decode(&answer).ok());
        match reply {
            Some(reply) if reply.answers.len() == wanted.len() => {
                Ok(LeaseReply { request: lease.request, ..reply })
            }
            Some(reply) if reply.answers.is_empty() => {
                // The link has broken since, and the holder's queue pair with it: the next one
                // connects anew.
                self.forget(fetching);
                Err(Fallback::Connecting)
            }
            _ => {
                self.failed(fetching);
                Err(Fallback::Silent)
            }
        }
    }

    /// READs pages, each into one of ours.
    async fn pages(
        &self,
        opened: &Opened,
        fetching: &Arc<Fetching>,
        places: &[(usize, RemoteSlot)],
    ) -> Result<Vec<Slot<Landing>>, Fallback> {
        let slots = opened.ring.take(places.len()).ok_or(Fallback::Landing)?;
        let mut batch = ReadBatch::default();
        places.iter().zip(slots).for_each(|((_, place), slot)| batch.add(*place, slot));
        let read = async {
            let ticket = fetching.post(batch).map_err(|refused| refused.error)?;
            // A ticket that is dropped frees nothing: the pages are the device's until it has flushed.
            let done = timeout(READ, ticket).await.map_err(|_| Fallback::Late)?;
            metrics::rdma_ended(done.status.label());
            Ok(done.ok()?)
        };
        let read = read.await;
        match &read {
            Ok(_) => self.retry.lock().worked(),
            // A full queue is busy, not broken.
            Err(Fallback::Rdma(RdmaError::Full { .. })) => {}
            Err(_) => self.failed(fetching),
        }
        read
    }

    /// The queue pair has failed: it ends when its last user drops it, and the next one is made
    /// after a pause.
    fn failed(&self, fetching: &Arc<Fetching>) {
        if self.forget(fetching) {
            self.retry.lock().failed(Instant::now());
            info!(host = %self.holder.host, "reading by RDMA has failed; using TCP meanwhile");
        }
    }

    /// Whether it was the current one.
    fn forget(&self, fetching: &Arc<Fetching>) -> bool {
        self.fetching.lock().take_if(|known| Arc::ptr_eq(known, fetching)).is_some()
    }

    fn end(&self, lease: &LeaseEnd) {
        let mut payload = Vec::new();
        lease.encode(&mut payload);
        self.link.tell(Kind::LeaseEnd, payload);
    }
}

/// Verifies what was read, and takes out of `wanted` what there is an answer for. Contents that do
/// not match stay there, and are returned for the holder.
fn take(
    rack: &Rack,
    domain: DomainId,
    wanted: &mut Vec<(Digest, u64)>,
    answers: &[LeaseAnswer],
    places: &[(usize, RemoteSlot)],
    pages: &[Slot<Landing>],
) -> (Fetched, Vec<Digest>) {
    let contents: Vec<&[u8; PAGE_SIZE]> = pages.iter().map(Slot::bytes).collect();
    let mut digests = Vec::with_capacity(contents.len());
    rack.hasher.digest_batch(&contents, &mut digests);
    rack.hasher.rename(domain, &mut digests, |at, it| it == wanted[places[at].0].0);
    let mut states: Vec<Option<u8>> = answers
        .iter()
        .map(|answer| match answer {
            LeaseAnswer::Pending => Some(FETCH_PENDING),
            LeaseAnswer::Absent => Some(FETCH_ABSENT),
            LeaseAnswer::Slot { .. } | LeaseAnswer::Fetch => None,
        })
        .collect();
    let mut fetched = Fetched::default();
    let mut mismatches = Vec::new();
    fetched.pages.reserve(contents.len() * PAGE_SIZE);
    for (((at, _), content), digest) in places.iter().zip(&contents).zip(&digests) {
        if *digest == wanted[*at].0 {
            states[*at] = Some(FETCH_PRESENT);
            fetched.pages.extend_from_slice(*content);
        } else {
            mismatches.push(wanted[*at].0);
        }
    }
    metrics::rdma_reads(contents.len() - mismatches.len(), mismatches.len());
    let mut states = states.into_iter();
    wanted.retain(|(digest, _)| match states.next().flatten() {
        Some(state) => {
            fetched.wanted.push(*digest);
            fetched.states.push(state);
            false
        }
        None => true,
    });
    (fetched, mismatches)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_to_use_tcp_is_in_the_manual() {
        let manual = include_str!("../../../../docs/rdma.md");
        let full = RdmaError::Full { queue: "send queue", wanted: 1, taken: 1, total: 1 };
        for reason in [
            Fallback::Paused,
            Fallback::Connecting,
            Fallback::Silent,
            Fallback::Refused(String::new()),
            Fallback::Landing,
            Fallback::Rdma(full),
            Fallback::Rdma(RdmaError::Closed),
            Fallback::Late,
        ] {
            assert!(manual.contains(&format!("\n| `{}` | ", reason.label())), "{reason}");
        }
    }
}
