//! Commands `protect`, `unprotect`, `failover` and `protection list`.

use std::time::{Duration, Instant};

use rackferry_client::{ProtectOptions, rpc};
use rackferry_model::protection::{Protection, ProtectionState};
use rackferry_proto::{Reason, convert, refuse, v1};
use rackferry_text::{list::Names, print};

use super::Context;
use crate::{
    args::{Failover, Follow, Protect, Unprotect},
    exit::{Code, Failure},
    render,
};

pub(super) const POLL: Duration = Duration::from_millis(200);

pub async fn protect(context: &Context, args: Protect) -> Result<Code, Failure> {
    let Protect { vm, to, mode, budget, follow } = args;
    let options = ProtectOptions { targets: Names::all(to), mode, budget_percent: budget };
    let before = context.client.protections(&vm).await?.pop();
    if before.is_none() {
        warn_of_limits(context, &vm, &options).await?;
    }
    context.client.protect(&vm, options).await?;
    let (view, code) = wait_while(context, &vm, ProtectionState::Seeding, &follow).await?;
    if view.reason.is_empty() {
        return Ok(show(context, &[view], code));
    }
    match before.and_then(|before| before.mode.0) {
        None => context.client.unprotect(&vm, false).await?,
        Some(before) if mode.is_some_and(|mode| mode != before) => {
            print::note(format_args!("VM {vm} returns to {before} mode."));
            let options = ProtectOptions { mode: Some(before), ..Default::default() };
            context.client.protect(&vm, options).await?;
        }
        Some(_) => print::note(format_args!("VM {vm} has no backup now; this is retried.")),
    }
    Err(refused(format!("VM {vm} cannot be protected: {}", view.reason)))
}

/// Prints what `check --protect` warns of. Whatever blocks the VM, the protection itself refuses.
async fn warn_of_limits(
    context: &Context,
    vm: &str,
    options: &ProtectOptions,
) -> Result<(), Failure> {
    let request = v1::CheckVmsRequest {
        places: vec![vm.to_owned()],
        targets: options.targets.clone(),
        protect: true,
        mode: options.mode.map(v1::ProtectionMode::from).unwrap_or_default().into(),
        ..Default::default()
    };
    let unchecked = |why: &dyn std::fmt::Display| {
        print::note(format_args!("The limits of protecting VM {vm} are not checked: {why}"));
    };
    match rpc!(context.client, checks.check_vms, request).await {
        Ok(answer) if answer.of_protection => super::warn_of_checks(&convert::all(answer.vms)),
        Err(error) if error.code() == Code::Unreachable => return Err(error.into()),
        // `protect` explains a wrong name better.
        Err(error) if error.code() == Code::Usage => {}
        Ok(_) => unchecked(&"the coordinator is too old for that"),
        Err(error) => unchecked(&error),
    }
    Ok(())
}

pub async fn unprotect(context: &Context, args: Unprotect) -> Result<Code, Failure> {
    context.client.unprotect(&args.vm, args.force).await?;
    let json = || render::protection::json(&[], Code::Done);
    context.print(|| format!("VM {} is not protected.", args.vm), json);
    Ok(Code::Done)
}

pub async fn fail_over(context: &Context, args: Failover) -> Result<Code, Failure> {
    let Failover { vm, force, follow } = args;
    // Without a backup the coordinator explains what is wrong.
    let before = context.client.protections(&vm).await?.pop();
    if let Some(before) = before.as_ref().filter(|_| force) {
        warn_of_loss(before);
    }
    let backup = before.and_then(|view| view.backup_host);
    let backup_host = backup.map(|host| host.to_string()).unwrap_or_default();
    context.client.fail_over(&vm, &backup_host, force).await?;
    let (view, code) = wait_while(context, &vm, ProtectionState::FailingOver, &follow).await?;
    if view.state.0 != Some(ProtectionState::FailingOver) {
        if view.host.as_str() != backup_host {
            return Err(refused(format!("VM {vm} stays on {}: {}", view.host, view.reason)));
        }
        print::note(format_args!("VM {vm} is now on {}.", view.host));
    }
    Ok(show(context, &[view], code))
}

/// A healthy primary hands over without loss, also with `--force`.
fn warn_of_loss(Protection { vm, host, state, checkpoint_age_ms, .. }: &Protection) {
    if let Some(age_ms) = checkpoint_age_ms.filter(|_| state.0 == Some(ProtectionState::Unknown)) {
        print::note(format_args!(
            "The last checkpoint of VM {vm} is {} s old. A failover loses what the VM has done on \
             {host} since; `rackferry doctor` then names any old disks that may have such writes.",
            age_ms / 1000
        ));
    }
}

pub async fn list(context: &Context) -> Result<Code, Failure> {
    Ok(show(context, &context.client.protections("").await?, Code::Done))
}

/// Also ends at the first failure, which a retry would hide.
async fn wait_while(
    context: &Context,
    vm: &str,
    state: ProtectionState,
    follow: &Follow,
) -> Result<(Protection, Code), Failure> {
    let began = Instant::now();
    loop {
        let gone = || refused(format!("VM {vm} was unprotected or removed meanwhile"));
        let view = context.client.protections(vm).await?.pop().ok_or_else(gone)?;
        // A seeding whose primary is silent continues, or fails soon.
        let is_stalled = state == ProtectionState::Seeding
            && view.state.0 == Some(ProtectionState::Unknown)
            && !view.reason.is_empty();
        let view = if is_stalled { Protection { reason: String::new(), ..view } } else { view };
        if follow.detach || !is_stalled && view.state.0 != Some(state) || !view.reason.is_empty() {
            return Ok((view, Code::Done));
        }
        if follow.timeout.is_some_and(|limit| began.elapsed() >= limit) {
            return Ok((view, Code::StillRunning));
        }
        tokio::time::sleep(POLL).await;
    }
}

fn show(context: &Context, all: &[Protection], code: Code) -> Code {
    context.print(|| render::protection::list(all), || render::protection::json(all, code));
    code
}

fn refused(why: String) -> Failure {
    refuse(Reason::ProtectionRefused, why).into()
}
