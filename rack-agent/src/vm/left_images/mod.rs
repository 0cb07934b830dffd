//! The local images that VMs have left on this host (decision 89). Migrations record them; the
//! daemon's image collector alone deletes.

pub mod lineage;
mod spared;

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_model::control::LeftImages;

use crate::disks::left::LEFT_IMAGE;
use crate::disks::spared::SPARED;
use crate::vm::VmManager;

/// An image is looked at within this, or its storage counts as hung.
pub const LOOKED_AT_WITHIN: Duration = Duration::from_secs(10);

/// A command has ended within this after it has left an image.
const JUST_NOW: Duration = Duration::from_secs(60);

/// What the image collector shares with migrations and reports.
#[derive(Debug, Default)]
pub struct Shared {
    pub report: Mutex<LeftImages>,
    /// The result of the last check of each VM.
    proofs: Mutex<HashMap<String, lineage::Proof>>,
}

impl VmManager {
    /// A warning if a VM has left images that may be its current disks. The image collector reports the
    /// records that cannot be read.
    pub(crate) fn doubts_about_images(&self, vm: &str) -> Option<String> {
        let state = &self.supervisor().config.state_dir;
        let names = LEFT_IMAGE.names(state).ok()?;
        let records = names.iter().filter_map(|name| LEFT_IMAGE.of(state, name).read().ok()?);
        let doubted = records.filter(|it| it.vm == vm && it.is_doubted && it.age() < JUST_NOW);
        let doubts: Vec<_> =
            doubted.map(|it| it.doubt()).map(|(cause, fix)| format!("{cause}: {fix}")).collect();
        (!doubts.is_empty()).then(|| doubts.join("\n"))
    }

    /// The paths of all left, spared and unfinished images that a record names. Blocks.
    pub(crate) fn recorded_images(&self) -> io::Result<Vec<PathBuf>> {
        let supervisor = self.supervisor();
        let state = &supervisor.config.state_dir;
        let left = LEFT_IMAGE.read_all(state)?;
        let mut all = Vec::from_iter(left.iter().map(|(_, record)| record.aside(&record.path)));
        all.extend(SPARED.read_all(state)?.into_iter().map(|(_, note)| note.path));
        for (_, dir) in supervisor.state.all().map_err(io::Error::other)? {
            all.extend(dir.copies().hidden_names()?);
        }
        Ok(all)
    }

    /// The left images as the image collector has last seen them.
    pub(crate) fn left_images(&self) -> LeftImages {
        let continued = lineage::continued(self);
        LeftImages { continued, ..self.supervisor().left_images.report.lock().clone() }
    }
}
