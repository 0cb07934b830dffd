//! This host's part in its rack: its index shard, its contents, and access to those of neighbours.

mod arena;
mod bases;
mod breaker;
mod domains;
pub mod images;
mod link;
mod prepared;
mod present;
mod reads;
#[cfg(test)]
pub(crate) mod silent;
mod store;
mod tables;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dashmap::DashSet;
use futures::future::join_all;
use parking_lot::{Mutex, RwLock};
use rackferry_dedup_index::{
    ClaimAnswer, Digest, DomainId, DomainKey, IndexShard, PageHasher, PresentIndex, PublicContents,
    Rendezvous,
};
use rackferry_migrator_protocol::frame::{
    ClaimReply, ClaimRequest, FetchRequest, Forget, HoldBack, Holder, Kind, Revoke,
};
pub use rackferry_model::control::Member;
use rackferry_model::{Dedup, HostId, HostName};
use rackferry_tls::Tls;
use tokio::sync::Semaphore;

pub use arena::{ArenaUse, LeaseId, Leased};
pub use bases::{Base, Bases, Candidate};
pub use link::{Answer, Link, Pending};
pub use prepared::PreparedMemory;
pub use present::{ARRIVING, PRESENT};
pub use rackferry_model::session::SCANNED;
pub use reads::{Fetched, Reads};
pub use store::{ContentStore, Found, StoreReader};
pub(crate) use tables::{PageDigests, Table, Tables};

use crate::cores::Cores;
use crate::ladders::Ladders;
use crate::limits::{ARRIVING_INDEX_BYTES, CLAIM_TIMEOUT, FETCH_TIMEOUT, VERSION_BYTES};
use crate::memory::{GuestMemory, HASH_THREADS, MemoryError, PAGE_BYTES};
use crate::uplink::Uplink;

#[derive(Debug)]
struct View {
    members: HashMap<u32, (Member, Link)>,
    owners: Rendezvous,
}

/// The rack as one host sees it. Shared by all sessions of the agent.
pub struct Rack {
    /// Number of this host.
    pub own_host: u32,
    /// What page connections are made with; none if TLS is off.
    pub tls: Option<Tls>,
    key: DomainKey,
    /// Hashes pages with the site's key.
    pub hasher: PageHasher,
    /// With its version.
    public: RwLock<(Arc<PublicContents>, u64)>,
    /// See [`Rack::bar`].
    barred: DashSet<u64>,
    /// This host's shard of the content index.
    pub shard: IndexShard,
    /// This host's shard of what the rack has already.
    pub present: PresentIndex,
    /// This host's shard for blocks of disks that are on their way, so that they displace no pages.
    arriving: PresentIndex,
    /// None on a host that uses no images.
    search: Option<Mutex<images::Search>>,
    /// Contents in this host's guest memories.
    pub store: ContentStore,
    /// What VMs of this host have sent, for what others differ in.
    pub bases: Bases,
    /// What preparations have sent from this host, by the number of the host that holds it.
    pub(crate) ahead: Tables,
    /// Pages that sessions may still keep the last versions of.
    pub version_room: Arc<Semaphore>,
    /// For work on batches that sessions need not do themselves.
    pub cores: Cores,
    /// How hard batches are compressed.
    pub ladders: Ladders,
    /// Stopped VMs that the way to other racks is left to.
    pub uplink: Arc<Uplink>,
    /// The way to contents of neighbours beside their links, if there is one.
    reads: OnceLock<Arc<dyn Reads>>,
    view: RwLock<View>,
    /// Sessions that bring content to this host.
    incoming: DashSet<u64>,
    next_request: AtomicU64,
}

impl std::fmt::Debug for Rack {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rack").field("own_host", &self.own_host).finish_non_exhaustive()
    }
}

/// Which shards answer claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// All of the rack: each distinct page of the rack crosses once.
    Rack,
    /// This host's alone: each distinct page of the host crosses once.
    Host,
}

impl Scope {
    pub fn of(dedup: Dedup) -> Option<Self> {
        match dedup {
            Dedup::Off => None,
            Dedup::Host => Some(Self::Host),
            Dedup::Rack => Some(Self::Rack),
        }
    }
}

