//! Targets start VMs only with registered or accepted specs, and a registered spec changes only to
//! a text that the operator accepted.

use rackferry_fleet::{Change, Key, OwnerState, Record, VmName};

use crate::operator::{Request, vm_name};
use crate::world::World;

pub(super) fn check(world: &mut World, change: &Change) -> Option<String> {
    let Change::Put(Record::Vm(new)) = change else { return None };
    let before = match world.truth.records.get(&Key::Vm(new.name.clone())) {
        // `vm destroy` ends a registration. The log shows no removal if another host's VM of that name
        // is registered in the same turn.
        Some(Record::Vm(old))
            if old.owner != new.owner
                && world.watch.destroyed.remove(&(old.name.clone(), old.owner.clone()))
                && [old.standing, new.standing] == [OwnerState::Stable; 2] =>
        {
            None
        }
        Some(Record::Vm(old)) => old.spec.as_ref(),
        _ => None,
    };
    if before == new.spec.as_ref() {
        return None;
    }
    let Some(spec) = &new.spec else {
        return Some(format!("the spec of {} is not on record any more", new.name));
    };
    let accepted = |request: &Request| matches!(request, Request::AcceptSpec(vm, seen) if *vm == new.name && seen == spec.as_str());
    if before.is_some() && !world.operator.calls.iter().any(|call| accepted(&call.request)) {
        return Some(format!("{spec:?} is registered for {}, and was not accepted", new.name));
    }
    world.watch.specs.insert((new.name.clone(), spec.as_str().to_owned()));
    None
}

impl World {
    /// A target starts a VM.
    pub fn watch_started(&mut self, host: usize, vm: usize, spec: &str) {
        let with = (VmName::new(vm_name(vm)), spec.to_owned());
        if !self.watch.specs.contains(&with) {
            let name = &self.hosts[host].name;
            let what = format!("{name} starts v{vm} with \"{spec}\", which was never registered");
            self.violated("specs registered", what);
        }
    }
}
