//! Looks for the contents of missing pages on this host and in its rack.

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::join_all;
use rackferry_dedup_index::{Digest, DomainId, PAGE_SIZE};

use super::puller::Guest;
use super::{PAGE, Page};
use crate::rack::{PRESENT, StoreReader};
use crate::replication::layout::Layout;
use crate::stats::Counters;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Host,
    Rack,
    Source,
}

/// Pages with their verified contents.
pub(super) type Found = (Origin, Vec<u32>, Vec<Page>);

#[derive(Clone)]
pub(super) struct Lookup {
    pub guest: Arc<Guest>,
    pub domain: DomainId,
    /// The layout of the guest's memory.
    pub own: Arc<Layout>,
}

impl Lookup {
    /// For as many pages as one fetch takes. It waits for no content that is still on its way.
    pub async fn find(&self, wanted: &[(u32, Digest)]) -> [Found; 2] {
        let rack = &self.guest.rack;
        let mut digests = Vec::from_iter(wanted.iter().map(|(_, digest)| *digest));
        let is_barred = rack.is_barred(self.guest.session);
        digests.retain(|digest| !is_barred && *digest != Digest::default());
        digests.sort_unstable();
        digests.dedup();
        // Read first: the store also lists the contents of discarded pages.
        let mut reader = StoreReader::default();
        rack.store.read(&rack.hasher, &digests, &mut reader);
        let mut known = vec![false; digests.len()];
        reader.found().iter().for_each(|at| known[*at] = true);
        let holders = rack.holders(PRESENT, self.guest.session, &digests, &known).await;
        let mut by_host = HashMap::<u32, Vec<(Digest, u64)>>::new();
        for (digest, holder) in digests.iter().copied().zip(holders) {
            if let Some(holder) = holder.filter(|it| it.host != rack.own_host) {
                by_host.entry(holder.host).or_default().push((digest, holder.session));
            }
        }
        let counters = Counters::default();
        let fetches = by_host
            .into_iter()
            .map(|(host, some)| rack.contents(&counters, host, self.domain, some));
        let fetched = join_all(fetches).await;

        let mut here = HashMap::from([(Digest::default(), &[0; PAGE_SIZE])]);
        here.extend(reader.found().iter().map(|at| digests[*at]).zip(reader.pages()));
        let there = fetched.iter().flat_map(|answer| answer.present()).collect();
        [(Origin::Host, here), (Origin::Rack, there)].map(|(origin, known)| {
            let (mut pages, mut contents) = (Vec::new(), Vec::with_capacity(known.len()));
            for (page, digest) in wanted {
                if let Some(content) = known.get(digest) {
                    pages.push(*page);
                    contents.push(**content);
                }
            }
            (origin, pages, contents)
        })
    }

    /// Other VMs find these pages from now on.
    pub fn note(&self, pages: impl Iterator<Item = (u32, Digest)>) {
        let entries = pages.filter(|it| it.1 != Digest::default()).flat_map(|(page, digest)| {
            self.own.addresses(page..page + 1).map(move |at| (digest, (at.start / PAGE) as u32))
        });
        self.guest.rack.store.insert(self.guest.placed.id, self.domain, &Vec::from_iter(entries));
    }
}