/// Claims under way; the answers of the own shard are there already.
#[derive(Debug)]
pub struct PendingClaims {
    answers: Vec<Option<Holder>>,
    remote: Vec<(Vec<u32>, Pending)>,
}

impl Rack {
    /// A rack of which nothing but the own host is known yet. `index_bytes` and `content_bytes` are
    /// ceilings.
    pub fn new(
        own_host: u32,
        key: &DomainKey,
        index_bytes: usize,
        content_bytes: usize,
        tls: Option<Tls>,
    ) -> Self {
        Self {
            own_host,
            tls,
            key: key.clone(),
            hasher: PageHasher::new(key),
            public: RwLock::default(),
            barred: DashSet::new(),
            shard: IndexShard::with_ceiling(index_bytes),
            present: PresentIndex::with_ceiling(0),
            arriving: PresentIndex::with_ceiling(ARRIVING_INDEX_BYTES),
            search: None,
            store: ContentStore::with_ceiling(content_bytes),
            version_room: Arc::new(Semaphore::new(VERSION_BYTES / PAGE_BYTES)),
            bases: Bases::default(),
            ahead: Tables::default(),
            cores: Cores::default(),
            ladders: Ladders::default(),
            uplink: Arc::default(),
            reads: OnceLock::new(),
            view: RwLock::new(View {
                members: HashMap::new(),
                owners: Rendezvous::new([own_host]),
            }),
            incoming: DashSet::new(),
            next_request: AtomicU64::new(1),
        }
    }

    /// Gives the arena room for so many pages that neighbours may read by RDMA.
    #[must_use]
    pub fn with_arena(self, pages: u32) -> Self {
        Self { store: self.store.with_arena(pages), ..self }
    }

    /// Contents are also taken from the rack's images. The index of this host's has this ceiling.
    #[must_use]
    pub fn with_images(mut self, index_bytes: usize) -> Self {
        self.store.images = images::ImageStore::with_ceiling(index_bytes);
        Self { search: (index_bytes > 0).then(Mutex::default), ..self }
    }

    /// From now on contents of neighbours are looked for by this way first. Only the first one
    /// counts.
    pub fn set_reads(&self, reads: Arc<dyn Reads>) {
        let _ = self.reads.set(reads);
    }

    /// Takes over the list of live agents; connections to those that stay are kept. Must be called
    /// inside a tokio runtime.
    pub fn set_members(&self, members: &[Member]) {
        let mut view = self.view.write();
        let mut old = std::mem::take(&mut view.members);
        for m in members.iter().filter(|m| m.id != HostId(self.own_host)) {
            let same = |known: &Member| known.host == m.host && known.page_addr == m.page_addr;
            let kept = old.remove(&m.id.0).filter(|(known, _)| same(known));
            let start = || Link::start(self.own_host, m.clone(), self.tls.clone());
            let link = kept.map_or_else(start, |(_, link)| link);
            view.members.insert(m.id.0, (m.clone(), link));
        }
        let hosts: Vec<u32> = view.members.keys().copied().chain([self.own_host]).collect();
        view.owners = Rendezvous::new(hosts);
    }

    /// Is `host` a member of the rack that may fetch contents: one that VMs are on their way to? By
    /// a view that is late it is not: then the source supplies.
    pub fn may_fetch(&self, host: u32) -> bool {
        let view = self.view.read();
        view.members.get(&host).is_some_and(|(member, _)| member.receives)
    }

    /// A session from another rack brings content to this host from now on.
    pub fn session_opened(&self, session: u64) {
        self.incoming.insert(session);
    }

    /// It brings no more.
    pub fn session_closed(&self, session: u64) {
        self.incoming.remove(&session);
    }

    /// Does `session` still bring content to this host?
    pub fn expects(&self, session: u64) -> bool {
        self.incoming.contains(&session)
    }

    /// One digest over the bytes of a guest's RAM blocks, for verify mode with a peer that does not
    /// hash by page. Blocks; the guest must be stopped.
    pub fn digest_blocks(
        &self,
        memory: &GuestMemory,
        blocks: &[Range<u64>],
    ) -> Result<[u8; 32], MemoryError> {
        let mut all = blake3::Hasher::new_keyed(&self.key.0);
        for pages in blocks {
            all.update(memory.digest(pages.clone(), &self.key.0, HASH_THREADS)?.as_bytes());
        }
        Ok(*all.finalize().as_bytes())
    }

