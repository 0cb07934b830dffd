//! `status --watch`: snapshots of an evacuation until it has ended.

use std::time::Duration;

use rackferry_client::{
    ending, v1,
    view::{Evacuation, Staying},
    watch,
};
use rackferry_text::print;

use super::{
    Context,
    follow::{Next, follow},
};
use crate::{
    args::Output,
    exit::{Code, Failure},
    progress::Progress,
    render,
};

/// When a watch of an evacuation ends, unless its timeout passes first.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Until {
    End,
    /// The evacuation's deadline, or its end if that comes first.
    Deadline,
}

/// Shows the progress of an evacuation, then its outcome. `staying` are VMs that it leaves out.
pub async fn show(
    context: &Context,
    id: &str,
    staying: &[Staying],
    timeout: Option<Duration>,
    until: Until,
) -> Result<Code, Failure> {
    let mut progress = Progress::new(context.shown());
    let work = watch::Evacuation(id.to_owned());
    let last = follow(context, work, timeout, async |snapshot| {
        progress.show(snapshot);
        if ending::is_over(snapshot) || until == Until::Deadline && snapshot.overdue {
            return Next::Ends;
        }
        context.print_snapshot(|| render::json::evacuation(snapshot, staying, Code::StillRunning));
        if ending::is_stuck(snapshot) { Next::Stuck } else { Next::GoesOn }
    });
    let last = last.await?;
    progress.finish();
    let mut evacuation = last.unwrap_or_else(|| unseen(id));
    let (code, staying) = ending_now(context, &mut evacuation, staying).await?;
    let sources = sources_now(context, &evacuation, code).await;
    let text = || {
        if ending::is_over(&evacuation) {
            render::evacuation::outcome(&evacuation) + &sources
        } else if ending::is_stuck(&evacuation) {
            render::evacuation::stuck(&evacuation)
        } else if until == Until::Deadline && evacuation.overdue {
            render::evacuation::troubles(&evacuation) + &render::evacuation::overdue(&evacuation)
        } else {
            render::evacuation::troubles(&evacuation) + &render::follow::goes_on(&evacuation.id)
        }
    };
    context.print(text, || render::json::evacuation(&evacuation, &staying, code));
    Ok(code)
}

/// The exit code of an evacuation, and the VMs that it leaves behind: `staying`, or else those that
/// have come since its end. Sources that may have been switched off become its `silent_hosts`.
pub async fn ending_now(
    context: &Context,
    evacuation: &mut Evacuation,
    staying: &[Staying],
) -> Result<(Code, Vec<Staying>), Failure> {
    match ending::of_evacuation(evacuation) {
        Code::Done if staying.is_empty() => {
            let Evacuation { staying: come, silent_hosts, .. } =
                context.client.ask_sources(&evacuation.id).await?;
            evacuation.silent_hosts = silent_hosts;
            if come.is_empty() {
                // Whoever reads the code may cut the power next.
                let is_known = evacuation.silent_hosts.is_empty();
                return Ok((if is_known { Code::Done } else { Code::Incomplete }, come));
            }
            print::note(render::left::since_end(&come));
            Ok((Code::Incomplete, come))
        }
        Code::Done => Ok((Code::Incomplete, staying.to_vec())),
        code => Ok((code, staying.to_vec())),
    }
}

/// What a result says last: whether the sources are empty and cordoned now.
pub async fn sources_now(context: &Context, evacuation: &Evacuation, code: Code) -> String {
    let is_told = context.output == Output::Table && evacuation.restores.is_none();
    if !is_told || !ending::is_over(evacuation) {
        return String::new();
    }
    // Somebody may have lifted the cordon while it ran.
    let hosts = context.client.hosts("").await.unwrap_or_else(|why| {
        super::warn([format!("it is not known whether the sources are cordoned: {why}")]);
        Vec::new()
    });
    render::left::sources(evacuation, code == Code::Done, &hosts)
}

/// An evacuation of which no snapshot came in time.
fn unseen(id: &str) -> Evacuation {
    let state = v1::EvacuationState::Running.into();
    v1::Evacuation { id: id.to_owned(), state, ..Default::default() }.into()
}
