//! Post-copy beside the sessions: its start, its connection, its end, and restarts of the agent.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Result, anyhow};
use futures::FutureExt;
use rackferry_agent_core::{Event, MigrationId, SourceWord};
use rackferry_migrator::conn::{Framed, Peer};
use rackferry_migrator::pace::Pace;
use rackferry_migrator::postcopy::{Figures, Lender, Puller};
use rackferry_migrator::rack::Rack;
use rackferry_migrator::receiver::Placed;
use rackferry_migrator::source::SourceReport;
use rackferry_migrator_protocol::session::source::Outcome;
use rackferry_model::PostCopyPart;
use rackferry_model::control::{PrepareTarget, Progress, StartSource};
use tokio::time::sleep;
use tracing::info;

use super::AgentContext;
use crate::metrics::Fallback;
use crate::migration::convert;
use crate::migration::preflight::post_copy::vm_obstacle;
use crate::peer::{CallError, is_host, not_expected};
use crate::vm::Vm;
use crate::vm::manager::post_copy::Origin;

/// Between two reports of a source, and two attempts to go on after a restart.
const EVERY: Duration = Duration::from_millis(500);

/// The lender of a VM that may use post-copy, and can.
pub(super) fn lender(
    context: &AgentContext,
    order: &StartSource,
    vm: &Arc<Vm>,
    pace: &Arc<Pace>,
    shut: &Arc<AtomicBool>,
) -> Option<Arc<Lender>> {
    let rack = context.peers.rack().filter(|_| order.options.post_copy)?;
    let made = match vm_obstacle(vm) {
        Some(obstacle) => Err(anyhow!(obstacle)),
        None => context.vms.lender(vm, rack.clone(), pace.clone(), shut.clone()),
    };
    or_pre_copy(vm, made)
}

/// The puller of such a VM.
pub(super) async fn puller(
    context: &AgentContext,
    order: &PrepareTarget,
    vm: &Vm,
    placed: Option<Placed>,
) -> Option<Arc<Puller>> {
    let rack = context.peers.rack().filter(|_| order.options.post_copy)?;
    let origin = Origin { session: order.migration.0, host: order.source.clone() };
    let made = match vm_obstacle(vm) {
        Some(obstacle) => Err(anyhow!(obstacle)),
        None => context.vms.puller(vm, origin, rack.clone(), placed?).await,
    };
    or_pre_copy(vm, made)
}

fn or_pre_copy<T>(vm: &Vm, made: Result<T>) -> Option<T> {
    made.inspect_err(|error| Fallback::NoPostCopy.report(vm.name(), format!("{error:#}"))).ok()
}

/// Takes the connection of a lender, if that is the VM's source.
pub async fn called(
    context: &AgentContext,
    session: u64,
    peer: &Peer,
    framed: Framed,
) -> Result<(), CallError> {
    let found = context.vms.puller_of(session);
    let found = found.filter(|(origin, _)| is_host(peer, origin.host.as_ref()));
    let (_, puller) = found.ok_or_else(not_expected)?;
    puller.connected(context.peers.accept(framed).await?.into_framed());
    Ok(())
}

/// A session that ends soon after its turn to post-copy has not told of that.
pub(super) fn was_used(lender: &Lender) -> bool {
    lender.lends() || lender.complete().now_or_never().is_some()
}

/// Waits until the target of a session that has left pages out has them all. Only then has the VM
/// moved. `last` is the session's last progress.
pub(super) async fn complete(
    context: &AgentContext,
    id: MigrationId,
    vm: &Vm,
    lender: Option<Arc<Lender>>,
    report: &mut SourceReport,
    last: Option<Progress>,
) -> Option<Figures> {
    let lender = lender?;
    let of_session = report.totals;
    let mut sent = lender.totals().0.wire_bytes;
    let mut figures = None;
    while report.outcome == Outcome::Moved && figures.is_none() {
        let lends = lender.lends();
        let mut stop = |why: &str| report.outcome = Outcome::Stopped(why.to_owned());
        tokio::select! {
            biased;
            complete = lender.complete() => figures = Some(complete),
            () = vm.died() => stop("the source's QEMU has ended during post-copy"),
            () = sleep(EVERY) => if !lends {
                stop("the target has not confirmed that it has all pages");
            }
        }
        let (lent, remaining_bytes) = lender.totals();
        report.totals = [of_session, lent].into_iter().sum();
        let more = lent.wire_bytes - std::mem::replace(&mut sent, lent.wire_bytes);
        if let Some(last) = &last {
            let progress = Progress {
                counters: convert::counters(&report.totals),
                remaining_bytes,
                send_bytes_per_second: (more as f64 / EVERY.as_secs_f64()) as u64,
                dirty_bytes_per_second: 0,
                predicted_stop_ms: 0,
                ..*last
            };
            context.inputs.happened(Event::SourceSaid(id, SourceWord::Progress(progress))).await;
        }
    }
    figures
}

/// Goes on with every post-copy that an earlier agent has left.
pub fn resume_all(context: &AgentContext, rack: &Arc<Rack>) {
    for (vm, part) in context.vms.in_post_copy() {
        let (context, rack) = (context.clone(), rack.clone());
        tokio::spawn(async move {
            loop {
                let resumed = resume(&context, &rack, &vm, part).await;
                let trouble = resumed.as_ref().err().map(|error| {
                    let cause =
                        format!("the restarted agent cannot take its post-copy over: {error:#}");
                    (cause, "remove that cause; the agent keeps trying")
                });
                context.vms.supervisor().post_copy_stalls(&vm, trouble);
                if matches!(resumed, Ok(true)) {
                    return info!(vm, ?part, "post-copy is taken over");
                }
                sleep(EVERY).await;
            }
        });
    }
}

async fn resume(
    context: &AgentContext,
    rack: &Arc<Rack>,
    vm: &str,
    part: PostCopyPart,
) -> Result<bool> {
    let AgentContext { vms, memories, .. } = context;
    if part == PostCopyPart::Lends {
        return vms.lend_again(vm, rack.clone()).await;
    }
    let place = |memory, session| memories.place(rack, vm, memory, session);
    let resumed = vms.pull_again(vm, rack.clone(), place).await;
    if let Some(process) = resumed.inspect_err(|_| memories.memory_gone(vm))? {
        let (memories, vm) = (memories.clone(), vm.to_owned());
        tokio::spawn(async move { process.gone().await.map(|()| memories.memory_gone(&vm)) });
    }
    Ok(true)
}
