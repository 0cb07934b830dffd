//! Finds the host of the rack whose images have a content. Images are too large for the rack's
//! shards, so hosts are asked themselves: those that had something lately, and a few in turn.

use std::io;
use std::sync::Arc;

use futures::future::join_all;
use rackferry_dedup_index::{Digest, Fingerprint};
use rackferry_migrator_protocol::frame::{ClaimReply, ClaimRequest, Holder, Kind};
use rackferry_model::session::IN_IMAGES;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::warn;

use crate::limits::CLAIM_TIMEOUT;
use crate::rack::{Rack, SCANNED};

/// Hosts of each of the two kinds that are asked about a batch.
const ASKED: usize = 3;

/// Threads that read digest files.
static CACHING: Semaphore = Semaphore::const_new(16);

#[derive(Debug, Default)]
pub struct Search {
    /// The latest first.
    useful: Vec<u32>,
    turn: usize,
    is_off: bool,
}

impl Search {
    pub(super) fn next_hosts(&mut self, mut members: Vec<u32>) -> Vec<u32> {
        self.useful.retain(|host| members.contains(host));
        members.retain(|host| !self.useful.contains(host));
        members.sort_unstable();
        self.turn = (self.turn + ASKED) % members.len().max(1);
        members.rotate_left(self.turn);
        self.useful.iter().copied().chain(members.into_iter().take(ASKED)).collect()
    }

    pub(super) fn was_useful(&mut self, host: u32) {
        self.useful.retain(|other| *other != host);
        self.useful.insert(0, host);
        self.useful.truncate(ASKED);
    }
}

impl Rack {
    /// Where no images are expected, sessions save the questions. On until this is called.
    pub fn search_images(&self, is_on: bool) {
        if let Some(search) = &self.search {
            search.lock().is_off = !is_on;
        }
    }

    /// Names this host for each content that its images have.
    pub async fn in_own_images(self: &Arc<Self>, tokens: &[Digest]) -> Vec<Option<Holder>> {
        let prints: Vec<_> = tokens.iter().copied().map(Fingerprint::of).collect();
        let segments = self.store.images.0.lock().index.missing_segments(&prints);
        if !segments.is_empty()
            && let Ok(permit) = CACHING.try_acquire()
        {
            let rack = self.clone();
            let cached = spawn_blocking(move || {
                let _permit = permit;
                rack.store.images.cache(&segments)
            });
            // Late segments serve the next question.
            if let Ok(done) = timeout(CLAIM_TIMEOUT / 4, cached).await
                && let Err(error) = done.map_err(io::Error::other).flatten()
            {
                warn!(%error, "cannot read a digest file");
            }
        }
        let here = Holder { host: self.own_host, session: IN_IMAGES };
        self.store.images.offers(&prints).into_iter().map(|has| has.then_some(here)).collect()
    }

    /// Names a host for each content that was found in an image, this one if possible.
    pub(in crate::rack) async fn in_images(
        self: &Arc<Self>,
        digests: &[Digest],
    ) -> Vec<Option<Holder>> {
        let Some(search) = self.search.as_ref().filter(|it| !it.lock().is_off) else {
            return vec![None; digests.len()];
        };
        let tokens = self.hasher.tokens(digests);
        let mut holders = self.in_own_images(&tokens).await;
        let open: Vec<_> = (0..tokens.len()).filter(|at| holders[*at].is_none()).collect();
        if open.is_empty() {
            return holders;
        }
        let members = self.view.read().members.keys().copied().collect();
        let hosts = search.lock().next_hosts(members);
        let ask =
            |host: &u32| self.in_images_of(*host, open.iter().map(|at| tokens[*at]).collect());
        let replies = join_all(hosts.iter().map(ask)).await;
        for (host, reply) in hosts.into_iter().zip(replies) {
            let mut is_useful = false;
            for (at, holder) in open.iter().zip(reply.unwrap_or_default()) {
                // An older agent takes the question for a claim, and names an earlier caller.
                if holders[*at].is_none() && holder.is_some_and(|it| it.host == host) {
                    holders[*at] = holder;
                    is_useful = true;
                }
            }
            if is_useful {
                search.lock().was_useful(host);
            }
        }
        holders
    }

    async fn in_images_of(&self, host: u32, tokens: Vec<Digest>) -> Option<Vec<Option<Holder>>> {
        let request = self.next_request();
        let claimant = Holder { host: self.own_host, session: SCANNED };
        let mut payload = Vec::new();
        ClaimRequest { request, crossing: IN_IMAGES, claimant, tokens }.encode(&mut payload);
        let asked = self.link(host)?.ask(Kind::Claim, request, payload, CLAIM_TIMEOUT).await;
        Some(ClaimReply::decode(&asked.answer().await?).ok()?.answers)
    }
}
