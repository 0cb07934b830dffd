//! Waiting for a turn on a core. It looks like waiting for the network: what is ready meanwhile is
//! noticed, or served, late.

use std::time::{Duration, Instant};

use tokio::runtime::{Handle, RuntimeMetrics};

/// The runtime is asked for what its threads do after so long.
const ASKED_AFTER: Duration = Duration::from_millis(20);
/// Part of what was known before in what is known then.
const REMEMBERED: f64 = 0.75;

/// Tells how much of what a session waits for is the network: nothing is while all threads of the
/// runtime are busy.
#[derive(Debug)]
pub struct Turns {
    asked: Instant,
    threads: Vec<Thread>,
    /// Seconds lately in which threads had nothing to do, all together.
    free: f64,
    /// Seconds lately that the session waited.
    waited: f64,
    /// The part of its waiting for which threads were free; 0 until that is known.
    part: f64,
}

/// What a thread of the runtime has said.
#[derive(Debug, Clone, Copy)]
struct Thread {
    /// How often it has gone to sleep or been woken: odd while it sleeps.
    turned: u64,
    /// For how long it had worked when it last said so.
    worked: Duration,
}

impl Thread {
    fn of(runtime: &RuntimeMetrics, number: usize) -> Self {
        let turned = runtime.worker_park_unpark_count(number);
        Self { turned, worked: runtime.worker_total_busy_duration(number) }
    }

    /// For how long it had nothing to do in the time that has `passed` since `before`.
    fn free(self, before: Self, passed: Duration) -> Duration {
        // One that does not come to sleep says late that it works.
        let is_busy = self.turned == before.turned && self.turned.is_multiple_of(2);
        if is_busy {
            Duration::ZERO
        } else {
            passed.saturating_sub(self.worked.saturating_sub(before.worked))
        }
    }
}

impl Turns {
    /// From now on. Must be called inside a tokio runtime, as all of this.
    pub fn new() -> Self {
        let runtime = Handle::current().metrics();
        let threads = (0..runtime.num_workers()).map(|number| Thread::of(&runtime, number));
        let threads = threads.collect();
        Self { asked: Instant::now(), threads, free: 0.0, waited: 0.0, part: 0.0 }
    }

    /// What a wait, or a piece of one, was without the waiting for a core.
    pub fn without(&mut self, waited: Duration) -> Duration {
        self.waited += waited.as_secs_f64();
        if self.asked.elapsed() >= ASKED_AFTER {
            self.ask();
        }
        waited.mul_f64(self.part)
    }

    fn ask(&mut self) {
        let runtime = Handle::current().metrics();
        let passed = self.asked.elapsed();
        for (number, thread) in self.threads.iter_mut().enumerate() {
            let before = std::mem::replace(thread, Thread::of(&runtime, number));
            self.free += thread.free(before, passed).as_secs_f64();
        }
        self.asked += passed;
        self.part = (self.free / self.waited.max(f64::MIN_POSITIVE)).min(1.0);
        (self.free, self.waited) = (self.free * REMEMBERED, self.waited * REMEMBERED);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A busy machine only lengthens the work.
    #[tokio::test]
    async fn a_thread_that_sleeps_now_and_then_is_not_free_while_it_works() {
        let (began, mut turns) = (Instant::now(), Turns::new());
        std::thread::sleep(3 * ASKED_AFTER);
        tokio::time::sleep(Duration::from_millis(1)).await;
        let counted = turns.without(Duration::from_secs(3600));
        assert!(counted + 2 * ASKED_AFTER < began.elapsed(), "{counted:?}");
    }
}
