//! Checks that a mirror has missed no write to an overlay. Some QEMUs miss those that allocate a
//! cluster while the mirror starts, and report success (decision 95).
//!
//! Invariant: each part that the overlay has itself was sent, or equals its base.

use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_migrator::socket::Duplex;
use rackferry_migrator_protocol::carried::{CHUNK_BYTES, Written};
use tokio_util::io::InspectReader;

use crate::host::storage::blocks::Blocks;
use crate::host::storage::{Storage, StorageError};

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

    pub fn exports(&self) -> Vec<String> {
        self.0.lock().iter().filter_map(|it| it.lock().export().map(str::to_owned)).collect()
    }

    /// QEMU connects again if an idle connection is lost.
    fn to(&self, export: &str) -> Vec<Written> {
        let all = self.0.lock();
        let locked = all.iter().map(|written| written.lock());
        locked.filter(|it| it.export() == Some(export)).map(|it| it.clone()).collect()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum OverlayError {
    #[error("QEMU has not copied a write to {0} at offset {1}; migrate again, or update QEMU")]
    Missed(PathBuf, u64),
    #[error("cannot check the copy of {0}: {1}")]
    Unread(PathBuf, StorageError),
}

/// A qcow2 image that is copied without its bases.
#[derive(Clone, Debug)]
pub struct Overlay {
    export: String,
    path: PathBuf,
    /// The nearest one first.
    bases: Vec<PathBuf>,
    /// Offsets of unsent parts that equal the base. The mirror sends any later change.
    unchanged: Arc<Mutex<HashSet<u64>>>,
}

impl Overlay {
    pub fn new(export: String, path: PathBuf, bases: Vec<PathBuf>) -> Self {
        Self { export, path, bases, unchanged: Arc::default() }
    }

    /// Does most of the work of [`Self::check`] before the downtime, once the mirror is ready.
    pub async fn prepare(&self, storage: &Storage, writes: &Writes) -> Result<(), OverlayError> {
        self.ask(storage, writes, READ_WITHIN).await.map(drop)
    }

    /// For a stopped VM, whose QEMU has flushed the image and ended its mirror.
    pub async fn check(&self, storage: &Storage, writes: &Writes) -> Result<(), OverlayError> {
        let missed = self.ask(storage, writes, CHECKED_WITHIN).await?;
        missed.map_or(Ok(()), |offset| Err(OverlayError::Missed(self.path.clone(), offset)))
    }

    async fn ask(
        &self,
        storage: &Storage,
        writes: &Writes,
        limit: Duration,
    ) -> Result<Option<u64>, OverlayError> {
        let written = writes.to(&self.export);
        let overlay = self.clone();
        let find =
            move |_: &Path| overlay.first_missed(|offset| written.iter().any(|it| it.has(offset)));
        let found = storage.ask_within(limit, &self.path, find).await;
        found.map_err(|error| OverlayError::Unread(self.path.clone(), error))
    }

    /// Compares all unsent parts. Blocks.
    fn first_missed(&self, is_sent: impl Fn(u64) -> bool) -> io::Result<Option<u64>> {
        let top = Blocks::open(&self.path)?;
        let mut bases = Vec::new();
        let mut first = None;
        top.each_own_part(CHUNK_BYTES, |part| {
            let offset = part.start;
            if is_sent(offset) || self.unchanged.lock().contains(&offset) {
                return Ok(());
            }
            for base in &self.bases[bases.len()..] {
                bases.push(Blocks::open(base)?);
            }
            if equals_base(&top, &bases, part)? {
                self.unchanged.lock().insert(offset);
            } else {
                first.get_or_insert(offset);
            }
            Ok(())
        })?;
        Ok(first)
    }
}

/// True for what copy-on-read has stored, and for the rest of a large cluster around a write.
fn equals_base(top: &Blocks, bases: &[Blocks], part: Range<u64>) -> io::Result<bool> {
    if !bases.iter().chain([top]).all(Blocks::is_readable) {
        return Ok(false);
    }
    let mut below = vec![0; (part.end - part.start) as usize];
    bases.iter().rev().try_for_each(|base| base.lay_over(part.start, &mut below))?;
    let mut seen = below.clone();
    top.lay_over(part.start, &mut seen)?;
    Ok(seen == below)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_an_unsent_write_counts_as_missed() {
        for layout in [
            "cluster_size=64k",
            "cluster_size=4k",
            "cluster_size=2M",
            "cluster_size=128k,extended_l2=on",
            "cluster_size=2M,extended_l2=on",
        ] {
            let folder = tempfile::tempdir().unwrap();
            let run = |script: &str| {
                let done = Command::new("sh").args(["-ec", script]).current_dir(&folder).output();
                assert!(done.as_ref().unwrap().status.success(), "{done:?}");
            };
            // The middle image is the shortest, and hides some of its base by zeros.
            run(&format!(
                "yes | head -c 8M > base
                qemu-img create -f qcow2 -o {layout} -F raw -b base middle 5M
                qemu-io -t unsafe middle -c 'write -P 1 260k 4k' -c 'write -z 512k 64k'
                qemu-img create -f qcow2 -o {layout} -F qcow2 -b middle top 9M
                qemu-io -t unsafe -C top -c 'write -P 2 0 4k' -c 'read 256k 1M' -c 'read 4M 2M'"
            ));
            let [top, bases @ ..] = ["top", "middle", "base"].map(|name| folder.path().join(name));
            let missed = |sent: &[u64]| {
                let overlay = Overlay::new(String::new(), top.clone(), bases.to_vec());
                let first = overlay.first_missed(|offset| sent.contains(&(offset / CHUNK_BYTES)));
                first.unwrap().map(|offset| offset / CHUNK_BYTES)
            };
            assert_eq!([missed(&[]), missed(&[0])], [Some(0), None], "{layout}");
            run("qemu-io -t unsafe top -c 'write -P 3 100k 512' -c 'write -z 3M 64k'");
            let found = [missed(&[0]), missed(&[0, 1]), missed(&[0, 1, 48])];
            assert_eq!(found, [Some(1), Some(48), None], "{layout}");
        }
    }
}
