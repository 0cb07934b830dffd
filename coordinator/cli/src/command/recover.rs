//! Command `recover`.

use std::time::Instant;

use rackferry_model::protection::{Recovery, RestartState};
use rackferry_proto::{Reason, refuse};
use rackferry_text::list::Names;

use super::{Context, protection::POLL};
use crate::{
    args::Recover,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Recover) -> Result<Code, Failure> {
    let Recover { host, to, force, follow } = args;
    let began = Instant::now();
    context.client.recover(&host, Names::all(to), force).await?;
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
