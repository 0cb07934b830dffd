//! Check for VMs that are left on evacuated hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};

use crate::{
    End, EvacuationRecord, EvacuationRequest, Fleet, HostName, Listed, MigrationId,
    MigrationRecord, Plan, RackName, RunState, Stage, Standing, StayingVm, Stranger, VmName,
    VmReport,
};

/// What is on hosts that should be empty, as far as is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remains {
    /// VMs that run, are paused, unknown or shut off, or shall come there; QEMUs that no agent has
    /// started.
    pub vms: Vec<StayingVm>,
    /// Hosts whose list is not known: their agents are not connected.
    pub silent: Vec<HostName>,
}

impl Remains {
    /// The hosts are empty, and that is certain.
    pub fn is_empty(&self) -> bool {
        self.vms.is_empty() && self.silent.is_empty()
    }
}

impl fmt::Display for Remains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let vms = self.vms.iter().map(ToString::to_string);
        let silent = self.silent.iter().map(|host| format!("the agent of {host} is not connected"));
        let all: Vec<String> = vms.chain(silent).collect();
        f.write_str(&crate::refusal::shorten(&all))
    }
}

/// So many strangers of a host are named: the result of an evacuation is a record.
const NAMED: usize = 64;

impl Fleet {
    /// What hosts, and those of racks, have beside the VMs on record. A place that is a VM has
    /// nothing.
    pub fn strangers_on(&self, places: &[String]) -> Vec<Stranger> {
        self.hosts_among(places).iter().flat_map(|host| self.strangers_of(host)).collect()
    }

    /// The hosts that places name, alone or by their racks.
    pub(crate) fn hosts_among(&self, places: &[String]) -> BTreeSet<HostName> {
        let is_vm = |place: &str| self.store.vms().contains_key(&VmName::from(place));
        let places = places.iter().filter(|place| !is_vm(place));
        places
            .filter_map(|place| self.resolve(std::slice::from_ref(place)).ok())
            .flatten()
            .collect()
    }

    /// The same of one host, as part of its remains.
    fn strangers_left(&self, host: &HostName) -> Vec<StayingVm> {
        let all = self.strangers_of(host).into_iter();
        let mut all: Vec<StayingVm> = all.map(|one| one.staying).collect();
        if all.len() > NAMED {
            let vm = VmName::new(format!("{} more", all.len() - NAMED));
            all.truncate(NAMED);
            let why = "rackferry check lists them".to_owned();
            all.push(StayingVm { vm, host: Some(host.clone()), why });
        }
        all
    }

    /// What is on the sources of an evacuation. One that brings VMs back empties nothing.
    pub(crate) fn remains_of(&self, evacuation: &EvacuationRecord) -> Remains {
        if evacuation.source_hosts.is_empty() {
            return Remains::default();
        }
        let hosts = self.hosts_to_empty(&evacuation.sources, &evacuation.source_hosts);
        let mut whys = BTreeMap::new();
        for (vm, attempts) in &evacuation.vms {
            let last = attempts.last().and_then(|id| self.store.migrations().get(id));
            match last.map(|last| &last.stage) {
                Some(Stage::Ended { end: End::Moved | End::Ended, .. }) => {}
                Some(Stage::Ended { reason, .. }) => {
                    whys.insert(vm, format!("it was not moved: {reason}"));
                }
                _ => {}
            }
        }
        whys.extend(evacuation.left_out.iter().map(|one| (&one.vm, one.why.clone())));
        self.remains_on(&hosts, &whys)
    }

    /// What a plan leaves on its sources: what it does not move, and what is no VM of theirs.
    pub fn left_by(&self, request: &EvacuationRequest, plan: &Plan) -> Remains {
        let Ok((sources, _)) = self.plan_hosts(request) else { return Remains::default() };
        let mut remains =
            self.remains_on(&self.hosts_to_empty(&request.sources, &sources), &BTreeMap::new());
        let mut planned = plan.left_out_names();
        planned.extend(plan.moves.iter().map(|step| &step.vm));
        let leaves = |vm: &VmName| self.move_of(vm).is_some_and(|id| self.can_be_adopted(id));
        // What else has the name of a VM does not leave with it.
        let is_other = |one: &StayingVm| {
            one.host.as_ref().is_some_and(|host| self.has_other_of(host, &one.vm))
        };
        remains.vms.retain(|one| !planned.contains(&one.vm) && !leaves(&one.vm) || is_other(one));
        remains
    }

    /// The hosts of places: former ones, present ones, and those of the inventory, whatever their
    /// agents say.
    pub(crate) fn hosts_to_empty(
        &self,
        places: &[String],
        before: &[HostName],
    ) -> BTreeSet<HostName> {
        let mut hosts: BTreeSet<HostName> = before.iter().cloned().collect();
        for place in places {
            // Of a place that is gone there is nothing more to know.
            hosts.extend(self.resolve(std::slice::from_ref(place)).unwrap_or_default());
            let rack = RackName::from(self.spelled(place));
            let listed = self.inventory().and_then(|one| one.topology.racks.get(&rack));
            hosts.extend(listed.into_iter().flatten().cloned());
        }
        hosts
    }

