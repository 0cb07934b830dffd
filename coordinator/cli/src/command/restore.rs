//! Command `restore`.

use rackferry_model::EvacuationId;
use rackferry_proto::v1::RestoreEvacuationRequest;
use rackferry_text::print;

use super::{Context, confirm, evacuate, request_id};
use crate::{
    args::Restore,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Restore) -> Result<Code, Failure> {
    if args.evacuation.parse::<EvacuationId>().is_err() {
        return Err(Failure::Evacuation(args.evacuation));
    }
    let request = RestoreEvacuationRequest {
        id: args.evacuation,
        options: Some(args.how.options().into()),
        request_id: request_id(args.wait.request_id),
        ..Default::default()
    };
    let asks = !args.yes && confirm::can_ask(context.output);
    if asks {
        let plan = RestoreEvacuationRequest { validate_only: true, ..request.clone() };
        let plan = context.client.restore(plan).await?;
        print::note(render::plan::preview(&plan));
        if !plan.blocked.is_empty() {
            return Ok(Code::NotFeasible);
        }
        confirm::ask("Start?")?;
    }
    let answer = context.client.restore(request).await?;
    let evacuation = answer.evacuation;
    if !asks {
        super::warn_of_checks(&answer.warned);
    }
    if !asks && !evacuation.staying.is_empty() {
        print::note(render::plan::staying(&evacuation.staying));
    }
    evacuate::follow(context, &evacuation, &evacuation.staying, &args.wait.follow).await
}
