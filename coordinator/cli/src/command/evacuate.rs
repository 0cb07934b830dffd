//! Command `evacuate`: show the plan, ask, start, wait.

use rackferry_model::view::{Evacuation, Plan, PlannedMove, Staying, VmCheck};
use rackferry_proto::{
    Reason,
    v1::{self, CreateEvacuationRequest},
};
use rackferry_text::print;

use super::{Context, confirm, request_id, watch};
use crate::{
    args::{Evacuate, Follow},
    exit::{Code, Failure},
    render,
};

/// What a user says to a plan.
enum Answer {
    /// Start this.
    Start(Box<CreateEvacuationRequest>),
    /// Nothing can start.
    Blocked,
}

pub async fn run(context: &Context, args: Evacuate) -> Result<Code, Failure> {
    let request = args.what.request(request_id(args.wait.request_id));
    let how = &args.wait.follow;
    if args.yes || !confirm::can_ask(context.output) {
        let started = start(context, request.clone(), how).await;
        if let Err(failure) = &started {
            say_how(context, request, failure).await;
        }
        return started;
    }
    loop {
        let Answer::Start(agreed) = agree(context, &request).await? else {
            return Ok(Code::NotFeasible);
        };
        match start(context, *agreed, how).await {
            Err(failure) if failure.reason() == Some(Reason::PlanChanged) => {
                let why = failure.text();
                print::note(format!("Nothing was started: {why}\n\nThe plan is now:\n"));
            }
            ended => return ended,
        }
    }
}

/// Shows what would be done, and asks. What starts is what was shown.
async fn agree(context: &Context, request: &CreateEvacuationRequest) -> Result<Answer, Failure> {
    let ask = CreateEvacuationRequest { validate_only: true, ..request.clone() };
    let plan = match context.client.evacuate(ask).await {
        // Hosts without VMs are only cordoned.
        Err(failure) if failure.reason() == Some(Reason::NothingToMove) => {
            return Ok(Answer::Start(Box::new(request.clone())));
        }
        plan => plan?,
    };
    let evacuation = plan.evacuation;
    super::tell_uncordoned(&plan.uncordoned_hosts, true);
    let warnings = render::plan::warnings(&plan.warned);
    print::note(render::plan::screen(&evacuation, &plan.blocked, &[]) + &warnings);
    super::warn(&plan.warnings);
    if !plan.blocked.is_empty() {
        tell_without(&evacuation, &plan.blocked);
        return Ok(Answer::Blocked);
    }
    warn_of_verify(request);
    confirm::ask("Start?")?;
    let moves = evacuation.vms.iter().map(PlannedMove::from);
    Ok(Answer::Start(Box::new(CreateEvacuationRequest {
        moves: moves.map(Into::into).collect(),
        left_out: evacuation.left_out.into_iter().map(Into::into).collect(),
        ..request.clone()
    })))
}

fn warn_of_verify(request: &CreateEvacuationRequest) {
    if request.options.as_ref().is_some_and(|options| options.verify) {
        print::note(
            "warning: --verify pauses each VM while all its memory is read; the forecast omits that",
        );
    }
}

/// Says how the other VMs could move, if some keep them all.
async fn say_how(context: &Context, request: CreateEvacuationRequest, failure: &Failure) {
    let blocked = [Reason::VmNotMovable, Reason::VmBusy, Reason::HostDisconnected];
    if !failure.reason().is_some_and(|reason| blocked.contains(&reason)) {
        return;
    }
    let ask = CreateEvacuationRequest { validate_only: true, ..request };
    if let Ok(Plan { evacuation: plan, blocked, .. }) = context.client.evacuate(ask).await {
        tell_without(&plan, &blocked);
    }
}

/// Says how the VMs that nothing blocks are moved without the others, if there are any.
fn tell_without(plan: &Evacuation, blocked: &[VmCheck]) {
    let how = render::plan::without_blocked(plan, blocked);
    if !how.is_empty() {
        print::note(how);
    }
}

/// Starts it, and waits for its end.
pub async fn start(
    context: &Context,
    request: CreateEvacuationRequest,
    how: &Follow,
) -> Result<Code, Failure> {
    let Some(answer) = create(context, request).await? else { return Ok(Code::Done) };
    let evacuation = answer.evacuation;
    follow(context, &evacuation, &[], how).await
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
    watch::to_the_deadline(context, &evacuation.id, staying, how.timeout).await
}

/// Nothing to move is as good as done.
pub async fn create(
    context: &Context,
    request: CreateEvacuationRequest,
) -> Result<Option<Plan>, Failure> {
    let is_plan = request.validate_only;
    if is_plan {
        warn_of_verify(&request);
    }
    match context.client.evacuate(request).await {
        Ok(answer) => {
            super::tell_uncordoned(&answer.uncordoned_hosts, is_plan);
            super::warn(&answer.warnings);
            Ok(Some(answer))
        }
        Err(failure) => {
            if failure.reason() != Some(Reason::NothingToMove) {
                return Err(failure.into());
            }
            context.print(
                || "Nothing to move.".to_owned(),
                || render::json::evacuation(&v1::Evacuation::default().into(), &[], Code::Done),
            );
            Ok(None)
        }
    }
}
