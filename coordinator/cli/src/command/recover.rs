//! Command `recover`.

use std::time::Instant;

use rackferry_model::protection::{Recovery, RestartState};
use rackferry_proto::{Reason, refuse, v1};
use rackferry_text::list::Names;

use super::{Context, protection::POLL};
use crate::{
    args::Recover,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Recover) -> Result<Code, Failure> {
    let Recover { host, to, force, as_saved, stays_off, follow } = args;
    let began = Instant::now();
    let targets = Names::all(to);
    let request =
        v1::RecoverHostRequest { host: host.clone(), targets, force, as_saved, stays_off };
    context.client.recover_with(request).await?;
    loop {
        let Recovery { over, not_fenced, restarts } = context.client.recovery(&host).await?;
        if let Some(not_fenced) = not_fenced {
            let why = format!("{host} is not fenced, so nothing was restarted: {not_fenced}");
            return Err(refuse(Reason::VmMayRun, why).into());
        }
        let code = if over && restarts.iter().any(|it| it.state == RestartState::Failed) {
            Code::Incomplete
        } else if over || follow.detach {
            Code::Done
        } else if follow.timeout.is_some_and(|limit| began.elapsed() >= limit) {
            Code::StillRunning
        } else {
            tokio::time::sleep(POLL).await;
            continue;
        };
        context.print(
            || render::recovery::list(&host, &restarts, over),
            || render::recovery::json(&restarts, code),
        );
        return Ok(code);
    }
}
