//! Rounds take what guests and migrations leave.

use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use tokio::runtime::{Builder, Runtime};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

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
    builder.worker_threads(THREADS).thread_name("prepare").on_thread_start(lower_priority);
    builder.enable_all().build()
});

/// Does `work`, and all that it starts, on threads of the lowest priority. Dropping the future ends
/// it.
pub async fn run(work: impl Future<Output = Result<()>> + Send + 'static) -> Result<()> {
    let runtime = LOWEST.as_ref().map_err(|error| anyhow!("cannot start its threads: {error}"))?;
    AbortOnDropHandle::new(runtime.spawn(work)).await?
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
