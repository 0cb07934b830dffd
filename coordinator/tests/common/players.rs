//! Hosts with scripted agents: every migration succeeds.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use rackferry_proto::v1::{
    CommitRequest, ConnectRequest, HostReport, MigrationEnded, Outcome, RunState, SourceStopped,
    SwitchoverRequest, TargetDiscarded, TargetReady, TargetRunning, VmState, connect_request as up,
    connect_response as down,
};
use tokio::sync::mpsc;

use super::{Agent, Coordinator, send, vm};

/// The VMs of each host, as its agent lists them.
pub type Lists = Arc<Mutex<BTreeMap<String, BTreeMap<String, VmState>>>>;

/// A host that is played.
#[derive(Clone)]
struct Player {
    host: String,
    lists: Lists,
    says: mpsc::Sender<ConnectRequest>,
    /// How long a migration copies.
    takes: Duration,
}

/// Plays hosts of a rack until their streams end. A migration copies for so long.
pub async fn play(
    coordinator: &Coordinator,
    rack: &str,
    hosts: &[(&str, &[&str])],
    lists: &Lists,
    takes: Duration,
) {
    for (host, vms) in hosts {
        let running: Vec<VmState> =
            vms.iter().map(|name| vm(name, RunState::Running, "")).collect();
        let list = running.iter().map(|vm| (vm.name.clone(), vm.clone())).collect();
        lists.lock().unwrap().insert((*host).to_owned(), list);
        let agent = Agent::connect(coordinator, host, rack, running).await;
        let (host, lists) = ((*host).to_owned(), lists.clone());
        let player = Player { host, lists, says: agent.says.clone(), takes };
        tokio::spawn(player.play(agent));
    }
}

impl Player {
    async fn play(self, mut agent: Agent) {
        // The VM and the other host of each migration to or from this host.
        let mut known: BTreeMap<String, (String, String)> = BTreeMap::new();
        while let Some(Ok(message)) = agent.hears.recv().await {
            match message {
                down::Message::PrepareTarget(order) => {
                    let migration_id = order.migration_id;
                    self.set(&order.vm, RunState::Loaded, &migration_id);
                    known.insert(migration_id.clone(), (order.vm, order.source_host));
                    self.say(up::Message::TargetReady(TargetReady { migration_id })).await;
                }
                down::Message::StartSource(order) => {
                    let migration_id = order.migration_id;
                    self.set(&order.vm, RunState::Running, &migration_id);
                    known.insert(migration_id.clone(), (order.vm, order.target_host));
                    let (player, generation) = (self.clone(), order.generation);
                    tokio::spawn(async move {
                        tokio::time::sleep(player.takes).await;
                        let asked = SwitchoverRequest { migration_id: migration_id.clone() };
                        player.say(up::Message::SwitchoverRequest(asked)).await;
                        let commit = CommitRequest { migration_id, generation };
                        player.say(up::Message::CommitRequest(commit)).await;
                    });
                }
                down::Message::CommitDecision(answer) if answer.granted => {
                    let (vm, target) = known[&answer.migration_id].clone();
                    self.set(&vm, RunState::MovedOut, &answer.migration_id);
                    tokio::spawn(self.clone().leave(answer.migration_id, vm, target));
                }
                down::Message::ResumeTarget(order) => {
                    self.set(&known[&order.migration_id].0, RunState::Running, &order.migration_id);
                    let migration_id = order.migration_id;
                    self.say(up::Message::TargetRunning(TargetRunning { migration_id })).await;
                    self.report().await;
                }
                down::Message::DiscardTarget(order) => {
                    self.remove(&known[&order.migration_id].0);
                    let migration_id = order.migration_id;
                    self.say(up::Message::TargetDiscarded(TargetDiscarded { migration_id })).await;
                }
                down::Message::Cancel(order) => {
                    self.set(&known[&order.migration_id].0, RunState::Running, "");
                    let ended = ended(order.migration_id, Outcome::RolledBack);
                    self.say(up::Message::Ended(ended)).await;
                }
                _ => {}
            }
        }
    }

    /// The VM stops here, and is forgotten once it runs at its target.
    async fn leave(self, migration_id: String, vm: String, target: String) {
        let stopped = SourceStopped { migration_id: migration_id.clone() };
        self.say(up::Message::SourceStopped(stopped)).await;
        while !self.runs_at(&target, &vm) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        self.remove(&vm);
        self.say(up::Message::Ended(ended(migration_id, Outcome::Moved))).await;
        self.report().await;
    }

    fn set(&self, name: &str, state: RunState, migration_id: &str) {
        let listed = vm(name, state, migration_id);
        self.lists.lock().unwrap().get_mut(&self.host).unwrap().insert(name.to_owned(), listed);
    }

    fn remove(&self, name: &str) {
        self.lists.lock().unwrap().get_mut(&self.host).unwrap().remove(name);
    }

    fn runs_at(&self, host: &str, name: &str) -> bool {
        let lists = self.lists.lock().unwrap();
        lists[host].get(name).is_some_and(|vm| vm.run_state() == RunState::Running)
    }

    async fn report(&self) {
        let vms = self.lists.lock().unwrap()[&self.host].values().cloned().collect();
        let report = HostReport { memory_free_bytes: 8 << 30, vms, ..Default::default() };
        self.say(up::Message::HostReport(report)).await;
    }

    async fn say(&self, message: up::Message) {
        send(&self.says, message).await;
    }
}

fn ended(migration_id: String, outcome: Outcome) -> MigrationEnded {
    MigrationEnded { migration_id, outcome: outcome.into(), ..MigrationEnded::default() }
}
