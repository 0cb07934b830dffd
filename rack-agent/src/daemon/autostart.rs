//! Starts the domains that have missed their autostart.
//!
//! **Invariant:** the agent starts one only when the coordinators have just said that every other host
//! is heard, and that none has the domain. Anybody may have started it elsewhere since the boot.

use std::sync::Arc;
use std::time::Duration;

use rackferry_libvirt::wire::Domain;
use rackferry_model::control::HostProblem;
use rackferry_model::{ProblemCode, VmName};
use tokio::time::{Instant, sleep};
use tracing::info;

use super::Agent;
use super::control::owner::{self, Doubt};
use crate::host::storage::StorageError;
use crate::libvirt::Libvirt;
use crate::libvirt::autostart::BACK_WITHIN;
use crate::vm::identity::uuid;

const AGAIN: Duration = Duration::from_secs(1);
/// The other host of a migration that has just ended has removed its copy within this.
const REMOVED_WITHIN: Duration = Duration::from_secs(10);

/// Never ends.
pub(super) async fn catch_up(agent: Arc<Agent>, libvirt: Libvirt) {
    loop {
        let (name, domain) = libvirt.missed_autostart().await;
        let missed = Missed { agent: agent.clone(), libvirt: libvirt.clone(), name, domain };
        tokio::spawn(async move {
            missed.catch_up().await;
            missed.report(None);
        });
    }
}

struct Missed {
    agent: Arc<Agent>,
    libvirt: Libvirt,
    name: String,
    domain: Domain,
}

impl Missed {
    /// Returns when the domain no longer waits for a start.
    async fn catch_up(&self) {
        let (began, mut elsewhere_since) = (Instant::now(), None);
        let why = loop {
            if !self.waits().await {
                return;
            }
            let asked = owner::prove_alone(&self.agent, &self.name, uuid(&self.domain)).await;
            let doubt = match asked {
                Err(doubt) => doubt,
                Ok(()) => match self.start().await {
                    Ok(()) => return,
                    Err(error) if is_slow_storage(&error) => Doubt::Unknown(format!("{error:#}")),
                    Err(error) => break format!("{error:#}"),
                },
            };
            elsewhere_since = match doubt {
                Doubt::Elsewhere(_) => elsewhere_since.or(Some(Instant::now())),
                Doubt::Unknown(_) => None,
            };
            let has_stayed = elsewhere_since.is_some_and(|it| it.elapsed() >= REMOVED_WITHIN);
            if has_stayed || began.elapsed() >= BACK_WITHIN {
                break format!("{doubt}, as its agent has last heard");
            }
            if began.elapsed() >= REMOVED_WITHIN {
                self.report(Some(format!("it has missed its autostart, and waits: {doubt}")));
            }
            sleep(AGAIN).await;
        };
        self.report(Some(format!("it has missed its autostart, and is not started here: {why}")));
        while self.waits().await {
            sleep(AGAIN).await;
        }
    }

    /// The agent reports a libvirt that does not answer, and the domain stays off meanwhile.
    async fn waits(&self) -> bool {
        self.libvirt.awaits_autostart(&self.domain).await.unwrap_or(true)
    }

    async fn start(&self) -> anyhow::Result<()> {
        let started = self.libvirt.autostart(self.agent.vms(), &self.domain).await;
        if matches!(started, Ok(true)) {
            info!(domain = self.domain.name, "started, because it has missed its autostart");
        } else {
            owner::start_failed(&self.agent, &self.name).await;
        }
        started.map(drop)
    }

    fn report(&self, cause: Option<String>) {
        let problem = |cause| HostProblem {
            code: ProblemCode::VmDown,
            vm: Some(VmName::new(self.name.clone())),
            cause,
            fix: "bring back any agent that is away; if it stays down, find out on which host it \
                  has run last, and start it only there, once nobody works on its disks; if that \
                  is another host, turn its autostart off on this one"
                .to_owned(),
        };
        let topic = format!("autostart of {}", self.name);
        self.agent.vms().supervisor().problems.set(&topic, Vec::from_iter(cause.map(problem)));
    }
}

/// After a power failure, a server of NFS lets nobody open a file for a while.
fn is_slow_storage(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StorageError::Hangs | StorageError::Full))
}
