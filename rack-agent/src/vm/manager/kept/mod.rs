//! The way of a recovery to the [kept copies](crate::disks::kept) of this host.

#[cfg(test)]
mod tests;

use anyhow::Result;

use crate::disks::replica::ReplicaNote;
use crate::vm::{MigrationId, VmManager};

impl VmManager {
    /// The copy that this pair, or a later one, has left.
    pub(crate) fn kept_copy(&self, name: &str, pair: MigrationId) -> Result<ReplicaNote> {
        self.supervisor.disks.kept_copy(name, pair)
    }

    /// Makes a kept copy ready to boot. May be repeated. Not cancel safe.
    pub(crate) async fn bring_back(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        let disks = &self.supervisor.disks;
        disks.ensure_shared_fit(name, note).await?;
        let shared = note.shared.iter().map(|file| file.path.clone()).collect();
        self.claim_unlocked(name, shared).await?;
        disks.bring_back(name, note).await
    }

    /// Undoes [`VmManager::bring_back`] for a VM that has not started. Not cancel safe.
    pub(crate) async fn put_aside(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        self.supervisor.disks.put_aside(name, note).await
    }
}
