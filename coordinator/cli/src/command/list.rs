//! Commands `vm list`, `host list` and `host show`.

use rackferry_model::label::selects;
use rackferry_text::print;

use super::Context;
use crate::{
    exit::{Code, Failure},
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
    let hosts = if vms.is_empty() { context.client.hosts("").await? } else { Vec::new() };
    if !hosts.is_empty() && hosts.iter().all(|host| host.manager_note.is_some()) {
        print::note("warning: VMs of the manager may be missing; see rackferry doctor");
    }
    vms.retain(|vm| selects(selector, &vm.labels));
    context.print(|| render::inventory::vms(&vms), || render::json::vms(&vms));
    Ok(Code::Done)
}

pub async fn hosts(context: &Context, rack: String) -> Result<Code, Failure> {
    let hosts = context.client.hosts(&rack).await?;
    context.print(|| render::inventory::hosts(&hosts), || render::json::hosts(&hosts));
    Ok(Code::Done)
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
    Ok(crate::exit::of_problems(&problems))
}