    /// The name of a live member of the rack, by its number; not this host's own.
    pub fn name_of(&self, host: u32) -> Option<HostName> {
        let view = self.view.read();
        view.members.get(&host).map(|(member, _)| member.host.clone())
    }

    /// Whether a host is another live member of the rack.
    pub fn has_neighbour(&self, host: &HostName) -> bool {
        self.view.read().members.values().any(|(member, _)| member.host == *host)
    }

    /// No other agent of the rack is known.
    fn is_alone(&self) -> bool {
        self.view.read().members.is_empty()
    }

    fn link(&self, host: u32) -> Option<Link> {
        let view = self.view.read();
        view.members.get(&host).map(|(_, link)| link.clone())
    }

    /// Claims `digests` for `claimant`, at the own shard at once and at the others by requests that
    /// are under way when this returns.
    pub async fn claim(
        &self,
        scope: Scope,
        crossing: u64,
        claimant: Holder,
        digests: &[Digest],
    ) -> PendingClaims {
        let mut pending = PendingClaims { answers: vec![None; digests.len()], remote: Vec::new() };
        // From here on no shard, the own one included, sees a name that content can be fetched by.
        let tokens = self.hasher.tokens(digests);
        let mut groups = self.by_owner(scope, &tokens);
        let own = groups.pop_if(|(host, _)| *host == self.own_host);
        // All at the same time: the queue to one silent shard must not keep the requests to the
        // others.
        let asked = groups.into_iter().filter_map(|(host, positions)| {
            let link = self.link(host)?;
            let request = self.next_request();
            let tokens = positions.iter().map(|i| tokens[*i as usize]).collect();
            let mut payload = Vec::with_capacity(40 + positions.len() * 16);
            ClaimRequest { request, crossing, claimant, tokens }.encode(&mut payload);
            Some(async move {
                (positions, link.ask(Kind::Claim, request, payload, CLAIM_TIMEOUT).await)
            })
        });
        pending.remote = join_all(asked).await;
        if let Some((_, positions)) = own {
            let theirs: Vec<Digest> = positions.iter().map(|i| tokens[*i as usize]).collect();
            let answers = self.claim_here(crossing, claimant, &theirs);
            for (i, answer) in positions.iter().zip(answers) {
                pending.answers[*i as usize] = answer;
            }
        }
        pending
    }

    /// Positions in `tokens` by the host whose shard keeps them, the own host last: its part is
    /// done at once, while the requests to the others are under way.
    fn by_owner(&self, scope: Scope, tokens: &[Digest]) -> Vec<(u32, Vec<u32>)> {
        let view = self.view.read();
        let hosts = match scope {
            Scope::Host => 1,
            Scope::Rack => view.members.len() + 1,
        };
        if hosts == 1 {
            return vec![(self.own_host, (0..tokens.len() as u32).collect())];
        }
        // A rack is few hosts: looking through them beats hashing.
        let expected = 2 * tokens.len() / hosts;
        let mut groups: Vec<(u32, Vec<u32>)> = view
            .members
            .keys()
            .chain([&self.own_host])
            .map(|h| (*h, Vec::with_capacity(expected)))
            .collect();
        for (i, token) in tokens.iter().enumerate() {
            let owner = view.owners.owner(token).unwrap_or(self.own_host);
            if let Some((_, positions)) = groups.iter_mut().find(|(host, _)| *host == owner) {
                positions.push(i as u32);
            }
        }
        groups.retain(|(_, positions)| !positions.is_empty());
        groups
    }

    /// Claims at this host's shard, by the [tokens](PageHasher::tokens) of contents. `None` = the
    /// claimant's to send.
    pub fn claim_here(
        &self,
        crossing: u64,
        claimant: Holder,
        tokens: &[Digest],
    ) -> Vec<Option<Holder>> {
        let mut answers = Vec::with_capacity(tokens.len());
        match crossing {
            PRESENT => self.present.enter(claimant, tokens, &mut answers),
            ARRIVING => self.arriving.enter(claimant, tokens, &mut answers),
            _ => self.shard.claim(crossing, claimant, tokens, &mut answers),
        }
        answers
            .into_iter()
            .map(|answer| match answer {
                ClaimAnswer::Yours => None,
                ClaimAnswer::Taken(holder) => Some(holder),
            })
            .collect()
    }

