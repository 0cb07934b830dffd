//! Command `recover`.

use std::time::Instant;

use rackferry_client::rpc;
use rackferry_proto::{Reason, refuse, v1};
use rackferry_text::list::Names;

use super::{Context, protection::POLL};
use crate::{
    args::Recover,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Recover) -> Result<Code, Failure> {
    let (Recover { host, to, force, follow }, began) = (args, Instant::now());
    let request = v1::RecoverHostRequest { host: host.clone(), targets: Names::all(to), force };
    rpc!(context.client, protections.recover_host, request).await?;
    let request = v1::GetRecoveryRequest { host: host.clone() };
    loop {
        let v1::GetRecoveryResponse { over, not_fenced, restarts } =
            rpc!(context.client, protections.get_recovery, request.clone()).await?;
        if !not_fenced.is_empty() {
            let why = format!("{host} is not fenced, so nothing was restarted: {not_fenced}");
            return Err(refuse(Reason::VmMayRun, why).into());
        }
        let code = if over && restarts.iter().any(|it| it.state() == v1::RestartState::Failed) {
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
