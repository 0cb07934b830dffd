//! Seals a source's local images when its QEMU has stopped for a migration (decision 221). That QEMU
//! writes nothing afterwards, but it may wait long for its end, and it holds no lock meanwhile.

use anyhow::Result;
use tokio::task::spawn_blocking;

use super::Vm;
use crate::disks::left::OFFERED;
use crate::disks::moving::MOVING_IMAGES;
use crate::host::storage::Storage;
use crate::host::storage::version::Version;
use crate::metrics::Fallback;

impl Vm {
    /// Seals the images that its migration has copied. One without a seal is never deleted.
    pub(crate) async fn seal_at_stop(&self, storage: &Storage) {
        let mut seals = self.seals.lock().await;
        seals.clear();
        match self.versions_of_images(storage).await {
            Ok(versions) => *seals = versions,
            Err(why) => Fallback::LeftImageStays.report(self.name(), format!("{why:#}")),
        }
    }

    /// Empty if an earlier agent has stopped it.
    pub(crate) async fn seals_of_stop(&self) -> Vec<Version> {
        self.seals.lock().await.clone()
    }

    async fn versions_of_images(&self, storage: &Storage) -> Result<Vec<Version>> {
        let mut versions = Vec::new();
        for note in [MOVING_IMAGES, OFFERED] {
            let file = note.at(self.dir.path());
            let records = spawn_blocking(move || file.read()).await??;
            // Bases and volumes are never deleted, so they need no seal.
            for record in records.into_iter().flatten().filter(|it| !it.keeps_name) {
                versions.extend(storage.find(&record.path).await?.as_ref().map(Version::of));
            }
        }
        Ok(versions)
    }
}
