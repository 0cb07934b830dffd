//! Command `recover`.

use std::time::Instant;

use rackferry_model::protection::{Recovery, Restart, RestartState};
use rackferry_model::{
    Phase,
    view::{Migration, Received},
};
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
    let migrations = context.client.migrations(true).await?;
    let stranded = Vec::from_iter(migrations.iter().filter_map(|it| stranded(it, &host)));
    context.client.recover(&host, Names::all(to), force).await?;
    loop {
        let Recovery { over, not_fenced, mut restarts } = context.client.recovery(&host).await?;
        restarts.extend_from_slice(&stranded);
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

/// A VM that needs pages of the host. It belongs to its target, so no recovery restarts it.
fn stranded(migration: &Migration, host: &str) -> Option<Restart> {
    let Migration { id, vm, source_host, target_host, phase, .. } = migration;
    let lacks_pages = matches!(phase.0, Some(Phase::PostCopy | Phase::PostCopyPaused));
    (lacks_pages && source_host == host).then(|| Restart {
        vm: vm.clone(),
        state: Received(Some(RestartState::Failed)),
        host: None,
        reason: format!("it was in post-copy: once {id} has failed, start it on {target_host}"),
    })
}
