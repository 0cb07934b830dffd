//! Registered specs: stored once; later reports of agents are compared with them and never passed
//! on.
//!
//! A host's word on its own VM is all there is when the VM is new. After that another word may be
//! an attacker's: the VM's next host would run it. So targets get the registered text, and a
//! difference waits for a person, unless it gives a domain nothing new ([`super::resources`]).

use rackferry_model::{
    HostName, RunState, VmName,
    control::{SpecText, VmReport},
};

use super::resources::are_no_more;
use crate::{
    refusal::Refusal,
    state::{Signal, State},
};

/// A VM's spec, as registered and as its owner's agent reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmSpecs {
    /// The host that owns the VM.
    pub host: HostName,
    /// What targets are given; none if no agent has told it yet.
    pub registered: Option<SpecText>,
    /// What the owner's agent says now; none if it does not list the VM, or does not know.
    pub reported: Option<String>,
}

pub(crate) fn vm_specs(state: &State, name: &VmName) -> Result<VmSpecs, Refusal> {
    let record = state.known_vm(name)?;
    let reported = state.listed_vm(&record.owner, name).map(|vm| vm.spec_toml.clone().into());
    Ok(VmSpecs {
        host: record.owner.clone(),
        registered: record.spec.clone(),
        reported: reported.filter(|text: &String| !text.is_empty()),
    })
}

/// Registers what the owner's agent reports, if that is still the text that a person has seen;
/// says whose agent that is.
///
/// # Errors
/// The VM is not known, or its move has begun; its agent is not connected, or reports another text,
/// or none. Then nothing happens.
pub(crate) fn accept_spec(
    state: &mut State,
    name: &VmName,
    seen: &str,
) -> Result<HostName, Refusal> {
    let specs = vm_specs(state, name)?;
    // A queued move has given its target no spec yet, and may be waiting for this one.
    if let Some(migration) = state.begun_move_of(name) {
        return Err(Refusal::VmBusy { vm: name.clone(), migration });
    }
    if !state.is_connected(&specs.host) {
        return Err(Refusal::Disconnected(specs.host));
    }
    let seen = match &specs.reported {
        Some(reported) if planted!(state, AcceptsUnseen) => reported.as_str(),
        _ => seen,
    };
    if specs.reported.as_deref() != Some(seen) {
        return Err(Refusal::SpecDiffers(name.clone(), specs.host));
    }
    state.store.change_vm(name, |vm| vm.spec = Some(seen.into()));
    state.raise(Signal::VmChanged(name.clone()));
    state.note(false, format!("the spec of VM {name} was accepted as {} reports it", specs.host));
    state.outbox.publish = true;
    Ok(specs.host)
}

/// Registers what the owner reports, if nothing is registered, as in records of earlier
/// versions, or if it gives a domain no new resource of a host.
pub(super) fn register_spec(state: &mut State, listed: &VmReport) {
    let Some(record) = state.store.vm(&listed.name) else { return };
    let reported = &listed.spec_toml;
    let is_free = |spec: &SpecText| spec != reported && are_no_more(spec, reported);
    if !reported.is_empty()
        && (record.spec.as_ref().is_none_or(is_free) || planted!(state, RegistersEachReport))
    {
        state.store.change_vm(&listed.name, |record| record.spec = Some(reported.clone()));
    }
}

/// What a target is told of how to start a VM.
pub(crate) fn spec_for_target(state: &State, listed: &VmReport) -> String {
    let record = state.store.vm(&listed.name);
    let registered = record.and_then(|record| record.spec.clone());
    let registered = registered.filter(|_| !planted!(state, PassesReportedSpec));
    registered.unwrap_or_else(|| listed.spec_toml.clone()).into()
}

/// Whether a host that owns a VM reports another spec than the registered one.
pub(crate) fn spec_differs(state: &State, host: &HostName, listed: &VmReport) -> bool {
    let lives = matches!(listed.run_state, RunState::Running | RunState::Paused);
    lives
        && !listed.spec_toml.is_empty()
        && state.store.vm(&listed.name).is_some_and(|record| {
            let other = |spec: &SpecText| *spec != listed.spec_toml;
            record.owner == *host && record.spec.as_ref().is_some_and(other)
        })
}
