//! The ladders of a host, which choose how hard its connections compress (decision 171).
//!
//! Each target host has one, because the ways to them differ and so do their CPUs. All sessions,
//! pipelines and copies of disks for a target steer it together, and later ones go on from there.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rackferry_migrator_protocol::session::ladder::{Ladder, Rung, Spent};
use tokio::time::Instant;

/// A [`Ladder`] for several connections, with its clock.
#[derive(Debug)]
pub struct SharedLadder {
    began: Instant,
    ladder: Mutex<Ladder>,
}

impl Default for SharedLadder {
    fn default() -> Self {
        Self::new(Ladder::default())
    }
}

impl SharedLadder {
    fn new(ladder: Ladder) -> Self {
        Self { began: Instant::now(), ladder: Mutex::new(ladder) }
    }

    /// See [`Ladder::rung`].
    pub fn rung(&self) -> Rung {
        self.ladder.lock().rung()
    }

    /// See [`Ladder::pick`].
    pub fn pick(&self) -> Rung {
        self.ladder.lock().pick()
    }

    /// See [`Ladder::note`].
    pub fn note(&self, spent: &Spent) {
        self.ladder.lock().note(self.began.elapsed(), spent);
    }
}

/// The ladders of a host.
#[derive(Debug, Default)]
pub struct Ladders(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    by_target: HashMap<u32, Arc<SharedLadder>>,
    latest: Arc<SharedLadder>,
}

impl Ladders {
    /// The ladder for a connection to this host. A new one starts where the latest connection's is:
    /// the targets of an evacuation mostly lie behind one link. A connection that names no target
    /// always gets a new one.
    pub fn towards(&self, target: Option<u32>) -> Arc<SharedLadder> {
        let mut known = self.0.lock();
        let new = Arc::new(SharedLadder::new(known.latest.ladder.lock().beside()));
        let ladder = match target {
            Some(target) => known.by_target.entry(target).or_insert(new).clone(),
            None => new,
        };
        known.latest = ladder.clone();
        ladder
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const STEP: Duration = Duration::from_millis(100);

    async fn steer(ladder: &SharedLadder, writing: Duration) {
        for _ in 0..20 {
            tokio::time::advance(STEP).await;
            let packing = STEP - writing;
            ladder.note(&Spent { pages: 999, passed: STEP, writing, packing, ..Spent::default() });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_target_keeps_its_position_and_a_new_one_starts_at_the_latest() {
        let ladders = Ladders::default();
        steer(&ladders.towards(Some(1)), STEP).await;
        let near = ladders.towards(Some(2));
        assert_eq!(near.rung(), Rung::Zstd9);
        steer(&near, Duration::ZERO).await;
        let rungs = [None, Some(1), Some(2)].map(|target| ladders.towards(target).rung());
        assert_eq!(rungs, [Rung::Raw, Rung::Zstd9, Rung::Raw]);
    }
}
