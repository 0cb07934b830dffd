//! Registered specs: stored once; later reports of agents are compared with them and never passed
//! on.
//!
//! A host's word on its own VM is all there is when the VM is new. After that another word may be
//! an attacker's: the VM's next host would run it. So targets get the registered text, and a
//! difference waits for a person, unless it gives a domain nothing new ([`super::resources`]).

use super::resources::are_no_more;
use crate::{
    Effect, Fleet, HostName, Moment, Problem, ProblemCode, Refusal, RunState, SpecText, VmName,
    VmReport, view::problems::about,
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

impl Fleet {
    pub fn vm_specs(&self, name: &VmName) -> Result<VmSpecs, Refusal> {
        let record = self.store.vms().get(name).ok_or_else(|| Refusal::UnknownVm(name.clone()))?;
        let reported = self.listed_vm(&record.owner, name).map(|vm| vm.spec_toml.clone().into());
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
    /// The VM is not known, or moves; its agent is not connected, or reports another text, or none.
    /// Then nothing happens.
    pub fn accept_spec(
        &mut self,
        name: &VmName,
        seen: &str,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Result<HostName, Refusal> {
        let specs = self.vm_specs(name)?;
        if let Some(migration) = self.move_of(name) {
            return Err(Refusal::VmBusy { vm: name.clone(), migration });
        }
        if !self.ownership.agents().contains_key(&specs.host) {
            return Err(Refusal::Disconnected(specs.host));
        }
        let seen = match &specs.reported {
            Some(reported) if planted!(self, AcceptsUnseen) => reported.as_str(),
            _ => seen,
        };
        if specs.reported.as_deref() != Some(seen) {
            return Err(Refusal::SpecDiffers(name.clone(), specs.host));
        }
        self.begin(now);
        self.store.change_vm(name, |vm| vm.spec = Some(seen.into()));
        self.look_at_vm(name);
        self.note(
            false,
            format!("the spec of VM {name} was accepted as {} reports it", specs.host),
        );
        self.outbox.publish = true;
        self.finish(out);
        Ok(specs.host)
    }

    /// Registers what the owner reports, if nothing is registered, as in records of earlier
    /// versions, or if it gives a domain no new resource of a host.
    pub(crate) fn register_spec(&mut self, listed: &VmReport) {
        let Some(record) = self.store.vms().get(&listed.name) else { return };
        let reported = &listed.spec_toml;
        let is_free = |spec: &SpecText| spec != reported && are_no_more(spec, reported);
        if !reported.is_empty()
            && (record.spec.as_ref().is_none_or(is_free) || planted!(self, RegistersEachReport))
        {
            self.store.change_vm(&listed.name, |record| record.spec = Some(reported.clone()));
        }
    }

    /// What a target is told of how to start a VM.
    pub(crate) fn spec_for_target(&self, listed: &VmReport) -> String {
        let record = self.store.vms().get(&listed.name);
        let registered = record.and_then(|record| record.spec.clone());
        let registered = registered.filter(|_| !planted!(self, PassesReportedSpec));
        registered.unwrap_or_else(|| listed.spec_toml.clone()).into()
    }

    /// Whether a host that owns a VM reports another spec than the registered one.
    pub(crate) fn spec_differs(&self, host: &HostName, listed: &VmReport) -> bool {
        let lives = matches!(listed.run_state, RunState::Running | RunState::Paused);
        lives
            && !listed.spec_toml.is_empty()
            && self.store.vms().get(&listed.name).is_some_and(|record| {
                let other = |spec: &SpecText| *spec != listed.spec_toml;
                record.owner == *host && record.spec.as_ref().is_some_and(other)
            })
    }

    pub(crate) fn spec_problem(&self, host: &HostName, listed: &VmReport) -> Option<Problem> {
        if !self.spec_differs(host, listed) {
            return None;
        }
        let name = &listed.name;
        let registered = self.store.vms().get(name)?.spec.as_ref()?;
        let (cause, changed) = match other_machine(registered.as_str(), listed.spec_toml.as_str()) {
            Some((then, now)) => (
                format!("it was restarted with {now}, but its registered spec has {then}"),
                format!("if QEMU was updated on {host} before that"),
            ),
            None => (
                "its agent reports another spec than the registered one, which targets would use"
                    .to_owned(),
                "if its user has changed it".to_owned(),
            ),
        };
        let fix = format!(
            "compare both: rackferry vm spec {name}; {changed}: rackferry vm accept-spec {name}; otherwise {host} may \
             be compromised"
        );
        let kind = ProblemCode::VmSpecChanged;
        Some(Problem { vm: Some(name.clone()), ..about(kind, host, cause, fix) })
    }
}

/// The lines with the machine type, if nothing else differs: an agent pins the type that its QEMU
/// makes, and a newer QEMU makes a newer one of `q35`.
fn other_machine<'a>(registered: &'a str, reported: &'a str) -> Option<(&'a str, &'a str)> {
    if registered.lines().count() != reported.lines().count() {
        return None;
    }
    let mut others = registered.lines().zip(reported.lines()).filter(|(then, now)| then != now);
    let (then, now) = others.next().filter(|_| others.next().is_none())?;
    [then, now].iter().all(|line| line.starts_with("machine =")).then_some((then, now))
}
