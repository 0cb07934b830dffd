//! Command `evacuate`: show the plan, ask, start, wait.

use rackferry_model::view::{Evacuation, Plan, Staying};
use rackferry_proto::{
    Reason,
    v1::{self, CreateEvacuationRequest},
};
use rackferry_text::print;

use super::{Context, confirm, request_id, watch};
use crate::{
    args::{Evacuate, Follow},
    exit::{Code, Failure},
    limit, render,
};

pub async fn run(context: &Context, args: Evacuate) -> Result<Code, Failure> {
    let mut request = args.what.request(request_id(args.wait.request_id));
    limit::expand_all(&context.client, &mut request.link_limits).await?;
    let how = &args.wait.follow;
    if args.yes || !confirm::can_ask(context.output) {
        let started = context.client.start(request.clone()).await;
        if let Err(error) = &started {
            explain_refusal(context, request, error.reason()).await;
        }
        return follow_started(context, started?, how).await;
    }
    loop {
        let plan = context.client.plan(request.clone()).await?;
        // Hosts without VMs are only cordoned, which needs no question.
        if let Some(view) = &plan.view {
            print::note(render::plan::preview(view));
            if !view.blocked.is_empty() {
                suggest_skipping(view);
                return Ok(Code::NotFeasible);
            }
            warn_of_verify(&request);
            confirm::ask("Start?")?;
        }
        match plan.start().await {
            Err(why) if why.reason() == Some(Reason::PlanChanged) => {
                print::note(format!("Nothing was started: {why}\n\nThe plan is now:\n"));
            }
            started => {
                // The plan has shown the warnings of the checks.
                let started = started?.map(|started| Plan { warned: Vec::new(), ..started });
                return follow_started(context, started, how).await;
            }
        }
    }
}

pub fn warn_of_verify(request: &CreateEvacuationRequest) {
    if request.options.as_ref().is_some_and(|options| options.verify) {
        print::note(
            "warning: --verify pauses each VM while all its memory is read; the forecast omits that",
        );
    }
}

/// If some VMs are blocked, only a plan shows whether the others could move.
async fn explain_refusal(
    context: &Context,
    request: CreateEvacuationRequest,
    reason: Option<Reason>,
) {
    if matches!(reason, Some(Reason::VmNotMovable | Reason::VmBusy | Reason::HostDisconnected))
        && let Ok(plan) = context.client.plan(request).await
        && let Some(view) = &plan.view
    {
        suggest_skipping(view);
    }
}

pub fn suggest_skipping(plan: &Plan) {
    let how = render::plan::without_blocked(&plan.evacuation, &plan.blocked);
    if !how.is_empty() {
        print::note(how);
    }
}

/// Reports the answer to a start, and waits for the evacuation's end.
pub async fn follow_started(
    context: &Context,
    started: Option<Plan>,
    how: &Follow,
) -> Result<Code, Failure> {
    let Some(started) = started else {
        // The coordinator has asked their agents before it gave that answer.
        print::note("The sources are empty.");
        return Ok(nothing_to_move(context));
    };
    super::tell_uncordoned(&started.uncordoned_hosts, false);
    super::warn_of_checks(&started.warned);
    super::warn(&started.warnings);
    follow(context, &started.evacuation, &[], how).await
}

/// Waits for the end of what was started, if that is wanted. `staying` were left out.
pub async fn follow(
    context: &Context,
    evacuation: &Evacuation,
    staying: &[Staying],
    how: &Follow,
) -> Result<Code, Failure> {
    if how.detach {
        context.print(
            || render::follow::goes_on(&evacuation.id),
            || render::json::detached_evacuation(evacuation, staying),
        );
        return Ok(Code::Done);
    }
    watch::show(context, &evacuation.id, staying, how.timeout, watch::Until::Deadline).await
}

/// Nothing to move is as good as done.
pub fn nothing_to_move(context: &Context) -> Code {
    context.print(
        || "Nothing to move.".to_owned(),
        || render::json::evacuation(&v1::Evacuation::default().into(), &[], Code::Done),
    );
    Code::Done
}
