//! Commands `prepare` and `unprepare`.

use std::{collections::BTreeSet, time::Duration};

use rackferry_client::watch;
use rackferry_model::{preparation::PreparedState, view::Preparation};
use rackferry_proto::{Reason, v1};
use rackferry_text::list::Names;

use super::{
    Context,
    follow::{Next, follow},
    request_id,
};
use crate::{
    args::{Prepare, Unprepare},
    exit::{Code, Failure},
    limit,
    progress::Progress,
    render::{json, preparation as render},
    units::in_millis,
};

pub async fn prepare(context: &Context, args: Prepare) -> Result<Code, Failure> {
    // 0 stands for none in the message.
    let millis = |time: Option<Duration>| time.map_or(0, |time| in_millis(time).max(1));
    let request = v1::CreatePreparationRequest {
        sources: Names::all(args.sources),
        targets: Names::all(args.to),
        request_id: request_id(args.wait.request_id),
        link_limits: limit::of_each_link(&context.client, args.link_limit).await?,
        every_ms: millis(args.every),
        for_ms: millis(args.lasts),
        exclude: Names::all(args.exclude),
        selector: args.selector.unwrap_or_default(),
    };
    let (begun, warnings) = match context.client.prepare(request).await {
        Err(error) if error.reason() == Some(Reason::NothingToMove) => {
            context.print(|| "Nothing to prepare.".to_owned(), || render::json(None, Code::Done));
            return Ok(Code::Done);
        }
        answer => answer?,
    };
    super::warn(warnings);
    if args.wait.follow.detach {
        context.print(|| render::goes_on(&begun), || render::json(Some(&begun), Code::Done));
        return Ok(Code::Done);
    }
    wait(context, begun, args.wait.follow.timeout).await
}

/// Waits until each VM has been sent once, or has failed.
async fn wait(
    context: &Context,
    begun: Preparation,
    timeout: Option<Duration>,
) -> Result<Code, Failure> {
    let mut progress = Progress::new(context.shown());
    let mut tried = Tried::default();
    let after = async |snapshot: &Option<Preparation>| {
        let Some(one) = snapshot else { return Next::Ends };
        progress.show_preparation(one);
        if tried.see(one) != Code::StillRunning {
            return Next::Ends;
        }
        context.print_snapshot(|| render::json(Some(one), Code::StillRunning));
        Next::GoesOn
    };
    let latest = follow(context, watch::Preparation(begun.id.clone()), timeout, after).await;
    progress.finish();
    let Some(mut one) = latest?.unwrap_or_else(|| Some(begun.clone())) else {
        let ended = || format!("{} has ended before it was ready; see rackferry events", begun.id);
        context.print(ended, || render::json(None, Code::Cancelled));
        return Ok(Code::Cancelled);
    };
    let code = tried.see(&one);
    let listed = context.client.preparations().await?.into_iter().find(|it| it.id == one.id);
    one.forecast = listed.and_then(|it| it.forecast);
    context.print(|| render::outcome(&one, code), || render::json(Some(&one), code));
    Ok(code)
}

/// The VMs that were seen ready or failed. Refreshes and retries begin by themselves, so there may
/// be no moment at which no VM is being sent.
#[derive(Debug, Default)]
struct Tried(BTreeSet<String>);

impl Tried {
    /// The exit code, if the command ended with this snapshot.
    fn see(&mut self, one: &Preparation) -> Code {
        let mut is_whole = one.left_out.is_empty();
        for vm in &one.vms {
            let is_held = vm.fresh_unix_ms >= Some(one.created_unix_ms);
            let has_failed = vm.state == PreparedState::Failed;
            if has_failed || vm.state == PreparedState::Ready || is_held && one.every_ms.is_some() {
                self.0.insert(vm.vm.clone());
            }
            is_whole &= is_held && !has_failed;
        }
        if one.vms.iter().any(|vm| !self.0.contains(&vm.vm)) {
            Code::StillRunning
        } else if is_whole {
            Code::Done
        } else {
            Code::Incomplete
        }
    }
}

pub async fn unprepare(context: &Context, args: Unprepare) -> Result<Code, Failure> {
    let vms = context.client.unprepare(Names::all(args.sources)).await?;
    context.print(|| render::ended(vms.len()), || json::list("vms", &vms));
    Ok(Code::Done)
}

#[cfg(test)]
mod tests {
    use rackferry_model::view::{PreparationVm, Received, Staying};

    use super::*;
    use PreparedState::{Failed, Ready, Sending, Waiting};

    /// It was asked for at 100.
    fn of(vms: [(PreparedState, Option<u64>); 2]) -> Preparation {
        let vms = ["web", "db"].into_iter().zip(vms).map(|(vm, (state, fresh_unix_ms))| {
            let state = Received(Some(state));
            PreparationVm { vm: vm.to_owned(), state, fresh_unix_ms, ..Default::default() }
        });
        Preparation { created_unix_ms: 100, vms: vms.collect(), ..Default::default() }
    }

    #[test]
    fn content_from_before_the_command_is_not_ready() {
        let mut tried = Tried::default();
        assert_eq!(tried.see(&of([(Ready, Some(101)), (Waiting, Some(50))])), Code::StillRunning);
        assert_eq!(tried.see(&of([(Ready, Some(101)), (Ready, Some(102))])), Code::Done);
    }

    #[test]
    fn a_retry_does_not_hide_a_failure() {
        let mut tried = Tried::default();
        assert_eq!(tried.see(&of([(Failed, None), (Sending, None)])), Code::StillRunning);
        assert_eq!(tried.see(&of([(Sending, None), (Ready, Some(102))])), Code::Incomplete);
    }

    #[test]
    fn a_refresh_is_not_waited_for() {
        let both = of([(Sending, Some(101)), (Sending, Some(102))]);
        assert_eq!(Tried::default().see(&both), Code::StillRunning);
        assert_eq!(Tried::default().see(&Preparation { every_ms: Some(1), ..both }), Code::Done);
    }

    #[test]
    fn a_vm_that_is_left_out_makes_it_incomplete() {
        let ready = of([(Ready, Some(101)), (Ready, Some(102))]);
        let one = Preparation { left_out: vec![Staying::default()], ..ready };
        assert_eq!(Tried::default().see(&one), Code::Incomplete);
    }
}
