//! Checks that the copy of an overlay has each of its clusters. Some QEMUs miss those that a guest
//! allocates while the mirror starts, and report success (decision 95).

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_migrator::socket::Duplex;
use rackferry_migrator_protocol::carried::Written;
use tokio_util::io::InspectReader;

use crate::host::storage::Storage;
use crate::host::storage::blocks::Blocks;

const READ_WITHIN: Duration = Duration::from_secs(60);
/// The VM is stopped meanwhile.
const CHECKED_WITHIN: Duration = Duration::from_secs(2);

/// What the connections of a migration's mirrors have written.
#[derive(Debug, Default)]
pub struct Writes(Mutex<Vec<Arc<Mutex<Written>>>>);

impl Writes {
    /// The connection to the source's QEMU, observed.
    pub fn watch<S: Duplex>(&self, qemu: S) -> impl Duplex + use<S> {
        let written = Arc::<Mutex<Written>>::default();
        self.0.lock().push(written.clone());
        InspectReader::new(qemu, move |bytes: &[u8]| written.lock().follow(bytes))
    }

    /// QEMU connects again if an idle connection is lost.
    fn to(&self, export: &str) -> Vec<Written> {
        let all = self.0.lock();
        let locked = all.iter().map(|written| written.lock());
        locked.filter(|it| it.export() == Some(export)).map(|it| it.clone()).collect()
    }
}

/// A qcow2 image that is copied without its base.
#[derive(Debug)]
pub struct Overlay {
    pub path: PathBuf,
    pub export: String,
    /// What the guest sees.
    pub bytes: u64,
}

impl Overlay {
    /// Brings its tables into the page cache, so that [`Self::check`] adds little to the downtime.
    pub async fn read_ahead(&self, storage: &Storage) -> Result<(), String> {
        self.find(storage, READ_WITHIN, |_| false).await.map(drop)
    }

    /// For a stopped VM, whose QEMU has flushed the image and ended its mirror.
    pub async fn check(&self, storage: &Storage, writes: &Writes) -> Result<(), String> {
        let written = writes.to(&self.export);
        let is_missed =
            move |cluster: Range<u64>| !written.iter().any(|it| it.touches(cluster.clone()));
        match self.find(storage, CHECKED_WITHIN, is_missed).await? {
            None => Ok(()),
            Some(offset) => Err(format!(
                "QEMU has not copied a write to {} at offset {offset}; migrate again, or update QEMU",
                self.path.display()
            )),
        }
    }

    async fn find(
        &self,
        storage: &Storage,
        limit: Duration,
        is_wanted: impl Fn(Range<u64>) -> bool + Send + 'static,
    ) -> Result<Option<u64>, String> {
        let bytes = self.bytes;
        let find = move |path: &Path| Blocks::open(path)?.find_cluster(bytes, is_wanted);
        let found = storage.ask_within(limit, &self.path, find).await;
        found.map_err(|error| format!("cannot read the tables of {}: {error}", self.path.display()))
    }
}
