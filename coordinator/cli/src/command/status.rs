//! Command `status`.

use rackferry_client::ending;
use rackferry_model::PreparationId;

use super::{Context, watch};
use crate::{
    args::Status,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Status) -> Result<Code, Failure> {
    let Some(id) = args.evacuation else { return all(context, args.watch).await };
    if id.parse::<PreparationId>().is_ok() {
        return Err(Failure::Usage(format!("to see {id}, run: rackferry status")));
    }
    if args.watch {
        return watch::show(context, &id, &[], None, watch::Until::End).await;
    }
    let mut evacuation = context.client.evacuation(&id).await?;
    let (code, since_end) = watch::ending_now(context, &mut evacuation, &[]).await?;
    let mut lower = String::new();
    if !evacuation.evacuation_options.link_limits.is_empty() && !ending::is_over(&evacuation) {
        lower = render::site::lower_limits(&context.client.links().await?, &evacuation.id);
    }
    let sources = watch::sources_now(context, &evacuation, code).await;
    context.print(
        || {
            render::evacuation::detail(&evacuation, context.client.now_unix_ms())
                + &lower
                + &sources
        },
        || render::json::evacuation(&evacuation, &since_end, code),
    );
    Ok(code)
}

async fn all(context: &Context, watch_latest: bool) -> Result<Code, Failure> {
    let evacuations = context.client.evacuations().await?;
    if watch_latest {
        let active = evacuations.iter().rev().find(|one| !ending::is_over(one));
        if let Some(latest) = active {
            return watch::show(context, &latest.id, &[], None, watch::Until::End).await;
        }
    }
    // Earlier coordinators refuse the call.
    let protected = context.client.protections("").await.unwrap_or_default();
    let prepared = context.client.preparations().await?;
    context.print(
        || {
            render::evacuation::list(&evacuations)
                + &render::readiness::summary(&prepared, context.client.now_unix_ms())
                + &render::protection::summary(&protected)
        },
        || render::json::status(&evacuations, &prepared),
    );
    Ok(Code::Done)
}
