//! Lists and details of VMs, hosts and racks.

use rackferry_model::{
    label::{doubts, selects},
    name::unknown_filters,
    view::Host,
};

use super::{Context, warn};
use crate::{
    exit::{self, Code, Failure},
    render,
};

pub async fn vms(
    context: &Context,
    rack: &str,
    host: &str,
    selector: &str,
) -> Result<Code, Failure> {
    if !selector.is_empty() {
        context.client.require(1, "selectors")?;
    }
    let mut vms = context.client.vms(rack, host).await?;
    if vms.is_empty() {
        let hosts = warn_of_unknown(context, rack, host).await?;
        if !hosts.is_empty() && hosts.iter().all(|host| host.manager_note.is_some()) {
            warn(["VMs of the manager may be missing; see rackferry doctor"]);
        }
    }
    if !selector.is_empty() {
        let is_all = rack.is_empty() && host.is_empty();
        let site = if is_all { &vms } else { &context.client.vms("", "").await? };
        warn(doubts(selector, site.iter().map(|vm| &vm.labels)));
    }
    vms.retain(|vm| selects(selector, &vm.labels));
    context.print(|| render::inventory::vms(&vms), || render::json::vms(&vms));
    Ok(Code::Done)
}

pub async fn hosts(context: &Context, rack: String) -> Result<Code, Failure> {
    let hosts = context.client.hosts(&rack).await?;
    if hosts.is_empty() {
        warn_of_unknown(context, &rack, "").await?;
    }
    context.print(|| render::inventory::hosts(&hosts), || render::json::hosts(&hosts));
    Ok(Code::Done)
}

/// A mistyped name must not look like an empty place. Returns all hosts.
async fn warn_of_unknown(context: &Context, rack: &str, host: &str) -> Result<Vec<Host>, Failure> {
    let hosts = context.client.hosts("").await?;
    warn(unknown_filters(hosts.iter().map(|it| (&*it.name, &*it.rack)), rack, host));
    Ok(hosts)
}

pub async fn host(context: &Context, name: &str) -> Result<Code, Failure> {
    let host = context.client.host(name).await?;
    let vms = context.client.vms("", name).await?;
    let mut problems = context.client.problems().await?;
    problems.retain(|problem| problem.host.as_deref() == Some(name));
    context.print(
        || render::inventory::host(&host, &vms, &problems),
        || render::json::host(&host, &vms, &problems),
    );
    Ok(exit::of_problems(&problems))
}

pub async fn rack(context: &Context, rack: String) -> Result<Code, Failure> {
    let detail = context.client.rack(&rack).await?;
    context.print(|| render::rack::detail(&detail), || render::json::done(&detail));
    Ok(Code::Done)
}

pub async fn vm(context: &Context, vm: String) -> Result<Code, Failure> {
    let detail = context.client.vm(&vm).await?;
    context.print(
        || render::vm::detail(&detail, context.client.now_unix_ms()),
        || render::json::vm(&detail),
    );
    Ok(exit::of_problems(&detail.problems))
}
