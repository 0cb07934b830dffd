//! This host's primaries and backups of protected VMs (decision 68).
//!
//! One task keeps a session per VM, as the coordinator's list of duties demands. The rules of a
//! session are in [`rackferry_agent_core::protection`].

pub mod backend;
mod backup;
pub mod check;
mod checkpoints;
pub(crate) mod devices;
pub(crate) mod local_disks;
mod marks;
pub mod offer;
mod other_writer;
mod patrol;
mod pause;
mod primary;
mod revocation;
pub mod session;
mod stale_device;
mod taps;
pub(crate) mod unmerged;
mod vigil;
mod witness;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use rackferry_agent_core::protection::{Wanted, is_of_backup, origin};
use rackferry_migrator::conn::{Framed, Peer};
use rackferry_model::control::Said;
use rackferry_model::protection::{Duty, ReplicaOrigin, ReplicaState};
use rackferry_model::{MigrationId, VmName};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::task::AbortOnDropHandle;
use tracing::{error, warn};

use crate::metrics::{self, Fallback};
use crate::migration::inputs::{Inputs, SESSION_QUEUE};
use crate::migration::moves::AgentContext;
use crate::migration::preflight::Preflight;
use crate::peer::Purpose;
use crate::rack::{Memories, Peers};
use crate::vm::{Backends, Direct, VmError, VmManager};
use backend::ProtectionBackend;
use session::Session;

const REPORT_EVERY: Duration = Duration::from_secs(1);
/// A primary may call before its backup has the duty. In all, less than it waits for a greeting.
const CALLER_WAITS: [Duration; 80] = [Duration::from_millis(50); _];

/// The parts of the agent that primaries and backups need. Clones share them.
#[derive(Clone, Debug)]
pub struct ProtectionContext {
    pub vms: VmManager,
    pub peers: Peers,
    pub memories: Arc<Memories>,
    pub preflight: Arc<Preflight>,
    inputs: Inputs,
    backends: Backends<Arc<dyn ProtectionBackend>>,
}

/// The latest from the coordinator.
#[derive(Debug, Default)]
struct Orders {
    duties: Option<Vec<Duty>>,
    rates: HashMap<MigrationId, Option<u64>>,
    /// The stream is new, and the coordinator answers a report with the duties.
    is_asked: bool,
}

/// The way to the task.
#[derive(Debug)]
pub struct Protector {
    context: ProtectionContext,
    orders: watch::Sender<Orders>,
    calls: mpsc::Sender<(MigrationId, Framed)>,
    _patrol: AbortOnDropHandle<!>,
}

impl Protector {
    /// Must be called within a runtime. The task ends when this is dropped.
    pub fn start(
        agent: &AgentContext,
        libvirt: Arc<dyn ProtectionBackend>,
    ) -> Result<Self, VmError> {
        let AgentContext { vms, peers, memories, preflight, inputs, .. } = agent.clone();
        let context = ProtectionContext {
            vms,
            peers,
            memories,
            preflight,
            inputs,
            backends: Backends { direct: Arc::new(Direct), libvirt },
        };
        let orders = watch::Sender::default();
        let (calls, callers) = mpsc::channel(SESSION_QUEUE);
        let mut sessions = Sessions {
            context: context.clone(),
            by_vm: BTreeMap::new(),
            tasks: JoinSet::new(),
            changed: Arc::default(),
        };
        for (vm, note) in context.vms.replica_notes()? {
            sessions.start(VmName::new(vm), note.session, note.is_backup(), note.origin, None);
        }
        // A VM that was started anew has lost its note, and its backup may not know that yet.
        match witness::undecided(&context.vms) {
            Ok(mut pairs) => {
                pairs.retain(|(vm, _)| !sessions.by_vm.contains_key(vm));
                pairs.into_iter().for_each(|(vm, id)| sessions.start(vm, id, false, None, None));
            }
            Err(error) => {
                Fallback::GuardMissing.report("", format!("records of primaries: {error}"))
            }
        }
        // The last agent may have died after a primary's note was removed.
        tokio::spawn(async {
            if let Err(error) = taps::free().await {
                warn!("a tap may still drop its guest's packets: {error:#}");
            }
        });
        let patrol = AbortOnDropHandle::new(tokio::spawn(patrol::run(context.vms.clone())));
        tokio::spawn(sessions.run(orders.subscribe(), callers));
        Ok(Self { context, orders, calls, _patrol: patrol })
    }

    pub fn context(&self) -> ProtectionContext {
        self.context.clone()
    }

