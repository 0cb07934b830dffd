//! The disks of a shut-off domain are sent in the background, for as long as a coordinator asks
//! about them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use rackferry_agent_core::MigrationId;
use rackferry_migrator::pace::Pace;
use rackferry_model::Counters;
use rackferry_model::control::StartSource;
use rackferry_proto::v1;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::FileRoute;
use crate::libvirt::Libvirt;
use crate::metrics::Meter;
use crate::migration::convert;
use crate::migration::moves::AgentContext;
use crate::migration::moves::backend::DiskCounters;
use crate::vm::Side;

/// Without a coordinator nobody could cancel it.
const POLLED_WITHIN: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub struct Job {
    task: AbortOnDropHandle<Result<Counters>>,
    pace: Arc<Pace>,
    polled: Arc<Notify>,
}

impl Libvirt {
    pub(in crate::libvirt) fn start_job(
        &self,
        context: &AgentContext,
        order: StartSource,
        files: Vec<v1::DiskPlace>,
    ) {
        let copy = order.migration;
        let pace = Arc::<Pace>::default();
        pace.set(order.rate.unwrap_or(0));
        let polled = Arc::<Notify>::default();
        let run = run(self.clone(), context.clone(), order, files, pace.clone(), polled.clone());
        let task = AbortOnDropHandle::new(tokio::spawn(run));
        self.files.jobs.lock().insert(copy, Job { task, pace, polled });
    }

    /// Whether the job still runs, or else what it has sent. `rate` is as for [`Pace::set`].
    pub(in crate::libvirt) async fn poll_job(
        &self,
        copy: MigrationId,
        rate: Option<u64>,
    ) -> Result<v1::CheckReport> {
        if let Some(job) = self.files.jobs.lock().get(&copy).filter(|it| !it.task.is_finished()) {
            rate.into_iter().for_each(|rate| job.pace.set(rate));
            job.polled.notify_one();
            return Ok(v1::CheckReport { copying: true, ..Default::default() });
        }
        let ended = self.files.jobs.lock().remove(&copy);
        let Some(job) = ended else { return Ok(v1::CheckReport::default()) };
        let counters = job.task.await??;
        let sent = (counters.wire > 0).then(|| counters.into());
        Ok(v1::CheckReport { sent, ..Default::default() })
    }
}

async fn run(
    libvirt: Libvirt,
    context: AgentContext,
    order: StartSource,
    files: Vec<v1::DiskPlace>,
    pace: Arc<Pace>,
    polled: Arc<Notify>,
) -> Result<Counters> {
    let counters = &DiskCounters::default();
    let route =
        FileRoute { libvirt: &libvirt, context: &context, order: &order, pace: &pace, counters };
    let mut meter = Meter::new(Side::Source);
    let forgotten = async {
        while timeout(POLLED_WITHIN, polled.notified()).await.is_ok() {
            meter.read(&counters.totals());
        }
    };
    let sent = tokio::select! {
        sent = route.send(&files) => sent,
        () = forgotten => Err(anyhow!("no coordinator has asked about the copy of its disks")),
    };
    meter.read(&counters.totals());
    sent.map(|()| convert::counters(&counters.totals()))
}
