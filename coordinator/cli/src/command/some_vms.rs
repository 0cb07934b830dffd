//! One command for many VMs.

use std::collections::BTreeSet;

use rackferry_model::{counted, name::VMS_LIMIT};
use rackferry_text::{
    list::{count, expand},
    print,
};
use serde_json::json;

use super::Context;
use crate::{
    args::SomeVms,
    exit::{Code, Failure},
    render,
};

/// The VMs that are named, or those that `candidates` finds on a host (empty: on all).
pub async fn names(
    context: &Context,
    asked: &SomeVms,
    candidates: impl AsyncFn(&str) -> Result<Vec<String>, Failure>,
) -> Result<BTreeSet<String>, Failure> {
    if let Some(host) = &asked.host {
        context.client.host(host).await?;
    }
    if asked.names.is_empty() {
        return Ok(candidates(asked.host.as_deref().unwrap_or_default())
            .await?
            .into_iter()
            .collect());
    }
    let all: usize = asked.names.iter().map(|name| count(name).unwrap_or(1)).sum();
    if all > VMS_LIMIT {
        let why =
            format!("{all} names are more than the limit of {VMS_LIMIT}; use --all or --host");
        return Err(Failure::Usage(why));
    }
    let mut names = BTreeSet::new();
    for name in &asked.names {
        // The name of a domain may contain brackets.
        if !name.contains('[') || context.client.vm(name).await.is_ok() {
            names.insert(name.clone());
        } else {
            names.extend(expand(name).map_err(|why| Failure::Usage(format!("{name}: {why}")))?);
        }
    }
    Ok(names)
}

/// The one VM that is named. Its output has a form of its own.
pub fn only<'a>(asked: &SomeVms, names: &'a BTreeSet<String>) -> Option<&'a str> {
    names.first().map(String::as_str).filter(|name| asked.names == [*name])
}

/// Goes on after a refusal, and ends with the code of the first. `act` returns a line to print.
pub async fn each(
    context: &Context,
    names: &BTreeSet<String>,
    mut act: impl AsyncFnMut(&str) -> Result<String, Failure>,
) -> Result<Code, Failure> {
    let mut code = None;
    let mut lines = Vec::new();
    let mut results = Vec::new();
    for vm in names {
        let failure = act(vm).await.map(|line| lines.push(line)).err();
        results.push(json!({"vm": vm, "error": failure.as_ref().map(Failure::text)}));
        if let Some(failure) = failure {
            print::note(format_args!("{vm}: {}", failure.text()));
            code.get_or_insert(failure.code());
            if failure.code() == Code::Unreachable {
                break;
            }
        }
    }
    lines.push(format!("Done for {} of {}.", lines.len(), counted(names.len(), "VM")));
    let code = code.unwrap_or(Code::Done);
    context
        .print(|| lines.join("\n"), || render::json::resulting(code, json!({"results": results})));
    Ok(code)
}
