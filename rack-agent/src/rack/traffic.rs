//! Whether VMs move from or to this host, so that background work can rest.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const LONGEST_GAP: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct Traffic(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    sessions: usize,
    quiet_from: Option<Instant>,
}

/// A session is under way as long as this is held.
#[derive(Debug)]
pub struct Moving {
    traffic: Arc<Traffic>,
    began: Instant,
}

impl Traffic {
    #[must_use]
    pub fn begin(self: &Arc<Self>) -> Moving {
        self.0.lock().sessions += 1;
        Moving { traffic: self.clone(), began: Instant::now() }
    }

    pub fn is_moving(&self) -> bool {
        self.0.lock().sessions > 0
    }

    /// No VM moves, and none is expected. In an evacuation, the next one waits for another host's
    /// migration, which takes about as long as the last one here.
    pub fn is_quiet(&self) -> bool {
        let state = self.0.lock();
        state.sessions == 0 && state.quiet_from <= Some(Instant::now())
    }
}

impl Drop for Moving {
    fn drop(&mut self) {
        let gap = self.began.elapsed().min(LONGEST_GAP);
        let mut state = self.traffic.0.lock();
        state.sessions -= 1;
        state.quiet_from = state.quiet_from.max(Some(Instant::now() + gap));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_host_is_quiet_once_the_next_migration_is_overdue() {
        let traffic = Arc::new(Traffic::default());
        for (lasted, gap) in [(2, 2), (600, 10)] {
            let session = traffic.begin();
            advance(Duration::from_secs(lasted)).await;
            assert!(traffic.is_moving() && !traffic.is_quiet());
            drop([session, traffic.begin()]);
            advance(Duration::from_secs(gap - 1)).await;
            assert!(!traffic.is_moving() && !traffic.is_quiet());
            advance(Duration::from_secs(1)).await;
            assert!(traffic.is_quiet());
        }
    }
}
