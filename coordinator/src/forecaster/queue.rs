//! Queue of plans: computed one after the other on a thread for long work.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

/// Lets one plan be made at a time. A plan takes a core for seconds, and some GiB at a large site:
/// many at a time would take both from the driver, whose answers let stopped VMs go on.
#[derive(Clone, Debug)]
pub struct PlanQueue(Arc<Semaphore>);

impl Default for PlanQueue {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(1)))
    }
}

impl PlanQueue {
    /// Waits for the turn to plan. What is planned by is best looked at after that. Cancel safe.
    pub async fn turn(&self) -> Turn {
        // The semaphore is never closed.
        Turn { _place: self.0.clone().acquire_owned().await.ok() }
    }
}

/// The turn to plan.
pub struct Turn {
    _place: Option<OwnedSemaphorePermit>,
}

impl Turn {
    /// Does long work. Cancel safe: work that has begun comes to its end and is thrown away; the
    /// next turn comes after that.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let work = tokio::task::spawn_blocking(move || {
            let _turn = self;
            work()
        });
        work.await.map_err(|error| Status::internal(format!("planning: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicU32, Ordering::SeqCst},
        time::Duration,
    };

    use super::*;

    async fn one(plans: &PlanQueue, work: fn() -> u32) -> Result<u32, Status> {
        plans.turn().await.run(work).await
    }

    #[tokio::test]
    async fn one_works_at_a_time_even_if_its_client_went_away() {
        static WORKING: AtomicU32 = AtomicU32::new(0);
        let work: fn() -> u32 = || {
            let others = WORKING.fetch_add(1, SeqCst);
            std::thread::sleep(Duration::from_millis(10));
            WORKING.fetch_sub(1, SeqCst);
            others
        };
        let plans = PlanQueue::default();
        for _ in 0..5 {
            let mut left = Box::pin(one(&plans, work));
            let _ = futures::poll!(&mut left);
        }
        let all = (0..5).map(|_| one(&plans, work));
        for others in futures::future::join_all(all).await {
            assert_eq!(others.unwrap(), 0);
        }
    }
}
