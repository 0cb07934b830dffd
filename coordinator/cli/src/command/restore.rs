//! Command `restore`.

use rackferry_model::{BatchId, EvacuationId, MigrationId, view::Plan};
use rackferry_proto::{Reason, v1::RestoreEvacuationRequest};
use rackferry_text::{list::Names, print};

use super::{Context, confirm, evacuate, request_id};
use crate::{
    args::Restore,
    exit::{Code, Failure},
    limit, render,
};

pub async fn run(context: &Context, args: Restore) -> Result<Code, Failure> {
    let mut request = RestoreEvacuationRequest {
        options: Some(args.how.options().into()),
        request_id: request_id(args.wait.request_id),
        ..naming(Names::all(args.homes))?
    }
    .with_evacuation_options(args.bounds.options());
    limit::expand_all(&context.client, &mut request.link_limits).await?;
    let asks = !args.yes && confirm::can_ask(context.output);
    if asks || args.dry_run {
        let plan = RestoreEvacuationRequest { validate_only: true, ..request.clone() };
        let Some(plan) = send(context, plan).await? else {
            return Ok(evacuate::nothing_to_move(context));
        };
        if args.dry_run {
            return Ok(show(context, &plan));
        }
        print::note(render::plan::preview(&plan));
        if !plan.blocked.is_empty() {
            evacuate::suggest_skipping(&plan);
            return Ok(Code::NotFeasible);
        }
        confirm::ask("Start?")?;
    }
    let Some(answer) = send(context, request).await? else {
        return Ok(evacuate::nothing_to_move(context));
    };
    let evacuation = answer.evacuation;
    if !asks {
        super::tell_uncordoned(&answer.uncordoned_hosts, false);
        super::warn_of_checks(&answer.warned);
        super::warn(&answer.warnings);
    }
    // Whoever waits gets them with the result.
    if !asks && args.wait.follow.detach && !evacuation.staying.is_empty() {
        print::note(render::plan::staying(&evacuation.staying));
    }
    evacuate::follow(context, &evacuation, &evacuation.staying, &args.wait.follow).await
}

/// A request for one evacuation, or for racks and hosts.
fn naming(homes: Vec<String>) -> Result<RestoreEvacuationRequest, Failure> {
    let is_evacuation = |name: &String| name.parse::<EvacuationId>().is_ok();
    let is_other_work =
        |name: &&String| name.parse::<MigrationId>().is_ok() || name.parse::<BatchId>().is_ok();
    if let Some(other) = homes.iter().find(is_other_work) {
        return Err(Failure::Evacuation(other.clone()));
    }
    match &homes[..] {
        [id] if is_evacuation(id) => {
            Ok(RestoreEvacuationRequest { id: id.clone(), ..Default::default() })
        }
        all if all.iter().any(is_evacuation) => {
            Err(Failure::Usage("name one evacuation, or only racks and hosts".to_owned()))
        }
        _ => Ok(RestoreEvacuationRequest { homes, ..Default::default() }),
    }
}

/// None if no VM is away.
async fn send(
    context: &Context,
    request: RestoreEvacuationRequest,
) -> Result<Option<Plan>, Failure> {
    match context.client.restore(request).await {
        Err(why) if why.reason() == Some(Reason::NothingToMove) => Ok(None),
        answer => Ok(Some(answer?)),
    }
}

fn show(context: &Context, plan: &Plan) -> Code {
    let Plan { evacuation, blocked, warned, .. } = plan;
    let code = match (blocked.is_empty(), evacuation.staying.is_empty()) {
        (false, _) => Code::NotFeasible,
        (true, false) => Code::Incomplete,
        (true, true) => Code::Done,
    };
    context.print(
        || render::plan::preview(plan),
        || {
            super::warn(&plan.warnings);
            let mut evacuation = evacuation.clone();
            evacuation.left_out.append(&mut evacuation.staying);
            render::json::plan(&evacuation, [blocked, warned], None, None, code)
        },
    );
    evacuate::suggest_skipping(plan);
    code
}