    pub fn welcomed(&self, protects: bool) {
        self.orders.send_modify(|orders| orders.is_asked = protects);
    }

    pub fn set_duties(&self, duties: Vec<Duty>) {
        self.orders.send_modify(|orders| {
            let rate = |duty: &Duty| orders.rates.get(&duty.session).copied().flatten();
            let rates = duties.iter().map(|duty| (duty.session, rate(duty))).collect();
            *orders = Orders { duties: Some(duties), rates, is_asked: false };
        });
    }

    /// False if no duty has this session.
    pub fn set_rate(&self, session: MigrationId, rate: Option<u64>) -> bool {
        self.orders
            .send_if_modified(|it| it.rates.get_mut(&session).map(|old| *old = rate).is_some())
    }

    /// Passes a primary's connection to its backup.
    pub async fn called(&self, session: MigrationId, peer: &Peer, framed: Framed) {
        for pause in CALLER_WAITS {
            if self.context.peers.expected().get(Purpose::Replica, session, peer).is_some() {
                // The task outlives `self`.
                return drop(self.calls.send((session, framed)).await);
            }
            sleep(pause).await;
        }
        warn!(
            session = session.0,
            "a primary calls for a backup that this host does not keep for it"
        );
    }
}

struct Sessions {
    context: ProtectionContext,
    /// A VM's next session starts when its last one has cleaned up.
    by_vm: BTreeMap<VmName, Arc<Session>>,
    tasks: JoinSet<VmName>,
    changed: Arc<Notify>,
}

impl Sessions {
    async fn run(
        mut self,
        mut orders: watch::Receiver<Orders>,
        mut callers: mpsc::Receiver<(MigrationId, Framed)>,
    ) {
        let mut ticks = interval(REPORT_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let had_sessions = !self.by_vm.is_empty();
            tokio::select! {
                changed = orders.changed() => if changed.is_err() { return },
                Some(Ok(vm)) = self.tasks.join_next() => drop(self.by_vm.remove(&vm)),
                Some((id, framed)) = callers.recv() => {
                    if let Some(session) = self.by_vm.values().find(|session| session.id == id) {
                        session.connect(framed);
                    }
                }
                () = self.changed.notified() => {}
                _ = ticks.tick() => {}
            }
            self.obey(&orders.borrow_and_update());
            let backups = self.by_vm.values().filter(|it| it.is_backup).map(|it| it.report());
            let ages = backups.filter(|it| it.state == ReplicaState::Ready).map(|it| it.age_ms);
            metrics::checkpoint_age(Duration::from_millis(ages.max().unwrap_or(0)));
            if had_sessions || !self.by_vm.is_empty() || orders.borrow().is_asked {
                let reports = self.by_vm.values().map(|session| session.report()).collect();
                self.context.inputs.say(Said::Replicas(reports)).await;
            }
        }
    }

    fn obey(&mut self, orders: &Orders) {
        let Some(duties) = &orders.duties else { return };
        for duty in duties {
            if !self.by_vm.contains_key(&duty.vm) {
                self.start(
                    duty.vm.clone(),
                    duty.session,
                    is_of_backup(duty.task),
                    origin(duty),
                    Some(duty),
                );
            }
        }
        for session in self.by_vm.values() {
            session.pace.set(orders.rates.get(&session.id).copied().flatten().unwrap_or(0));
            session.set_wanted(Wanted::of(duties, &session.vm, session.id));
        }
    }

    /// `duty` is `None` after the agent's restart.
    fn start(
        &mut self,
        vm: VmName,
        id: MigrationId,
        is_backup: bool,
        origin: Option<ReplicaOrigin>,
        duty: Option<&Duty>,
    ) {
        let context = self.context.clone();
        let changed = self.changed.clone();
        let session = Arc::new(Session::new(context, vm.clone(), id, is_backup, changed));
        session.set_origin(origin);
        if let Some(duty) = duty {
            session.set_wanted(duty.into());
        }
        self.by_vm.insert(vm.clone(), session.clone());
        let mut duty = duty.cloned();
        self.tasks.spawn(async move {
            loop {
                let task = match is_backup {
                    true => tokio::spawn(backup::run(session.clone(), duty.take())),
                    false => tokio::spawn(primary::run(session.clone(), duty.take())),
                };
                let Err(error) = task.await else { return vm };
                error!(%vm, %error, "a task of this agent was lost; please report it with the log");
                sleep(REPORT_EVERY).await;
            }
        });
    }
}
