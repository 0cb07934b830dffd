//! Preview of movable VMs and possible targets; changes nothing.

use crate::{
    Connection, EvacuationRequest, Fleet, HostName, MigrationRequest, Move, Plan, Refusal, VmName,
    evacuate::{ASTRAY, UNCLEAR},
    view::advice,
};

/// A VM that a client asks about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub vm: VmName,
    /// Its owner.
    pub host: HostName,
    /// Its owner's agent.
    pub connection: Option<Connection>,
    /// Why it cannot move now, whatever its agent says.
    pub obstacle: Option<String>,
    pub qemu_version: String,
    pub machine_type: String,
    /// How to start it elsewhere.
    pub spec_toml: String,
    /// What its disks take that are copied along with it.
    pub copied_disk_bytes: u64,
    /// The group that is suspended when it moves.
    pub suspend_group: Option<String>,
    /// Why that cannot be done now.
    pub group_obstacle: Option<String>,
    /// Another copy of it runs, or may: its agent, which knows only one, cannot give advice.
    pub has_rival: bool,
    /// Hosts that run another domain of its name, each with what to do about that.
    pub namesakes: Vec<(HostName, String)>,
}

impl Fleet {
    /// Names of VMs, and of those of hosts and racks, each once, in order.
    pub fn candidate_names(&self, places: &[String]) -> Result<Vec<VmName>, Refusal> {
        let mut names = Vec::new();
        for place in places {
            let name = VmName::from(place.as_str());
            if self.store.vms().contains_key(&name) {
                names.push(name);
                continue;
            }
            let hosts = self.resolve(std::slice::from_ref(place))?;
            names.extend(self.owned_by(&hosts).into_iter().map(|vm| vm.name.clone()));
        }
        names.sort();
        names.dedup();
        Ok(names)
    }

    /// A VM that is known.
    pub fn candidate(&self, name: &VmName) -> Option<Candidate> {
        let vm = self.store.vms().get(name)?;
        let obstacle = match self.movable_alone(name) {
            Ok(why) => why.map(str::to_owned),
            Err(refusal) => Some(refusal.to_string()),
        };
        let listed = self.listed_vm(&vm.owner, name);
        let told =
            |of: fn(&crate::VmReport) -> &String| listed.map(of).cloned().unwrap_or_default();
        let rename = |host: HostName| {
            let fix = advice::rename(name, &vm.owner, &host);
            (host, fix)
        };
        Some(Candidate {
            has_rival: matches!(obstacle.as_deref(), Some(ASTRAY | UNCLEAR)),
            namesakes: self.namesakes_of(vm).into_iter().map(rename).collect(),
            vm: name.clone(),
            host: vm.owner.clone(),
            connection: self.ownership.agents().get(&vm.owner).map(|agent| agent.connection),
            obstacle,
            qemu_version: told(|vm| &vm.qemu_version),
            machine_type: told(|vm| &vm.machine_type),
            spec_toml: listed.map(|vm| self.spec_for_target(vm)).unwrap_or_default(),
            copied_disk_bytes: self.disk_bytes(vm),
            suspend_group: self.suspend_group_of(name).cloned(),
            group_obstacle: self.group_obstacle(name),
        })
    }

    /// Hosts, and those of racks, with the connections of their agents.
    pub fn places(&self, names: &[String]) -> Result<Vec<(HostName, Option<Connection>)>, Refusal> {
        let hosts = self.resolve(names)?.into_iter();
        Ok(hosts.map(|host| (host.clone(), self.connection_of(&host))).collect())
    }

    /// The connection of a host's agent.
    pub fn connection_of(&self, host: &HostName) -> Option<Connection> {
        self.ownership.agents().get(host).map(|agent| agent.connection)
    }

    /// Where the agent of a host serves pages, if it is connected.
    pub fn page_addr_of(&self, host: &HostName) -> Option<&str> {
        self.ownership.agents().get(host).map(|agent| agent.page_addr.as_str())
    }

    /// What an evacuation would begin; no moves if this request has begun them before.
    pub fn new_plan(&self, request: &EvacuationRequest) -> Result<Plan, Refusal> {
        match self.evacuation_by_request(&request.request) {
            Some(_) => Ok(Plan::default()),
            None => self.plan_evacuation(request),
        }
    }

    /// The move that a request would begin; none if it has begun it before.
    pub fn new_move(&self, request: &MigrationRequest) -> Result<Vec<Move>, Refusal> {
        match self.migration_by_request(&request.request) {
            Some(_) => Ok(Vec::new()),
            None => Ok(vec![self.plan_move(&request.vm, &request.target)?]),
        }
    }
}