    /// What is on hosts; `whys` are reasons that are known.
    pub(crate) fn remains_on(
        &self,
        hosts: &BTreeSet<HostName>,
        whys: &BTreeMap<&VmName, String>,
    ) -> Remains {
        let mut remains = Remains::default();
        for host in hosts {
            let mut here: BTreeMap<VmName, String> = BTreeMap::new();
            let agent = self.ownership.agents().get(host);
            if let Some(agent) = agent {
                let listed = agent.vms.values();
                let listed = listed.filter_map(|vm| Some((vm.name.clone(), self.is_on(host, vm)?)));
                here.extend(listed);
            } else if self.is_declared_dead(host) {
                // It was no corpse: what its agent lists is not heard.
                let dials_in = self.refused_installations().any(|(refused, _)| refused == host);
                remains.silent.extend(dials_in.then(|| host.clone()));
                let why =
                    "it is down with its host: rackferry doctor says how to start it elsewhere";
                let owned = self.store.index().vms_of_host(host);
                here.extend(owned.map(|vm| (vm.clone(), why.to_owned())));
            } else {
                remains.silent.push(host.clone());
                let owned = self.store.index().vms_of_host(host);
                here.extend(owned.map(|vm| (vm.clone(), "its agent is not connected".to_owned())));
            }
            for (id, vm) in self.coming_to(host) {
                here.entry(vm).or_insert_with(|| format!("{id} brings it here"));
            }
            let coming = self.definition_moves().filter(|one| one.is_on_its_way());
            for one in coming.filter(|one| one.target.as_ref() == Some(host)) {
                here.insert(one.vm.clone(), format!("its definition comes from {}", one.source));
            }
            let at = |(vm, why)| StayingVm { vm, host: Some(host.clone()), why };
            let here = here.into_iter().map(|(vm, why)| {
                let why = whys.get(&vm).cloned().unwrap_or(why);
                (vm, why + &self.doubt_of_rack(host))
            });
            remains.vms.extend(here.map(at));
            remains.vms.extend(self.strangers_left(host));
        }
        remains
    }

    /// Migrations that bring VMs to a host, also those that wait, unless it takes none or they
    /// would end for an evacuation.
    fn coming_to(&self, host: &HostName) -> impl Iterator<Item = (MigrationId, VmName)> {
        let open = !self.is_cordoned(host);
        let coming = self.store.index().reaching(host);
        let coming = coming.filter_map(|id| self.store.migrations().get(&id));
        let comes =
            move |one: &&MigrationRecord| one.stage != Stage::Queued || open && one.batch.is_none();
        coming.filter(comes).map(|one| (one.id, one.vm.clone()))
    }

    /// Where a host is, if its agent and the inventory disagree.
    fn doubt_of_rack(&self, host: &HostName) -> String {
        let Some(record) = self.store.hosts().get(host) else { return String::new() };
        match self.listed_as(record) {
            Listed::Elsewhere(rack) => {
                format!("; {host} reports rack {}, the inventory has it in {rack}", record.rack)
            }
            _ => String::new(),
        }
    }

    /// Why a VM that a host lists is still there; none if nothing of it is left there that is of
    /// use.
    fn is_on(&self, host: &HostName, vm: &VmReport) -> Option<String> {
        if self.ownership.namesakes().is_at(&vm.name, host) {
            // It is among the strangers.
            return None;
        }
        let record = self.record_of(host, vm);
        if self.ownership.astray().is_at(&vm.name, host) {
            let owner = record.map(|record| record.owner.to_string()).unwrap_or_default();
            return Some(format!("it runs here, but belongs to {owner}"));
        }
        let is_owner = record.is_some_and(|record| record.owner == *host);
        let is_stable = record.is_some_and(|record| record.standing == Standing::Stable);
        let is_left = vm.is_domain() && vm.migration.is_some() && !self.takes_part(host, &vm.name);
        let why = match vm.run_state {
            RunState::Unknown => "its QEMU does not answer",
            _ if is_left && !is_owner => {
                return Some("a migration has left its definition here".to_owned());
            }
            RunState::Running | RunState::Paused if self.has_left(host, vm) => return None,
            RunState::Running => "it runs, but is not part of the evacuation",
            RunState::Paused => "it is paused",
            RunState::Dead if !vm.destroyed && (is_owner || record.is_none()) => {
                return Some("it is shut off, but its disks and spec are still here".to_owned());
            }
            RunState::Incoming | RunState::Loaded | RunState::MovedOut if is_owner && is_stable => {
                "its only copy is stopped"
            }
            RunState::Incoming | RunState::Loaded | RunState::MovedOut | RunState::Dead => {
                return None;
            }
        };
        let migration = self.move_of(&vm.name);
        Some(migration.map_or_else(|| why.to_owned(), |id| format!("it takes part in {id}")))
    }

    /// The list is older than the end of the move that took the VM away.
    fn has_left(&self, host: &HostName, vm: &VmReport) -> bool {
        let is_owner = self.store.vms().get(&vm.name).is_some_and(|record| record.owner == *host);
        let attempts = self.store.index().attempts_of_vm(&vm.name).rev();
        let mut attempts = attempts.filter_map(|id| self.store.migrations().get(&id));
        let last = attempts.find(|one| one.source == *host);
        !is_owner
            && last.is_some_and(|one| {
                let gone = |end: &End| matches!(end, End::Moved | End::Ended);
                match &one.stage {
                    Stage::Ended { end, .. } => gone(end),
                    stage => *stage == Stage::Settling,
                }
            })
    }
}
