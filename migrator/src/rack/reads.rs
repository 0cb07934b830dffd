//! Requests for neighbours' contents, by the neighbour link or by RDMA.

use std::fmt;

use futures::future::BoxFuture;
use rackferry_dedup_index::{Digest, DomainId, PAGE_SIZE};
use rackferry_migrator_protocol::frame::{FETCH_ABSENT, FETCH_PRESENT, FetchReplyView};

use super::{Member, Rack};
use crate::stats::{Counters, add};

/// What a neighbour has answered, verified.
#[derive(Debug, Default)]
pub struct Fetched {
    /// What was asked for.
    pub wanted: Vec<Digest>,
    /// One state a digest ([`FETCH_PRESENT`]...).
    pub states: Vec<u8>,
    /// The pages that are present and match, in order.
    pub pages: Vec<u8>,
}

impl Fetched {
    /// The contents that have come.
    pub fn present(&self) -> impl Iterator<Item = (Digest, &[u8; PAGE_SIZE])> {
        let present = self.wanted.iter().zip(&self.states).filter(|it| *it.1 == FETCH_PRESENT);
        present.map(|it| *it.0).zip(self.pages.as_chunks().0)
    }

    /// Puts the answers to another request behind these.
    pub fn append(&mut self, mut other: Self) {
        if self.wanted.is_empty() {
            *self = other;
            return;
        }
        self.wanted.append(&mut other.wanted);
        self.states.append(&mut other.states);
        self.pages.append(&mut other.pages);
    }
}

/// A way to contents of neighbours beside the neighbour link, which goes on to be there for all
/// that this does not bring.
pub trait Reads: fmt::Debug + Send + Sync {
    /// Gets contents that a neighbour holds, by digest and the session that brings each. What there
    /// is an answer for is taken out of `wanted`; the caller asks for the rest over the link. Takes
    /// no longer than [`FETCH_TIMEOUT`](crate::limits::FETCH_TIMEOUT).
    fn read<'a>(
        &'a self,
        rack: &'a Rack,
        holder: &'a Member,
        domain: DomainId,
        wanted: &'a mut Vec<(Digest, u64)>,
    ) -> BoxFuture<'a, Fetched>;
}

impl Rack {
    /// Gets contents of a neighbour, by digest and the session that brings each: by the way beside
    /// its link what comes so, the rest over the link. Whatever goes wrong counts as absent.
    pub async fn contents(
        &self,
        counters: &Counters,
        host: u32,
        domain: DomainId,
        mut wanted: Vec<(Digest, u64)>,
    ) -> Fetched {
        let mut fetched = self.read(host, domain, &mut wanted).await;
        if !wanted.is_empty() {
            fetched.append(self.ask(counters, host, domain, wanted).await);
        }
        fetched
    }

    /// Asks a neighbour over its link and verifies what comes.
    async fn ask(
        &self,
        counters: &Counters,
        host: u32,
        domain: DomainId,
        wanted: Vec<(Digest, u64)>,
    ) -> Fetched {
        let digests: Vec<Digest> = wanted.iter().map(|w| w.0).collect();
        let nothing = || Fetched {
            wanted: digests.clone(),
            states: vec![FETCH_ABSENT; digests.len()],
            pages: Vec::new(),
        };
        let Some(mut payload) = self.fetch(host, wanted).await else { return nothing() };
        let Ok(view) = FetchReplyView::decode(&payload) else { return nothing() };
        if view.states.len() != digests.len() {
            return nothing();
        }
        let (pages, _) = view.pages.as_chunks::<PAGE_SIZE>();
        let refs: Vec<&[u8; PAGE_SIZE]> = pages.iter().collect();
        let mut actual = Vec::with_capacity(refs.len());
        self.hasher.digest_batch(&refs, &mut actual);
        let answered = view.states.iter().zip(&digests);
        let sent: Vec<_> = answered.filter(|(state, _)| **state == FETCH_PRESENT).collect();
        self.hasher.rename(domain, &mut actual, |at, it| {
            sent.get(at).is_some_and(|(_, wanted)| **wanted == it)
        });
        let mut states = view.states.to_vec();
        let starts = (payload.len() - view.pages.len()..).step_by(PAGE_SIZE);
        let mut matching = 0;
        let present = states.iter_mut().zip(&digests).filter(|(s, _)| **s == FETCH_PRESENT);
        for (((state, wanted), start), actual) in present.zip(starts).zip(&actual) {
            if wanted == actual {
                payload.copy_within(start..start + PAGE_SIZE, matching);
                matching += PAGE_SIZE;
            } else {
                add(&counters.verify_failures, 1);
                *state = FETCH_ABSENT;
            }
        }
        payload.truncate(matching);
        Fetched { wanted: digests, states, pages: payload }
    }
}
