//! Commands `host declare-dead`, `host forget` and `vm forget`.

use rackferry_client::{Error, rpc};
use rackferry_model::Condition;
use rackferry_proto::v1::{DeclareHostDeadRequest, ForgetHostRequest, ForgetVmRequest};
use rackferry_text::print;

use super::{Context, confirm, some_vms};
use crate::{
    args::SomeVms,
    exit::{Code, Failure},
    render,
};

pub async fn declare_dead(context: &Context, host: String, yes: bool) -> Result<Code, Failure> {
    let hosts = context.client.hosts("").await?;
    let known = hosts.iter().find(|known| known.name == host);
    // Said again, it must not be taken for the installation that has taken the place.
    let installation_id = known.map(|known| known.installation_id.clone()).unwrap_or_default();
    let renamed = hosts.iter().find(|other| {
        other.name != host
            && !installation_id.is_empty()
            && other.installation_id == installation_id
    });
    if let Some(new) = renamed.filter(|_| !yes) {
        print::note(format_args!(
            "{host} and {0} have the same installation. If {host} was renamed, its VMs run on and go over to {0}.\n\
             If one is a clone of the other, power the clone off first: its VMs would run twice.",
            new.name
        ));
        confirm::type_name(&host)?;
    } else if !yes {
        print::note(format_args!(
            "{host} must be powered off for good: VMs still running there could run twice.\n\
             VMs that were moving to it and may have run there are lost, even if a stopped copy is left."
        ));
        confirm::type_name(&host)?;
    }
    let request = DeclareHostDeadRequest { host, installation_id };
    let answer = rpc!(context.client, inventory.declare_host_dead, request).await?;
    let host = answer.host.ok_or(Error::Answer("host"))?.into();
    let hosts = std::slice::from_ref(&host);
    let new = renamed.map(|new| new.name.as_str());
    context.print(|| render::site::declared_dead(&host, new), || render::json::hosts(hosts));
    Ok(Code::Done)
}

pub async fn forget_host(context: &Context, host: String) -> Result<Code, Failure> {
    let request = ForgetHostRequest { host };
    rpc!(context.client, inventory.forget_host, request.clone()).await?;
    context.print(|| render::site::forgotten(&request.host), || render::json::hosts(&[]));
    Ok(Code::Done)
}

pub async fn forget_vms(context: &Context, asked: SomeVms, yes: bool) -> Result<Code, Failure> {
    let dead = async |host: &str| {
        let vms = context.client.vms("", host).await?.into_iter();
        Ok(vms.filter(|vm| vm.condition == Condition::Dead).map(|vm| vm.name).collect())
    };
    let names = some_vms::names(context, &asked, dead).await?;
    if !yes && asked.names.is_empty() && !names.is_empty() {
        names.iter().for_each(print::note);
        confirm::ask("Forget these dead VMs, and their specs?")?;
    }
    let forget = async |vm: &str| {
        rpc!(context.client, inventory.forget_vm, ForgetVmRequest { vm: vm.to_owned() }).await?;
        Ok(render::site::forgotten(vm))
    };
    let Some(vm) = some_vms::only(&asked, &names) else {
        return some_vms::each(context, &names, forget).await;
    };
    let text = forget(vm).await?;
    context.print(|| text, || render::json::vms(&[]));
    Ok(Code::Done)
}
