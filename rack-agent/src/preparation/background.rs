//! Rounds take what guests and migrations leave.

use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use rackferry_heap::Thrift;
use rackferry_migrator::precedence::{Need, work_in_background};
use thread_priority::ThreadPriority::Min;
use thread_priority::{
    NormalThreadSchedulePolicy, ThreadSchedulePolicy, set_thread_priority_and_policy,
    thread_native_id, thread_schedule_policy,
};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::metrics::Fallback;
use crate::rack::Memories;
use crate::rack::scan::lower_priority;

/// Why a round ends early, or does not begin.
pub const MIGRATION_FIRST: &str = "a migration comes first";

/// A round notices a migration within this.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// These threads read and hash. Batches are packed on further ones, which have their priority.
const THREADS: usize = 2;

static LOWEST: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(THREADS).thread_name("prepare").on_thread_start(give_way);
    builder.enable_all().build()
});

/// A thread that is only nice keeps its CPU for some milliseconds after a guest has woken up.
const IDLE: ThreadSchedulePolicy = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle);

fn give_way() {
    work_in_background();
    // A thread inherits the priority of the one that starts it.
    if thread_schedule_policy().is_ok_and(|policy| policy == IDLE) {
        return;
    }
    if let Err(error) = set_thread_priority_and_policy(thread_native_id(), Min, IDLE) {
        Fallback::CpuPriority.report("-", format!("a round's thread cannot give way: {error}"));
    }
    // Forecasts count a CPU as idle only while its thread is nice.
    lower_priority();
}

/// Does `work`, and all that it starts, on threads of the lowest priority. Dropping the future ends
/// it.
pub async fn run(work: impl Future<Output = Result<()>> + Send + 'static) -> Result<()> {
    let runtime = LOWEST.as_ref().map_err(|error| anyhow!("cannot start its threads: {error}"))?;
    // The priority of a thread acts only within the agent, whose weight beside guests this lowers.
    let _need = Need::background();
    let (lives, ended) = oneshot::channel();
    tokio::spawn(give_memory_back(Thrift::begin(), ended));
    let work = async move {
        let _lives = lives;
        work.await
    };
    AbortOnDropHandle::new(runtime.spawn(work)).await?
}

/// Refreshes recur for months, so their buffers must not add up, however they have `ended`. This
/// holds the allocator's locks, so no idle thread may do it.
async fn give_memory_back(thrift: Thrift, ended: oneshot::Receiver<!>) {
    let Err(_) = ended.await;
    spawn_blocking(move || {
        rackferry_heap::trim();
        drop(thrift);
    });
}

/// Does `work`, but drops it as soon as a VM moves from or to this host. It must not merely rest:
/// the migration would wait for the contents that it has claimed.
pub async fn unless_moving(
    memories: &Memories,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let moving = async {
        while !memories.traffic.is_moving() {
            sleep(LOOK_EVERY).await;
        }
    };
    tokio::select! {
        biased;
        () = moving => bail!(MIGRATION_FIRST),
        done = work => done,
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::getpriority_process;

    use super::*;

    #[tokio::test]
    async fn a_round_and_its_packers_run_only_on_idle_cpus_and_the_agent_does_not() {
        let priority = || (thread_schedule_policy().unwrap(), getpriority_process(None).unwrap());
        let round = async move {
            assert_eq!([priority(), spawn_blocking(priority).await?], [(IDLE, 19); 2]);
            Ok(())
        };
        run(round).await.unwrap();
        assert_ne!(priority().0, IDLE);
    }
}
