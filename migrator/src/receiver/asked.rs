//! Answers the source's questions about contents that the rack already has.

use std::sync::Arc;

use rackferry_migrator_protocol::frame::{Ask, Present};
use tokio::task::JoinSet;

use crate::limits::QUESTIONS;
use crate::rack::{PRESENT, Rack};

/// The questions of one session that wait for the rack's shards.
#[derive(Debug)]
pub struct Questions {
    rack: Arc<Rack>,
    pub session: u64,
    /// See [`Rack::whereabouts`].
    pub index: u64,
    tasks: JoinSet<Present>,
}

impl Questions {
    /// None yet.
    pub fn new(rack: Arc<Rack>, session: u64) -> Self {
        Self { rack, session, index: PRESENT, tasks: JoinSet::new() }
    }

    /// Looks for the answer in the background. A question beyond [`QUESTIONS`] is answered at once:
    /// nothing is there.
    pub fn ask(&mut self, ask: Ask) {
        let rack = self.rack.clone();
        let session = self.session;
        let index = self.index;
        let free = self.tasks.len() < QUESTIONS;
        self.tasks.spawn(async move {
            let holders = if free {
                rack.whereabouts(index, session, &ask.digests).await
            } else {
                vec![None; ask.digests.len()]
            };
            Present { number: ask.number, holders }
        });
    }

    /// The next answer, whichever question it is to; none if there is no question. Cancel safe.
    pub async fn next(&mut self) -> Option<Present> {
        loop {
            // A task that panicked, which none does, would leave its question open until the VM
            // stops.
            match self.tasks.join_next().await? {
                Ok(present) => return Some(present),
                Err(error) => tracing::error!(%error, "a question about contents"),
            }
        }
    }
}
