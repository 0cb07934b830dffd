//! VMs that an evacuation leaves in place: excluded, or unable to move.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{HostName, RackName, VmName};

use super::{
    evacuate::{EvacuationRequest, Move},
    movable::{Immovable, movable},
    policy, ruling,
    selection::why_unwanted,
    survey::{self, Leaving},
    yielding,
};
use crate::{
    hosts::{capacity, rules},
    ownership::unmanaged,
    placement::{Member, Room, surplus},
    records::{StayCause, StayingVm},
    refusal::Refusal,
    state::State,
};

/// What an evacuation would do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Each VM that moves.
    pub moves: Vec<Move>,
    /// VMs of the sources that stay, by name.
    pub left_out: Vec<StayingVm>,
}

impl Plan {
    /// This plan without the moves of these VMs: they stay, each for its reason.
    #[must_use]
    pub fn without(mut self, blocked: impl IntoIterator<Item = (VmName, String)>) -> Self {
        let mut blocked: BTreeMap<VmName, String> = blocked.into_iter().collect();
        self.moves.retain(|step| {
            let Some(why) = blocked.remove(&step.vm) else { return true };
            let vm = step.vm.clone();
            let host = Some(step.source.clone());
            self.left_out.push(StayingVm::new(vm, host, why));
            false
        });
        self.left_out.sort_by(|a, b| a.vm.cmp(&b.vm));
        self
    }

    /// The VMs that stay.
    pub(crate) fn left_out_names(&self) -> BTreeSet<&VmName> {
        self.left_out.iter().map(|one| &one.vm).collect()
    }
}

/// VMs of an evacuation's sources.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sorted {
    /// Those that move.
    pub(crate) leaving: BTreeMap<VmName, Leaving>,
    /// The racks of those.
    pub(crate) racks: BTreeSet<RackName>,
    /// Those that stay.
    pub(crate) left_out: BTreeMap<VmName, StayingVm>,
    /// Those that cannot move and are not left out, each with the reason.
    pub(crate) blocked: BTreeMap<VmName, Refusal>,
}

impl Sorted {
    /// Takes out the members for which their groups leave no target.
    pub(super) fn drop_surplus(&mut self, rooms: &[Room], skip_blocked: bool) {
        let member = |Leaving { demand, .. }: &Leaving| {
            let quota = demand.rules.quota.clone()?;
            let fitting = rooms.iter().filter(|room| room.admit(demand).is_ok());
            let hosts = fitting.map(|room| room.host.clone()).collect();
            Some(Member { vm: demand.vm.clone(), quota, hosts })
        };
        let members = self.leaving.values().filter_map(member).collect();
        for (vm, why) in surplus(members) {
            let host = self.leaving.remove(&vm).map(|one| one.source);
            if skip_blocked {
                let cause = Some(StayCause::NoTarget);
                self.left_out.insert(vm.clone(), StayingVm { vm, host, why, cause });
            } else {
                self.blocked.insert(vm.clone(), Refusal::NotMovable(vec![(vm, why)]));
            }
        }
    }

    /// Refuses VMs that cannot move and are not left out: by what one cause says, if it keeps all
    /// of them.
    pub(crate) fn refuse(&self) -> Result<(), Refusal> {
        let mut causes = self.blocked.values();
        let Some(first) = causes.next() else { return Ok(()) };
        if !matches!(first, Refusal::NotMovable(_)) && causes.all(|cause| cause == first) {
            return Err(first.clone());
        }
        let why = |(vm, cause): (&VmName, &Refusal)| (vm.clone(), why_stuck(cause));
        Err(Refusal::NotMovable(self.blocked.iter().map(why).collect()))
    }
}

/// Why one VM cannot move, without its name.
fn why_stuck(cause: &Refusal) -> String {
    match cause {
        Refusal::NotMovable(vms) => vms.iter().map(|(_, why)| why.as_str()).collect(),
        Refusal::VmBusy { migration, .. } => format!("it takes part in {migration}"),
        other => other.to_string(),
    }
}

/// Adds the VMs of some of the sources.
pub(super) fn sort_out(
    state: &State,
    request: &EvacuationRequest,
    source_hosts: &[HostName],
    rooms: &[Room],
    sorted: &mut Sorted,
) {
    let options = &request.evacuation_options;
    for vm in state.owned_by(source_hosts) {
        let mut stays = |why: String, cause: Option<StayCause>| {
            let staying =
                StayingVm { vm: vm.name.clone(), host: Some(vm.owner.clone()), why, cause };
            sorted.left_out.insert(vm.name.clone(), staying);
        };
        if let Some(why) = why_unwanted(state, options, &vm.name) {
            stays(why.to_owned(), Some(StayCause::Unwanted));
            continue;
        }
        let targets = || rooms.iter().map(|room| &room.host);
        let demand = capacity::demand_among(state, &vm.name, vm.memory_bytes, targets());
        let nowhere = rules::against_all(state, &demand.rules, targets())
            .or_else(|| rules::all_closed(state, &vm.name, targets()))
            .or_else(|| ruling::over_limits(state, vm, targets(), &options.link_limits));
        let (verdict, cause) = match (movable(state, &vm.name), nowhere) {
            (Ok(None), Some(why)) => {
                let refusal = Refusal::NotMovable(vec![(vm.name.clone(), why)]);
                (Err(refusal), Some(StayCause::NoTarget))
            }
            (verdict, _) => (verdict, None),
        };
        match verdict {
            Ok(None) => {
                let leaving = Leaving {
                    disk_bytes: survey::disk_bytes(state, vm),
                    demand,
                    source: vm.owner.clone(),
                    rack: state.rack_of(&vm.owner),
                    manner: policy::manner(state, &vm.name, request.options),
                };
                if !sorted.racks.contains(&leaving.rack) {
                    sorted.racks.insert(leaving.rack.clone());
                }
                sorted.leaving.insert(vm.name.clone(), leaving);
            }
            // Nothing is left of a VM whose QEMU died; it does not keep the others.
            Ok(Some(Immovable::Dead)) => {}
            // The VM leaves by a balancer's wish; the evacuation waits for it.
            Err(Refusal::VmBusy { migration, .. })
                if yielding::can_be_adopted(state, migration) => {}
            stuck => {
                let refusal = match stuck {
                    Ok(why) => {
                        let why = why.map(|why| why.to_string()).unwrap_or_default();
                        Refusal::NotMovable(vec![(vm.name.clone(), why)])
                    }
                    Err(refusal) => refusal,
                };
                if options.skip_blocked {
                    stays(why_stuck(&refusal), cause);
                } else {
                    sorted.blocked.insert(vm.name.clone(), refusal);
                }
            }
        }
    }
}

/// A name with a typing error must not let a VM move that should stay.
pub(super) fn are_there(
    state: &State,
    exclude: &BTreeSet<VmName>,
    source_hosts: &[HostName],
) -> Result<(), Refusal> {
    let is_there = |vm: &&VmName| {
        let owner = state.store.vm(vm).map(|vm| &vm.owner);
        let mut hosts = owner.into_iter().chain(unmanaged::definitions_of(state, vm, None));
        hosts.any(|host| source_hosts.binary_search(host).is_ok())
    };
    let missing: Vec<VmName> = exclude.iter().filter(|vm| !is_there(vm)).cloned().collect();
    if missing.is_empty() { Ok(()) } else { Err(Refusal::NotOnSources(missing)) }
}
