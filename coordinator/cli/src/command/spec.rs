//! Commands `vm spec` and `vm accept-spec`.

use std::collections::BTreeMap;

use rackferry_client::{rpc, v1::AcceptVmSpecRequest};
use rackferry_model::ProblemCode;
use rackferry_text::print;

use super::{Context, confirm, some_vms};
use crate::{
    args::SomeVms,
    exit::{Code, Failure},
    render,
};

pub async fn show(context: &Context, vm: String) -> Result<Code, Failure> {
    let detail = context.client.vm(&vm).await?;
    context.print(|| render::spec::file(&detail), || render::spec::json(&detail));
    Ok(Code::Done)
}

pub async fn accept(context: &Context, asked: SomeVms, yes: bool) -> Result<Code, Failure> {
    let changed = async |host: &str| {
        let mut problems = context.client.problems().await?;
        problems.retain(|it| {
            it.code == ProblemCode::VmSpecChanged
                && (host.is_empty() || it.host.as_deref() == Some(host))
        });
        Ok(problems.into_iter().filter_map(|it| it.vm).collect())
    };
    let names = some_vms::names(context, &asked, changed).await?;
    let mut shown = BTreeMap::new();
    let mut unknown = BTreeMap::new();
    for vm in &names {
        match context.client.vm(vm).await {
            Err(error) if error.code() == Code::Usage => drop(unknown.insert(vm.as_str(), error)),
            detail => drop(shown.insert(vm.as_str(), detail?)),
        }
    }
    let differences: Vec<_> = shown
        .iter()
        .filter_map(|(vm, it)| Some(format!("{vm}: {}", render::spec::difference(it)?)))
        .collect();
    if !yes && !differences.is_empty() {
        print::note(differences.join("\n\n"));
        confirm::ask("Accept?")?;
    }
    let mut accept = async |vm: &str| {
        unknown.remove(vm).map_or(Ok(()), Err)?;
        // If the agent reports something else by now, nothing is accepted.
        let spec_toml = shown[vm].specs.reported_toml.clone().unwrap_or_default();
        let request = AcceptVmSpecRequest { vm: vm.to_owned(), spec_toml };
        rpc!(context.client, inventory.accept_vm_spec, request).await?;
        Ok(render::spec::accepted(&shown[vm]))
    };
    let Some(vm) = some_vms::only(&asked, &names) else {
        return some_vms::each(context, &names, accept).await;
    };
    let text = accept(vm).await?;
    let now = context.client.vm(vm).await?;
    context.print(|| text, || render::spec::json(&now));
    Ok(Code::Done)
}
