//! Commands `plan` and `apply`.

use std::path::PathBuf;

use rackferry_client::{v1::CreateEvacuationRequest, view::Evacuation};

use super::{Context, evacuate, request_id, simulate};
use crate::{
    args::{Apply, Plan},
    exit::{Code, Failure},
    plan_file, render,
};

pub async fn plan(context: &Context, args: Plan) -> Result<Code, Failure> {
    let id = request_id(None);
    let path = args.out.unwrap_or_else(|| PathBuf::from(format!("plan-{}.json", &id[..8])));
    let options = args.what.how.options();
    let request = args.what.request(id);
    let ask = CreateEvacuationRequest { validate_only: true, ..request.clone() };
    let Some(answer) = evacuate::create(context, ask).await? else { return Ok(Code::Done) };
    let evacuation = answer.evacuation;
    let (blocked, warned) = (answer.blocked, answer.warned);
    // Without migrations of its own the evacuation only waits for those of balancers that are under
    // way.
    let waits = blocked.is_empty() && evacuation.vms.is_empty();
    let simulated = if args.simulate && blocked.is_empty() && !waits {
        Some(simulate::run(context, &request, options, &evacuation, args.host_speed).await?)
    } else {
        None
    };
    let file = if blocked.is_empty() && !waits {
        plan_file::Plan::new(request, options, &evacuation).write(&path, args.force)?;
        Some(path.display().to_string())
    } else {
        None
    };
    let saved = || {
        match &file {
        Some(file) => format!("\nSaved {file}. Start it with: rackferry apply {file}"),
        None if waits && !evacuation.definitions.is_empty() => {
            "\nNo plan was saved: only domains that are shut off move. Move them with: rackferry evacuate"
                .to_owned()
        }
        None if waits => {
            "\nNo plan was saved: only backups and VMs that are already leaving remain. Finish with: rackferry evacuate"
                .to_owned()
        }
        None => String::new(),
    }
    };
    let Evacuation { left_out, remaining, silent_hosts, .. } = &evacuation;
    let empties = left_out.is_empty() && remaining.is_empty() && silent_hosts.is_empty();
    let code = match (&file, empties) {
        (None, _) if !waits => Code::NotFeasible,
        (_, true) => Code::Done,
        (_, false) => Code::Incomplete,
    };
    context.print(
        || {
            let why =
                if args.explain { render::forecast::explain(&evacuation) } else { String::new() };
            let simulated = simulated.as_ref().map(render::trace::simulated).unwrap_or_default();
            let others = render::plan::without_blocked(&evacuation, &blocked);
            let others =
                if others.is_empty() { others } else { format!("\n{}", others.trim_end()) };
            render::plan::screen(&evacuation, &blocked, &[])
                + &render::plan::warnings(&warned)
                + &others
                + &why
                + &simulated
                + &saved()
        },
        || {
            render::json::plan(
                &evacuation,
                [&blocked, &warned],
                simulated.as_ref(),
                file.as_deref(),
                code,
            )
        },
    );
    Ok(code)
}

pub async fn apply(context: &Context, args: Apply) -> Result<Code, Failure> {
    let plan = plan_file::Plan::read(&args.file)?;
    evacuate::start(context, plan.request(), &args.follow).await
}
