//! Command `events`: the event log.

use rackferry_client::{EventFilter, EventQuery, view::Event, watch};
use rackferry_text::print;

use super::{
    Context,
    follow::{Next, follow},
};
use crate::{
    args::Events,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Events) -> Result<Code, Failure> {
    let query = args.search.query(context.client.now_unix_ms()).map_err(Failure::Usage)?;
    let mut filter = context.client.event_filter(query.clone()).await?;
    let (events, latest) = context.client.events(&filter, args.limit).await?;
    // A name that was forgotten may still have events; one without any may be mistyped.
    if events.is_empty() {
        match are_known(context, &query).await {
            // The host or VM may be about to appear.
            Err(unknown) if args.follow => super::warn([unknown.text()]),
            known => known?,
        }
        super::warn(
            query.caller.iter().map(|caller| format!("no matching event has the caller {caller}")),
        );
    }
    // True while somebody reads.
    let print_each = |filter: &EventFilter, events: &[Event]| {
        let mut wanted = events.iter().filter(|event| filter.admits(event));
        wanted.all(|one| context.print(|| render::event::line(one), || render::json::event(one)))
    };
    if !args.follow {
        context.print(|| render::event::list(&events), || render::json::events(&events));
    } else if print_each(&filter, &events) {
        follow(context, watch::Events(latest), None, async |events| {
            // They may be of migrations that the filter does not know yet.
            match context.client.event_filter(query.clone()).await {
                Ok(newer) => filter = newer,
                Err(why) => print::note(format_args!("warning: events may be missing: {why}")),
            }
            if print_each(&filter, events) { Next::GoesOn } else { Next::Ends }
        })
        .await?;
    }
    Ok(Code::Done)
}

async fn are_known(context: &Context, query: &EventQuery) -> Result<(), Failure> {
    if let Some(host) = &query.host {
        context.client.host(host).await?;
    }
    if let Some(vm) = &query.vm {
        context.client.vm(vm).await?;
    }
    Ok(())
}