    /// A holder does not have what the index says it has.
    pub fn forget(&self, scope: Scope, crossing: u64, claims: &[(Digest, Holder)]) {
        let digests: Vec<Digest> = claims.iter().map(|(digest, _)| *digest).collect();
        let tokens = self.hasher.tokens(&digests);
        for (host, positions) in self.by_owner(scope, &tokens) {
            let claims = positions.iter().map(|i| (tokens[*i as usize], claims[*i as usize].1));
            let forget = Forget { crossing, claims: claims.collect() };
            if host == self.own_host {
                self.forget_here(&forget);
            } else if let Some(link) = self.link(host) {
                let mut payload = Vec::new();
                forget.encode(&mut payload);
                link.tell(Kind::Forget, payload);
            }
        }
    }

    /// Forgets at this host's shard.
    pub fn forget_here(&self, forget: &Forget) {
        for (token, holder) in &forget.claims {
            if forget.crossing == PRESENT {
                self.present.forget(token, *holder);
            } else {
                self.shard.forget(forget.crossing, token, *holder);
            }
        }
    }

    /// Undoes all claims of a session, in all shards that can be reached.
    pub fn revoke(&self, session: u64) {
        self.revoke_here(session);
        let mut payload = Vec::new();
        Revoke { session }.encode(&mut payload);
        self.tell_all(Kind::Revoke, &payload);
    }

    /// Undoes them in this host's shards.
    pub fn revoke_here(&self, session: u64) {
        self.shard.revoke(session);
        self.present.revoke(session);
        self.arriving.revoke(session);
    }

    /// Asks the neighbours to leave this host the way to other racks for so long, because a VM is
    /// stopped; zero: that is over.
    pub fn hold_back(&self, length: Duration) {
        let mut payload = Vec::new();
        HoldBack { millis: length.as_millis() as u16 }.encode(&mut payload);
        self.tell_all(Kind::HoldBack, &payload);
    }

    fn tell_all(&self, kind: Kind, payload: &[u8]) {
        let view = self.view.read();
        for (_, link) in view.members.values() {
            link.tell(kind, payload.to_vec());
        }
    }

    /// Gets contents of a neighbour by the way beside its link, if there is one; takes them out of
    /// `wanted`.
    pub async fn read(
        &self,
        host: u32,
        domain: DomainId,
        wanted: &mut Vec<(Digest, u64)>,
    ) -> Fetched {
        let Some(reads) = self.reads.get() else { return Fetched::default() };
        let holder = {
            let view = self.view.read();
            view.members.get(&host).map(|(member, _)| member.clone())
        };
        match holder {
            Some(holder) => reads.read(self, &holder, domain, wanted).await,
            None => Fetched::default(),
        }
    }

    /// A number for a request to a neighbour.
    pub fn next_request(&self) -> u64 {
        self.next_request.fetch_add(1, Ordering::Relaxed)
    }

    /// Asks a neighbour for contents over its link. None if it is not a live member of the rack, or
    /// does not answer in time.
    pub async fn fetch(&self, host: u32, wanted: Vec<(Digest, u64)>) -> Option<Answer> {
        let link = self.link(host)?;
        let request = self.next_request();
        let mut payload = Vec::with_capacity(16 + wanted.len() * 24);
        FetchRequest { request, wanted }.encode(&mut payload);
        link.ask(Kind::Fetch, request, payload, FETCH_TIMEOUT).await.answer().await
    }
}

impl PendingClaims {
    /// Claims that are answered.
    pub fn answered(answers: Vec<Option<Holder>>) -> Self {
        Self { answers, remote: Vec::new() }
    }

    /// Waits for the answers. A shard that has not answered in time, counted from the claim, grants
    /// everything: that costs bytes only.
    pub async fn finish(self) -> Vec<Option<Holder>> {
        let Self { mut answers, remote } = self;
        for (positions, asked) in remote {
            let Some(payload) = asked.answer().await else { continue };
            let Ok(reply) = ClaimReply::decode(&payload) else { continue };
            if reply.answers.len() == positions.len() {
                for (i, answer) in positions.iter().zip(reply.answers) {
                    answers[*i as usize] = answer;
                }
            }
        }
        answers
    }
}
