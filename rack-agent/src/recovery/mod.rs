//! This host's part in restarting the VMs of a dead one (decision 70).

mod saved;
mod start;

use anyhow::{Error, anyhow};
use rackferry_proto::v1::{self, FindingCode, RecoveryStep};
use tokio::sync::Mutex;
use tracing::warn;

use crate::migration::moves::Mover;
use crate::migration::preflight::blocks;

/// A repeated order must see what the one before has done.
static TURN: Mutex<()> = Mutex::const_new(());

pub async fn obey(mover: Mover, order: v1::RecoveryOrder) -> v1::CheckReport {
    let (step, mut report) =
        (order.step(), v1::CheckReport { check: order.check, ..Default::default() });
    if step == RecoveryStep::Save {
        report.saved.extend(saved::changed(&mover.vms, order.digests).await);
        return report;
    }
    let _turn = TURN.lock().await;
    let done = match step {
        RecoveryStep::Start => Box::pin(start::start(&mover, &order)).await,
        RecoveryStep::StartCopy => Box::pin(start::start_copy(&mover, &order)).await,
        RecoveryStep::Remove => mover.vms.remove_restarted(&order.vm, &order.uuid).await,
        _ => Err(anyhow!("this agent does not know the step: update it")),
    };
    report.locked = done.as_ref().is_err_and(start::is_locked);
    report.findings.extend(done.err().map(|error: Error| {
        let (why, may_run) = (format!("{error:#}"), error.is::<start::MayRun>());
        warn!(vm = order.vm, step = step.as_str_name(), why, "a step of a recovery has failed");
        blocks(if may_run { FindingCode::Silent } else { FindingCode::VmState }, why, "")
    }));
    // The next VM is placed by this list.
    mover.inputs.reported().await;
    report
}
