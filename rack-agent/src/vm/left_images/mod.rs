//! The local images that VMs have left on this host (decision 89). Migrations record them; the
//! daemon's image collector alone deletes.

pub mod lineage;
mod spared;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_model::control::LeftImages;

use crate::disks::kept::KEPT;
use crate::disks::left::LEFT_IMAGE;
use crate::disks::replica::REPLICA;
use crate::disks::spared::SPARED;
use crate::host::note::Note;
use crate::vm::{ReplicaNote, VmManager};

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
        let records = readable(&LEFT_IMAGE, state).ok()?.into_iter();
        let doubted = records.filter(|it| it.vm == vm && it.is_doubted && it.age() < JUST_NOW);
        let doubts: Vec<_> =
            doubted.map(|it| it.doubt()).map(|(cause, fix)| format!("{cause}: {fix}")).collect();
        (!doubts.is_empty()).then(|| doubts.join("\n"))
    }

    /// The paths of all images, copies and journals that a readable record names. So the
    /// image of a damaged record counts as unexplained, and no other does. Blocks.
    pub(crate) fn recorded_images(&self) -> io::Result<Vec<PathBuf>> {
        let supervisor = self.supervisor();
        let state = &supervisor.config.state_dir;
        let left = readable(&LEFT_IMAGE, state)?;
        let mut all = Vec::from_iter(left.iter().map(|record| record.aside(&record.path)));
        all.extend(readable(&SPARED, state)?.into_iter().map(|note| note.path));
        for pairs in [REPLICA, KEPT] {
            all.extend(readable(&pairs, state)?.iter().flat_map(ReplicaNote::files));
        }
        for (_, dir) in supervisor.state.all().map_err(io::Error::other)? {
            all.extend(dir.copies().hidden_names().unwrap_or_default());
        }
        Ok(all)
    }

    /// The left images as the image collector has last seen them.
    pub(crate) async fn left_images(&self) -> LeftImages {
        let continued = lineage::continued(self).await;
        LeftImages { continued, ..self.supervisor().left_images.report.lock().clone() }
    }
}

/// The records of a kind that can be read. The image collector reports the others.
fn readable<T>(kind: &Note<T>, state: &Path) -> io::Result<Vec<T>> {
    let names = kind.names(state)?;
    Ok(names.iter().filter_map(|name| kind.of(state, name).read().ok()?).collect())
}
