//! Checks that a mirror has missed no write to a qcow2 image. Some QEMUs miss those that allocate a
//! cluster while the mirror starts, and report success (decision 95). Rackferry's own migrations
//! then send what was missed (decision 185).
//!
//! Invariant: each sector that the image has itself was sent, or equals its base, or else is zero.

mod resend;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use rackferry_migrator::socket::Duplex;
use rackferry_migrator_protocol::carried::{CHUNK_BYTES, SECTOR_BYTES, Written};
use tokio_util::io::InspectReader;

use crate::host::storage::blocks::{Blocks, Parts};
use crate::host::storage::{Storage, StorageError};
pub use resend::Part;

const READ_WITHIN: Duration = Duration::from_secs(60);
/// The VM is stopped meanwhile.
pub const CHECKED_WITHIN: Duration = Duration::from_secs(2);

/// What the connections of a migration's mirrors have written.
pub struct Writes {
    storage: Storage,
    connections: Mutex<Vec<Arc<Mutex<Written>>>>,
}

impl Writes {
    pub fn new(storage: Storage) -> Self {
        Self { storage, connections: Mutex::default() }
    }

    /// The connection to the source's QEMU, observed.
    pub fn watch<S: Duplex>(&self, qemu: S) -> impl Duplex + use<S> {
        let written = Arc::<Mutex<Written>>::default();
        self.connections.lock().push(written.clone());
        InspectReader::new(qemu, move |bytes: &[u8]| written.lock().follow(bytes))
    }

    pub fn exports(&self) -> Vec<String> {
        self.connections
            .lock()
            .iter()
            .filter_map(|it| it.lock().export().map(str::to_owned))
            .collect()
    }

    /// Does most of the work of [`Self::check`] before the downtime, once the mirrors are ready.
    pub async fn prepare(&self, images: &[MirroredImage]) {
        // A running guest always has unsent writes. The check reports what lasts.
        join_all(images.iter().map(|image| self.compare(image, READ_WITHIN))).await;
    }

    /// For a stopped VM, whose QEMU has flushed the images and ended their mirrors.
    pub async fn check(&self, images: &[MirroredImage], limit: Duration) -> Vec<CheckError> {
        let all = join_all(images.iter().map(|image| self.compare(image, limit))).await;
        all.into_iter().flatten().collect()
    }

    async fn compare(&self, image: &MirroredImage, limit: Duration) -> Option<CheckError> {
        let Found { missed, unread } = match self.find(image, limit).await {
            Ok(found) => found,
            Err(error) => return Some(error),
        };
        let missed = missed.first().map(|(_, at)| CheckError::Missed(image.path.clone(), *at));
        missed.or_else(|| Some(CheckError::Unread(image.path.clone(), unread?.into())))
    }

    async fn find(&self, image: &MirroredImage, limit: Duration) -> Result<Found, CheckError> {
        let (own, written) = (image.clone(), self.to(&image.export));
        let find = move |_: &Path| own.missed(|part| written.iter().any(|it| it.has(&part)));
        let found = self.storage.ask_within(limit, &image.path, find).await;
        found.map_err(|error| CheckError::Unread(image.path.clone(), error))
    }

    /// QEMU connects again if an idle connection is lost.
    fn to(&self, export: &str) -> Vec<Written> {
        let all = self.connections.lock();
        let locked = all.iter().map(|written| written.lock());
        locked.filter(|it| it.export() == Some(export)).map(|it| it.clone()).collect()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("QEMU has not copied a write to {0} at offset {1}; migrate again, or update QEMU")]
    Missed(PathBuf, u64),
    #[error("cannot check the copy of {0}: {1}")]
    Unread(PathBuf, StorageError),
}

/// A qcow2 image that a mirror copies.
#[derive(Clone, Debug)]
pub struct MirroredImage {
    export: String,
    pub path: PathBuf,
    /// Those that the copy has too, the nearest one first.
    bases: Vec<PathBuf>,
    /// Offsets of parts that were compared, or sent by the agent. The mirror sends any later change.
    compared: Arc<Mutex<HashSet<u64>>>,
    /// The parts that the mirror has written while the agent sent them.
    overtaken: Arc<Mutex<Vec<Part>>>,
}

/// The result of a comparison.
#[derive(Default)]
struct Found {
    /// The parts with missed writes, each with the offset of its first one.
    missed: Vec<(Part, u64)>,
    /// Why another part could not be compared.
    unread: Option<io::Error>,
}

impl MirroredImage {
    pub fn new(export: String, path: PathBuf, bases: Vec<PathBuf>) -> Self {
        Self { export, path, bases, compared: Arc::default(), overtaken: Arc::default() }
    }

    /// For a copy that has no bases.
    pub fn without_bases(&self) -> Self {
        Self { bases: Vec::new(), ..self.clone() }
    }

    /// Compares all that was not sent. Blocks.
    fn missed(&self, is_sent: impl Fn(Range<u64>) -> bool) -> io::Result<Found> {
        let top = Blocks::open(&self.path)?;
        let mut bases = Vec::new();
        let mut found = Found::default();
        let parts = Parts { bytes: CHUNK_BYTES, with_zeros: !self.bases.is_empty() };
        top.each_own_part(parts, &is_sent, |part| {
            if self.compared.lock().contains(&part.start) {
                return Ok(());
            }
            for base in &self.bases[bases.len()..] {
                bases.push(Blocks::open(base)?);
            }
            let is_missed = |at: &u64| !is_sent(*at..at + SECTOR_BYTES);
            match changed_sectors(&top, &bases, &part).map(|it| it.into_iter().find(is_missed)) {
                Ok(None) => _ = self.compared.lock().insert(part.start),
                Ok(Some(at)) => found.missed.push((part, at)),
                Err(why) => found.unread = Some(why),
            }
            Ok(())
        })?;
        Ok(found)
    }
}

/// What a guest would see of a part without the image `top`.
fn below(top: &Blocks, bases: &[Blocks], part: &Part) -> io::Result<Vec<u8>> {
    if !bases.iter().chain([top]).all(Blocks::is_readable) {
        return Err(io::Error::other("a part was not sent, and only QEMU can read it"));
    }
    let mut below = vec![0; (part.end - part.start) as usize];
    bases.iter().rev().try_for_each(|base| base.lay_over(part.start, &mut below))?;
    Ok(below)
}

/// Their offsets. Copy-on-read changes none, and a write only some of a new cluster.
fn changed_sectors(top: &Blocks, bases: &[Blocks], part: &Part) -> io::Result<Vec<u64>> {
    let below = below(top, bases, part)?;
    let mut seen = below.clone();
    top.lay_over(part.start, &mut seen)?;
    let size = SECTOR_BYTES as usize;
    let sectors = part.clone().step_by(size).zip(seen.chunks(size).zip(below.chunks(size)));
    Ok(sectors.filter(|(_, (seen, below))| seen != below).map(|(offset, _)| offset).collect())
}
