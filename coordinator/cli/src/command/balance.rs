//! Commands `rebalance` and `batch`.

use rackferry_client::{ending, rpc, view, watch};
use rackferry_proto::{
    Reason,
    v1::{PlanRebalanceRequest, PlanRebalanceResponse, RebalanceObjective, SubmitMovesRequest},
};
use rackferry_text::{list::Names, print};

use super::{
    Context, confirm,
    follow::{Next, follow},
    request_id,
};
use crate::{
    args::{Batch, Follow, Rebalance},
    exit::{Code, Failure},
    loads,
    progress::Progress,
    render,
};

/// The balancer that people are.
const ORIGIN: &str = "rackferry rebalance";

pub async fn rebalance(context: &Context, args: Rebalance) -> Result<Code, Failure> {
    let loads = match &args.loads {
        Some(path) => {
            let loads = loads::read(path)?;
            let vms = context.client.vms("", "").await?;
            loads::compare(path, &loads, &vms.into_iter().map(|vm| vm.name).collect())?;
            loads
        }
        None => Vec::new(),
    };
    let ask = PlanRebalanceRequest {
        origin: ORIGIN.to_owned(),
        objective: match args.empty {
            None => RebalanceObjective::Spread.into(),
            Some(_) => RebalanceObjective::Consolidate.into(),
        },
        places: Names::all(args.places),
        loads,
        max_moves: args.max_moves,
        min_gain: f64::from(args.min_gain) / 100.0,
        hold: Names::all(args.exclude),
        empty_hosts: args.empty.unwrap_or_default(),
        ..PlanRebalanceRequest::default()
    };
    let Some(plan) = plan(context, ask).await? else { return Ok(Code::Done) };
    let shown = view::Rebalance::from(plan.clone());
    if args.dry_run {
        context.print(|| render::balance::plan(&shown), || render::json::done(&shown));
        return Ok(Code::Done);
    }
    if !args.yes {
        print::note(render::balance::plan(&shown));
        confirm::ask("Start?")?;
    }
    let request = SubmitMovesRequest {
        origin: ORIGIN.to_owned(),
        request_id: request_id(args.wait.request_id),
        moves: plan.moves,
        options: Some(args.how.options().into()),
        basis_revision: plan.basis_revision,
        ..SubmitMovesRequest::default()
    };
    let batch = context.client.submit_moves(request).await?;
    wait(context, batch, &args.wait.follow).await
}

/// Nothing that is worth moving is as good as done.
async fn plan(
    context: &Context,
    ask: PlanRebalanceRequest,
) -> Result<Option<PlanRebalanceResponse>, Failure> {
    match rpc!(context.client, balance.plan_rebalance, ask).await {
        Ok(answer) => Ok(Some(answer)),
        Err(failure) if failure.reason() == Some(Reason::NoBenefit) => {
            let text = failure.to_string();
            context.print(
                || format!("Nothing to do: {text}."),
                || render::json::done(&view::Rebalance::from(PlanRebalanceResponse::default())),
            );
            Ok(None)
        }
        Err(failure) => Err(failure.into()),
    }
}

/// Waits for the end of a batch, if that is wanted and something has started.
async fn wait(context: &Context, batch: view::Batch, how: &Follow) -> Result<Code, Failure> {
    let is_over = batch.id.is_none() || ending::is_over_batch(&batch);
    if how.detach || is_over {
        let code = if is_over { ending::of_batch(&batch) } else { Code::Done };
        context.print(
            || render::balance::started(&batch, context.client.now_unix_ms()),
            || render::json::batch(&batch, code),
        );
        return Ok(code);
    }
    to_the_end(context, batch, how.timeout).await
}

async fn to_the_end(
    context: &Context,
    batch: view::Batch,
    timeout: Option<std::time::Duration>,
) -> Result<Code, Failure> {
    let mut progress = Progress::new(context.shown());
    let work = watch::Batch(batch.id.clone().unwrap_or_default());
    let last = follow(context, work, timeout, async |snapshot: &view::Batch| {
        progress.show_batch(snapshot);
        if ending::is_over_batch(snapshot) {
            return Next::Ends;
        }
        context.print_snapshot(|| render::json::batch(snapshot, Code::StillRunning));
        if ending::is_stuck_batch(snapshot) { Next::Stuck } else { Next::GoesOn }
    });
    let last = last.await?;
    progress.finish();
    Ok(show(context, &last.unwrap_or(batch)))
}

fn show(context: &Context, batch: &view::Batch) -> Code {
    let code = ending::of_batch(batch);
    context.print(
        || render::balance::detail(batch, context.client.now_unix_ms()),
        || render::json::batch(batch, code),
    );
    code
}

pub async fn batch(context: &Context, args: Batch) -> Result<Code, Failure> {
    match args {
        Batch::List { all, origin } => list(context, !all, origin).await,
        Batch::Show { id, watch } => {
            let batch = context.client.batch(&id).await?;
            if watch {
                return to_the_end(context, batch, None).await;
            }
            Ok(show(context, &batch))
        }
        Batch::Cancel { id, vm } => cancel(context, id, vm).await,
    }
}

async fn list(context: &Context, active_only: bool, origin: String) -> Result<Code, Failure> {
    let batches = context.client.batches(active_only, &origin).await?;
    if batches.is_empty()
        && !origin.is_empty()
        && context.client.batches(false, &origin).await?.is_empty()
    {
        super::warn([format!("no batch has the origin {origin}")]);
    }
    context.print(|| render::balance::list(&batches), || render::json::batches(&batches));
    Ok(Code::Done)
}

/// Cancels a batch, or the moves of some of its VMs.
pub async fn cancel(context: &Context, id: String, vms: Vec<String>) -> Result<Code, Failure> {
    let batch = context.client.cancel_batch(&id, vms).await?;
    context.print(
        || render::balance::cancelled(&batch, context.client.now_unix_ms()),
        || render::json::batch(&batch, Code::Done),
    );
    Ok(Code::Done)
}
