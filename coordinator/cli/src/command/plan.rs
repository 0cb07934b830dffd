//! Commands `plan` and `apply`.

use std::path::PathBuf;

use rackferry_client::view::{self, Evacuation};

use super::{Context, evacuate, request_id, simulate};
use crate::{
    args::{Apply, Plan},
    exit::{Code, Failure},
    limit, plan_file, render,
};

pub async fn plan(context: &Context, args: Plan) -> Result<Code, Failure> {
    let id = request_id(None);
    let path = args.out.unwrap_or_else(|| PathBuf::from(format!("plan-{}.json", &id[..8])));
    let options = args.what.how.options();
    let mut request = args.what.request(id);
    limit::expand_all(&context.client, &mut request.link_limits).await?;
    evacuate::warn_of_verify(&request);
    let Some(plan) = context.client.plan(request.clone()).await?.view else {
        return Ok(evacuate::nothing_to_move(context));
    };
    let view::Plan { evacuation, blocked, warned, uncordoned_hosts, warnings } = plan;
    super::tell_uncordoned(&uncordoned_hosts, true);
    super::warn(warnings);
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
    let Evacuation { left_out, remaining, silent_hosts, .. } = &evacuation;
    let empties = left_out.is_empty() && remaining.is_empty() && silent_hosts.is_empty();
    let code = match (&file, empties) {
        (None, _) if !waits => Code::NotFeasible,
        (_, true) => Code::Done,
        (_, false) => Code::Incomplete,
    };
    context.print(
        || {
            let why = if args.explain {
                render::forecast::explain(&evacuation, options.post_copy)
            } else {
                String::new()
            };
            let simulated = simulated.as_ref().map(render::trace::simulated).unwrap_or_default();
            let others = render::plan::without_blocked(&evacuation, &blocked);
            let others =
                if others.is_empty() { others } else { format!("\n{}", others.trim_end()) };
            render::plan::screen(&evacuation, &blocked, &[])
                + &render::plan::warnings(&warned)
                + &others
                + &why
                + &simulated
                + &next_step(&evacuation, file.as_deref(), waits)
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

fn next_step(plan: &Evacuation, file: Option<&str>, waits: bool) -> String {
    let why = match file {
        Some(file) => return format!("\nSaved {file}. Start it with: rackferry apply {file}"),
        None if !waits => return String::new(),
        None if plan.definitions.is_empty() => {
            "only backups and VMs that are already leaving remain. Finish"
        }
        None => "only domains that are shut off move. Move them",
    };
    format!("\nNo plan was saved: {why} with: rackferry evacuate")
}

pub async fn apply(context: &Context, args: Apply) -> Result<Code, Failure> {
    let plan = plan_file::Plan::read(&args.file)?;
    let started = context.client.start(plan.request()).await?;
    evacuate::follow_started(context, started, &args.follow).await
}
