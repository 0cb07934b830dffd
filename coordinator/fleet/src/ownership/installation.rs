//! Installations of agents: only one may speak for a host.
//!
//! What an agent does not list proves that it is gone only if the agent would know of it. One that
//! was cloned with the name and the certificate of another host does not, nor does one with a new
//! state directory. So a host's first installation is written down, and another one is refused
//! until the host is declared dead, or is silent and has nothing to lose.

use std::sync::Arc;

use rackferry_model::{Generation, HostName, Installation, control::Hello};

use super::leftovers;
use crate::{
    records::{HostRecord, MigrationRecord, Moment, Recovery, RecoveryStage},
    refusal::Refusal,
    state::{State, audit},
};

/// How long an installation that is not heard counts as there, in nanoseconds: it dials again
/// within seconds.
const THERE_NS: u64 = 60_000_000_000;

/// Lets an agent speak for its host, or says why not; then what is known of the host stays as
/// it is.
pub(crate) fn admit(state: &mut State, hello: &Hello, now: Moment) -> Result<(), Refusal> {
    let Some(record) = state.store.host(&hello.host) else { return Ok(()) };
    let known = record.installation.as_ref().zip(hello.installation.as_ref());
    let same = known.is_none_or(|(known, this)| known == this);
    let refusal = match (same, record.declared_dead) {
        (true, false) | (false, true) => return Ok(()),
        (true, true) if record.recovery.as_deref().is_some_and(lets_return) => return Ok(()),
        // Also one that does not say which it is may be the one that was declared dead.
        (true, true) => Refusal::DeclaredDead(hello.host.clone()),
        (false, false) if planted!(state, ClonesAdmitted) => return Ok(()),
        (false, false) if is_vacant(state, &hello.host, now) => return Ok(()),
        (false, false) => Refusal::Installation(hello.host.clone()),
    };
    let this = hello.installation.clone().unwrap_or_else(|| Installation::new("unnamed"));
    let seen = state.reports.refused_installations.insert(hello.host.clone(), (this.clone(), now));
    if seen.is_none_or(|(before, at)| before != this || now.since(at) > THERE_NS) {
        state.note(true, format!("refused an agent with installation {this}: {refusal}"));
        state.begin(now);
        audit::refused_agent(state, &hello.host, &refusal);
    }
    Err(refusal)
}

/// Only a connected agent can show, and remove, what its host has started a second time.
fn lets_return(recovery: &Recovery) -> bool {
    recovery.stage == RecoveryStage::Fenced && recovery.is_over()
}

/// An agent of this installation was admitted.
pub(super) fn end_recovery(host: &mut HostRecord, installation: Option<&Installation>) {
    let Some(recovery) = host.recovery.as_mut().map(Arc::make_mut) else { return };
    if recovery.stage == RecoveryStage::Fencing {
        recovery.stage = RecoveryStage::NotFenced("its agent is back".into());
    } else if installation != host.installation.as_ref() {
        host.recovery = None;
    } else if recovery.stage == RecoveryStage::Fenced {
        recovery.stage = RecoveryStage::Returned;
        // The host knows all VMs that it still owns.
        host.lost_up_to = Generation::default();
    }
}

/// Whether a host was installed anew, for all that is known: its agent is silent, and had
/// neither VMs nor a copy of one that another installation would have to know of.
fn is_vacant(state: &State, host: &HostName, now: Moment) -> bool {
    let silent = state.reports.silent_since.get(host);
    let index = state.store.index();
    let takes_part = |one: &MigrationRecord| one.source == *host || one.target == *host;
    silent.is_some_and(|&since| now.since(since) > THERE_NS)
        && index.vms_of_host(host).next().is_none()
        && !state
            .store
            .migrations()
            .values()
            .any(|one| takes_part(one) && (one.is_active() || leftovers::is_loss(state, one.id)))
}

/// Hosts that another installation than theirs wants to speak for.
pub(crate) fn refused_installations(
    state: &State,
) -> impl Iterator<Item = (&HostName, &Installation)> {
    let there = |at: Moment| state.now.since(at) <= THERE_NS;
    let refused_installations = state.reports.refused_installations.iter();
    refused_installations
        .filter(move |(_, (_, at))| there(*at))
        .map(|(host, (this, _))| (host, this))
}
