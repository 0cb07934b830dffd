//! The local images that VMs have left on this host (decision 89). Migrations record them; the
//! daemon's keeper alone deletes.

pub mod lineage;
pub mod record;
mod spared;

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_model::control::LeftImages;
use tokio::sync::Notify;

use crate::host::files::{names_in, read_all, read_json};
use crate::vm::{VmManager, copies};
use record::{FOLDER, Record};

/// An image is looked at within this, or its storage counts as hung.
pub const LOOKED_AT_WITHIN: Duration = Duration::from_secs(10);

/// A command has ended within this after it has left an image.
const JUST_NOW: Duration = Duration::from_secs(60);

/// What the keeper shares with migrations and reports.
#[derive(Debug, Default)]
pub struct Shared {
    pub wake: Notify,
    pub report: Mutex<LeftImages>,
    /// By VM.
    proofs: Mutex<HashMap<String, lineage::Proof>>,
}

impl VmManager {
    /// A warning if a VM has left images that may be its current disks. The keeper reports the
    /// records that cannot be read.
    pub(crate) fn doubts_about_images(&self, vm: &str) -> Option<String> {
        let folder = self.supervisor().config.state_dir.join(FOLDER);
        let names = names_in(&folder).ok()?;
        let records = names.iter().filter_map(|it| read_json::<Record>(&folder.join(it)).ok()?);
        let doubted = records.filter(|it| it.vm == vm && it.is_doubted && it.age() < JUST_NOW);
        let doubts: Vec<_> =
            doubted.map(|it| it.doubt()).map(|(cause, fix)| format!("{cause}: {fix}")).collect();
        (!doubts.is_empty()).then(|| doubts.join("\n"))
    }

    /// The paths of all left, spared and unfinished images that a record names. Blocks.
    pub(crate) fn recorded_images(&self) -> io::Result<Vec<PathBuf>> {
        let supervisor = self.supervisor();
        let left = read_all::<Record>(&supervisor.config.state_dir.join(FOLDER))?;
        let mut all = Vec::from_iter(left.iter().map(|record| record.aside(&record.path)));
        all.extend(spared::paths(&supervisor.config.state_dir)?);
        for (_, dir) in supervisor.state.all().map_err(io::Error::other)? {
            all.extend(copies::hidden_names(&dir)?);
        }
        Ok(all)
    }

    /// As the keeper has last seen them.
    pub(crate) fn left_images(&self) -> LeftImages {
        let continued = lineage::continued(self);
        LeftImages { continued, ..self.supervisor().left_images.report.lock().clone() }
    }
}
