//! Fetches contents from neighbours.

use std::collections::HashMap;
use std::sync::Arc;

use rackferry_dedup_index::{Digest, DomainId};
use tokio::task::JoinSet;

use crate::rack::{Fetched, Rack};
use crate::stats::Counters;

/// Requests to neighbours of one session at a time. Half of them are enough to hide a round trip
/// behind 1 MiB of pages, and a holder gets no more: see [`Fetches::has_room`].
const FETCHES: usize = 16;

/// The requests of one session that are under way.
#[derive(Debug)]
pub struct Fetches {
    rack: Arc<Rack>,
    counters: Arc<Counters>,
    tasks: JoinSet<(u32, Fetched)>,
    /// Requests under way, by holder.
    under_way: HashMap<u32, usize>,
}

impl Fetches {
    /// None under way.
    pub fn new(rack: Arc<Rack>, counters: Arc<Counters>) -> Self {
        Self { rack, counters, tasks: JoinSet::new(), under_way: HashMap::new() }
    }

    /// Whether a holder may be asked. It has no more requests under way than are left for others,
    /// so that holders that are slow leave room for the rest (the dynamic thresholds of Choudhury
    /// and Hahne, 1998).
    fn has_room(&self, host: u32) -> bool {
        let left = FETCHES.saturating_sub(self.under_way.values().sum());
        self.under_way.get(&host).copied().unwrap_or_default() < left
    }

    /// Asks a holder for contents in the background, while it has room and `next` gives some.
    pub fn begin(
        &mut self,
        host: u32,
        domain: DomainId,
        mut next: impl FnMut() -> Vec<(Digest, u64)>,
    ) {
        while self.has_room(host) {
            let wanted = next();
            if wanted.is_empty() {
                return;
            }
            *self.under_way.entry(host).or_default() += 1;
            let (rack, counters) = (self.rack.clone(), self.counters.clone());
            self.tasks
                .spawn(async move { (host, rack.contents(&counters, host, domain, wanted).await) });
        }
    }

    /// The next answer, whichever request it is of; none if no request is under way. Cancel safe.
    pub async fn next(&mut self) -> Option<Fetched> {
        loop {
            // A request that panicked, which none does, leaves its contents to the source's
            // time-out.
            match self.tasks.join_next().await? {
                Ok((host, fetched)) => {
                    if let Some(under_way) = self.under_way.get_mut(&host) {
                        *under_way -= 1;
                    }
                    return Some(fetched);
                }
                Err(error) => tracing::error!(%error, "a fetch"),
            }
        }
    }
}

#[cfg(test)]
mod tests;
