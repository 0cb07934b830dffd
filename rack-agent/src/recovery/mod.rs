//! This host's part in restarting the VMs of a dead one (decision 70).

mod backend;
mod chains;
pub mod changes;
mod marks;
mod saved;
mod start;

use std::collections::{BTreeSet, HashMap};
use std::fmt::Debug;
use std::sync::Arc;

use anyhow::{Error, anyhow};
use rackferry_proto::v1::{self, FindingCode, RecoveryStep};
use tokio::sync::Mutex;
use tracing::warn;

use crate::migration::inputs::Inputs;
use crate::migration::moves::AgentContext;
use crate::migration::preflight::{Preflight, blocks};
use crate::rack::Memories;
use crate::vm::{Backends, Direct, VmManager};
pub(crate) use backend::RecoveryBackend;
pub use chains::{DiskOwners, Outdated};
pub use marks::{is_saved, mark_unwatched};
pub use saved::{obstacle, watch};
pub use start::{MayBeInUse, MayRun, claim_disks, passes};

/// A repeated order must see what the one before has done.
static TURN: Mutex<()> = Mutex::const_new(());

/// The parts of the agent that a restart needs. Clones share them.
#[derive(Clone, Debug)]
pub struct Recovery {
    pub vms: VmManager,
    pub preflight: Arc<Preflight>,
    memories: Arc<Memories>,
    inputs: Inputs,
    backends: Backends<Arc<dyn RecoveryBackend>>,
    /// What the images of each VM have shown before its last boot, until the VM leaves this host.
    warnings: Arc<parking_lot::Mutex<HashMap<String, Vec<String>>>>,
    /// The VMs whose definitions the coordinator has last asked for in vain.
    unsaved: Arc<parking_lot::Mutex<BTreeSet<String>>>,
    marks: Arc<marks::Due>,
    /// The order that this clone obeys says that the VM's host has outlived its agent.
    is_unwatched: bool,
    /// That order says that this host may run the domain.
    pub unheard: Option<String>,
    /// That order knows so many QEMUs that have the VM's disks open, and do not run it.
    pub stopped_copies: usize,
}

impl Recovery {
    pub fn new(context: &AgentContext, libvirt: Arc<dyn RecoveryBackend>) -> Self {
        let AgentContext { vms, preflight, memories, inputs, .. } = context.clone();
        Self {
            vms,
            preflight,
            memories,
            inputs,
            backends: Backends { direct: Arc::new(Direct), libvirt },
            warnings: Arc::default(),
            unsaved: Arc::default(),
            marks: Arc::default(),
            is_unwatched: false,
            unheard: None,
            stopped_copies: 0,
        }
    }

    /// Not every order has a spec, but only that of a domain has a UUID.
    fn backend(&self, order: &v1::RecoveryOrder) -> &dyn RecoveryBackend {
        if order.uuid.is_empty() { &*self.backends.direct } else { &*self.backends.libvirt }
    }
}

pub async fn obey(recovery: Recovery, order: v1::RecoveryOrder) -> v1::CheckReport {
    let unheard = Some(order.unheard.clone()).filter(|host| !host.is_empty());
    let stopped_copies = order.stopped_copies as usize;
    let recovery = Recovery { is_unwatched: order.unwatched, unheard, stopped_copies, ..recovery };
    let step = order.step();
    let mut report = v1::CheckReport { check: order.check, ..Default::default() };
    if step == RecoveryStep::Save && order.digests.is_empty() {
        recovery.inputs.reported().await;
        return report;
    } else if step == RecoveryStep::Save {
        report.saved.extend(saved::changed(&recovery, order.digests).await);
        return report;
    }
    let _turn = TURN.lock().await;
    let done = match step {
        RecoveryStep::Start => Box::pin(start::start(&recovery, &order)).await,
        RecoveryStep::StartCopy => Box::pin(start::start_copy(&recovery, &order)).await,
        RecoveryStep::Remove => recovery.backend(&order).remove(&recovery.vms, &order).await,
        _ => Err(anyhow!("this agent does not know the step: update it")),
    };
    if done.is_ok() && step != RecoveryStep::Remove {
        report.not_compared = start::not_compared(&recovery, &order).await;
    }
    let hangs = step == RecoveryStep::Start && done.as_ref().is_err_and(start::hangs);
    report.locked = hangs || done.as_ref().is_err_and(start::is_locked);
    report.findings.extend(done.err().map(|error: Error| {
        let why = format!("{error:#}");
        let may_run = error.is::<start::MayRun>();
        warn!(vm = order.vm, step = step.as_str_name(), why, "a step of a recovery has failed");
        let refusal = if hangs { FindingCode::File } else { FindingCode::VmState };
        blocks(if may_run { FindingCode::Silent } else { refusal }, why, "")
    }));
    // The next VM is placed by this list.
    recovery.inputs.reported().await;
    report
}
