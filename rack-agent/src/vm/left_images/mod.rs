//! The local images that VMs have left on this host (decision 89). Migrations record them; the
//! daemon's keeper alone deletes.

pub mod lineage;
pub mod record;

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_model::control::LeftImages;
use tokio::sync::Notify;

use crate::vm::VmManager;

/// An image is looked at within this, or its storage counts as hung.
pub const LOOKED_AT_WITHIN: Duration = Duration::from_secs(10);

/// What the keeper shares with migrations and reports.
#[derive(Debug, Default)]
pub struct Shared {
    pub wake: Notify,
    pub report: Mutex<LeftImages>,
    /// By VM.
    proofs: Mutex<HashMap<String, lineage::Proof>>,
}

impl VmManager {
    /// As the keeper has last seen them.
    pub(crate) fn left_images(&self) -> LeftImages {
        let continued = lineage::continued(self);
        LeftImages { continued, ..self.supervisor().left_images.report.lock().clone() }
    }
}
