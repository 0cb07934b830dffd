//! A manager that vetoes, lags, lies and fails.

use std::collections::BTreeSet;

use rackferry_fleet::{HostName, MigrationId, Strangers};
use rackferry_model::manager::{
    Listing, ManagedHost, ManagedHostState, ManagedMigration, ManagedMigrationState as State,
    ManagedVm, ManagedVmState, ManagerAnswer, ManagerCall, ManagerError, VmStatus,
};

use crate::dice::Dice;

/// The first letter is the rack.
pub const HOSTS: [&str; 4] = ["a1", "a2", "b1", "b2"];

pub struct Request {
    /// None: the manager's own.
    pub attempt: Option<MigrationId>,
    target: HostName,
    /// None while it shows in no list.
    state: Option<State>,
}

pub struct Server {
    pub record: ManagedVm,
    /// Where it really runs.
    pub qemu: HostName,
    requests: Vec<Request>,
}

impl Server {
    pub fn under_way(&self) -> Option<&Request> {
        self.requests
            .last()
            .filter(|it| matches!(it.state, None | Some(State::Waiting | State::Running)))
    }

    /// A request shows late in the VM's record, too.
    fn shown(&self) -> ManagedVm {
        let lags = self.under_way().is_some_and(|it| it.state.is_none());
        ManagedVm {
            state: if lags { ManagedVmState::Running } else { self.record.state },
            ..self.record.clone()
        }
    }

    pub fn migrate(&mut self, target: HostName, attempt: Option<MigrationId>) -> bool {
        let may = self.record.state == ManagedVmState::Running;
        if may {
            self.record.state = ManagedVmState::Busy;
            self.requests.push(Request { attempt, target, state: None });
        }
        may
    }

    fn advance(&mut self, dice: &mut Dice, disabled: &BTreeSet<HostName>, is_faulty: bool) {
        let Some(request) =
            self.requests.last_mut().filter(|_| self.record.state == ManagedVmState::Busy)
        else {
            return;
        };
        let fault = if is_faulty { dice.below(12) } else { u64::MAX };
        request.state = Some(match (request.state, fault) {
            (None, _) => State::Waiting,
            (Some(State::Waiting), _) if fault < 3 || disabled.contains(&request.target) => {
                State::Vetoed
            }
            (Some(State::Waiting), _) => State::Running,
            (Some(State::Running), 0..3) => State::Failed,
            // It lies about the migration, or about the host as well.
            (Some(State::Running), 3) => State::Completed,
            // It fails when the guest has left.
            (Some(State::Running), 5) => {
                (self.record.host, self.qemu) = (request.target.clone(), request.target.clone());
                State::Failed
            }
            (Some(State::Running), _) => {
                self.record.host = request.target.clone();
                if fault != 4 {
                    self.qemu = request.target.clone();
                }
                State::Completed
            }
            (Some(end), _) => {
                let is_left_broken = end == State::Failed && fault < 4;
                self.record.state =
                    if is_left_broken { ManagedVmState::Blocked } else { ManagedVmState::Running };
                end
            }
        });
    }
}

pub struct Cloud {
    pub servers: Vec<Server>,
    pub disabled: BTreeSet<HostName>,
}

impl Cloud {
    pub fn with(servers: usize) -> Self {
        let server = |number: usize| {
            let uuid = number.to_string();
            let host = HostName::new(HOSTS[number % 2]);
            let name = uuid.as_str().into();
            let state = ManagedVmState::Running;
            let advice = String::new();
            Server {
                qemu: host.clone(),
                record: ManagedVm {
                    name,
                    uuid,
                    host,
                    memory_bytes: 1 << 30,
                    state,
                    advice,
                    project: None,
                },
                requests: Vec::new(),
            }
        };
        Self { servers: (0..servers).map(server).collect(), disabled: BTreeSet::new() }
    }

    pub fn advance(&mut self, dice: &mut Dice, is_faulty: bool) {
        for server in &mut self.servers {
            if dice.chance(600) {
                server.advance(dice, &self.disabled, is_faulty);
            }
        }
    }

    pub fn server(&mut self, uuid: &str) -> &mut Server {
        self.servers.iter_mut().find(|it| it.record.uuid == uuid).expect("no server is deleted")
    }

    pub fn qemus(&self, host: &str) -> Strangers {
        let here = self.servers.iter().filter(|it| it.qemu.as_str() == host);
        let names: Vec<String> = here.map(|it| it.record.uuid.clone()).collect();
        let uuids = names.iter().map(|name| (name.clone(), name.clone())).collect();
        Strangers { count: names.len() as u32, names, uuids, ..Strangers::default() }
    }

    pub fn answer(
        &mut self,
        call: &ManagerCall,
        attempt: Option<MigrationId>,
    ) -> Result<ManagerAnswer, ManagerError> {
        match call {
            ManagerCall::List(_) => {
                let hosts = HOSTS.map(HostName::new).map(|name| {
                    let state = if self.disabled.contains(&name) {
                        ManagedHostState::Cordoned
                    } else {
                        ManagedHostState::Enabled
                    };
                    ManagedHost {
                        name,
                        state,
                        is_down: false,
                        arriving: Vec::new(),
                        leaving: Vec::new(),
                    }
                });
                let vms = self.servers.iter().map(Server::shown).collect();
                return Ok(ManagerAnswer::Listing(Listing { hosts: hosts.into(), vms }));
            }
            ManagerCall::Status { uuid } => {
                let server = self.server(uuid);
                let shown = |(id, it): (usize, &Request)| {
                    Some(ManagedMigration {
                        id: id.to_string(),
                        state: it.state?,
                        reason: String::new(),
                    })
                };
                let migrations = server.requests.iter().enumerate().filter_map(shown).collect();
                return Ok(ManagerAnswer::Status(VmStatus {
                    vm: Some(server.shown()),
                    migrations,
                }));
            }
            ManagerCall::Disable { host, disabled: true } => _ = self.disabled.insert(host.clone()),
            ManagerCall::Disable { host, .. } => _ = self.disabled.remove(host),
            ManagerCall::Start { uuid, target, .. } => {
                if !self.server(uuid).migrate(target.clone(), attempt) {
                    return Err(ManagerError::Refused("409".into()));
                }
            }
            ManagerCall::Rules { .. } => {}
            ManagerCall::Cancel { uuid, migration } => {
                let request = &mut self.server(uuid).requests
                    [migration.parse::<usize>().expect("its own id")];
                if matches!(request.state, Some(State::Waiting | State::Running)) {
                    request.state = Some(State::Failed);
                }
            }
        }
        Ok(ManagerAnswer::Done)
    }
}
