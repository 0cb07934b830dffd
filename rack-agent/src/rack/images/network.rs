//! While a VM arrives, its network disks serve their blocks, if the inventory says that the rack
//! reaches them without the core (decision 183). So no image is open at other times, and each is
//! indexed for the dedup domain of a VM that can read all of it.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use anyhow::{Result, anyhow, ensure};
use async_trait::async_trait;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use rackferry_dedup_index::{DomainId, PAGE_SIZE, Page};
use rackferry_libvirt::disks::Remote;
use rackferry_migrator::rack::Rack;
use rackferry_migrator::rack::images::{BlockReader, DigestFile, StoredImage};
use tempfile::TempPath;
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use super::{Images, READ_WITHIN, add_blocks};
use crate::host::files::{names_in, unless_missing};
use crate::host::storage::network::{Layer, Login, Reader};
use crate::metrics::{self, Fallback};
use crate::rack::Guest;

/// The folder of the snapshots' digest files, in `state_dir`.
const SNAPSHOTS: &str = "snapshot-digests";
/// Such a file is deleted when no arrival has used it for so long.
const SNAPSHOT_KEPT_FOR: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// A migration waits for its disks only while this host reads so many bytes of such disks
const WAIT_BYTES: u64 = 256 << 20;
/// in each period of this length.
const WAIT_PERIOD: Duration = Duration::from_secs(15);
/// A layer is given up if it is read at fewer bytes per second: fetches queue behind these reads,
/// and would hold their migration up.
const SLOWEST_RATE: u64 = 4 << 20;
/// It may lag behind that rate by this much.
const LAG: Duration = Duration::from_secs(15);

/// Knows the disks of the QEMUs on this host.
#[async_trait]
pub trait NetworkDisks: Send + Sync {
    /// The disks of the VM with this UUID that lie on the storage of these entries.
    async fn of_vm(&self, uuid: &str, entries: &[String]) -> Result<NamedDisks>;
}

pub struct NamedDisks {
    pub memory_bytes: u64,
    pub images: Vec<(Remote, Login)>,
}

/// The locks are held for look-ups only.
#[derive(Default)]
pub(super) struct Network {
    /// The rack's pools and portals in the inventory.
    pub entries: Mutex<Vec<String>>,
    disks: OnceLock<Box<dyn NetworkDisks>>,
    /// By the VM's UUID: a manager's migration has several connections.
    offers: Mutex<HashMap<String, Weak<OfferedDisks>>>,
    /// By their digest files.
    snapshots: Mutex<HashMap<PathBuf, Weak<Entry>>>,
    /// For all arrivals, because one may wait for the parent that another reads.
    read_bytes: Arc<AtomicU64>,
}

/// A layer in the index. All arriving clones of one dedup domain share that of their parent.
type Entry = OnceCell<Result<Arc<StoredImage>, String>>;

/// The disks of one VM serve blocks until this is dropped.
pub struct OfferedDisks {
    read_bytes: Arc<AtomicU64>,
    indexed: CancellationToken,
    _task: AbortOnDropHandle<()>,
}

impl OfferedDisks {
    /// Waits until all blocks can be found, but not beyond this time, and not for slow storage.
    /// Blocks that are indexed later still serve the rest of the migration. Cancel safe.
    pub async fn indexed(&self, vm: &str, within: Duration) {
        let end = Instant::now() + within;
        let why = loop {
            let before = self.read_bytes.load(Relaxed);
            let look = end.min(Instant::now() + WAIT_PERIOD);
            if timeout_at(look, self.indexed.cancelled()).await.is_ok() {
                return;
            }
            if look == end {
                break format!("were not read within {within:.0?}");
            }
            if self.read_bytes.load(Relaxed) - before < WAIT_BYTES {
                break "are read too slowly".to_owned();
            }
        };
        Fallback::ImageNotIndexed.report(vm, format!("its network disks {why}, so it moves now"));
    }
}

impl Images {
    pub fn find_network_disks_by(&self, disks: impl NetworkDisks + 'static) {
        self.network.disks.get_or_init(|| Box::new(disks));
    }

    /// Begins to index the network disks of a VM whose QEMU waits on this host. None if the
    /// inventory names no such storage, or if the VM shares no content.
    pub fn offer_network_disks(
        self: &Arc<Self>,
        rack: &Arc<Rack>,
        guest: Guest,
        uuid: &str,
    ) -> Option<Arc<OfferedDisks>> {
        let entries = self.network.entries.lock().clone();
        let domain = self.tenancy.of(&guest).filter(|_| !entries.is_empty())?;
        let begin = || {
            let (images, own_read) = (self.clone(), CancellationToken::new());
            let arrival = Arrival { images, rack: rack.clone(), guest, domain, own_read };
            let indexed = CancellationToken::new();
            let task = tokio::spawn(arrival.serve(uuid.to_owned(), entries, indexed.clone()));
            let read_bytes = self.network.read_bytes.clone();
            OfferedDisks { read_bytes, indexed, _task: AbortOnDropHandle::new(task) }
        };
        Some(shared(&self.network.offers, uuid.to_owned(), begin))
    }
}

/// The value that others still hold under this key, or else a new one.
fn shared<K: Eq + std::hash::Hash, T>(
    all: &Mutex<HashMap<K, Weak<T>>>,
    key: K,
    new: impl FnOnce() -> T,
) -> Arc<T> {
    let mut all = all.lock();
    all.retain(|_, value| value.strong_count() > 0);
    let known = all.entry(key).or_default();
    known.upgrade().unwrap_or_else(|| {
        let value = Arc::new(new());
        *known = Arc::downgrade(&value);
        value
    })
}

#[derive(Clone)]
struct Arrival {
    images: Arc<Images>,
    rack: Arc<Rack>,
    guest: Guest,
    domain: DomainId,
    /// The layers that only this VM has are read no longer.
    own_read: CancellationToken,
}

impl Arrival {
    /// Runs until it is aborted, or the VM leaves its dedup domain.
    async fn serve(self, uuid: String, entries: Vec<String>, indexed: CancellationToken) {
        let indexed = indexed.drop_guard();
        let tenancy = &self.images.tenancy;
        let mut changes = tenancy.changes();
        let leaves = async {
            while tenancy.of(&self.guest) == Some(self.domain) && changes.changed().await.is_ok() {}
        };
        let serves = async {
            let _held = self.enter_all(&uuid, &entries).await;
            drop(indexed);
            std::future::pending::<()>().await;
        };
        tokio::select! { () = leaves => {}, () = Box::pin(serves) => {} }
    }

    async fn enter_all(&self, uuid: &str, entries: &[String]) -> Vec<Arc<Entry>> {
        let Some(disks) = self.images.network.disks.get() else { return Vec::new() };
        let found = disks.of_vm(uuid, entries).await;
        let Some(NamedDisks { memory_bytes, images }) = self.checked("its network disks", found)
        else {
            return Vec::new();
        };
        let reading = Arc::new(self.own_read.clone().drop_guard());
        let mut entering = Vec::new();
        for (image, login) in &images {
            entering.push(self.enter_layers(image, login, memory_bytes, reading.clone()));
        }
        drop(reading);
        join_all(entering).await.concat()
    }

    /// Keeps `reading` until the image's own blocks are indexed.
    async fn enter_layers(
        &self,
        image: &Remote,
        login: &Login,
        memory: u64,
        reading: Arc<DropGuard>,
    ) -> Vec<Arc<Entry>> {
        let layers =
            self.checked(image, Box::pin(Layer::all_of(image, login)).await).unwrap_or_default();
        let mut entering = Vec::new();
        for layer in layers.into_iter().filter(|layer| !layer.is_empty()) {
            let reading = (!layer.is_common()).then(|| reading.clone());
            entering.push(async move {
                let entry = self.enter(layer, login.clone(), memory).await;
                drop(reading);
                entry
            });
        }
        drop(reading);
        join_all(entering).await
    }

    async fn enter(&self, layer: Layer, login: Login, memory: u64) -> Arc<Entry> {
        let name = layer.image.clone();
        let file = layer.snapshot_id.as_ref().map(|id| self.digest_file(id));
        let entry = match &file {
            Some(file) => shared(&self.images.network.snapshots, file.clone(), Entry::new),
            None => Arc::default(),
        };
        // Another arrival reads it, which may take long.
        if Arc::strong_count(&entry) > 1 {
            layer.close();
        }
        let is_lasting = file.is_some();
        let (arrival, filled) = (self.clone(), entry.clone());
        let fill = async move {
            let index = async move {
                let indexed = arrival.index(&layer, &login, memory, file).await;
                indexed.map_err(|why| format!("{why:#}"))
            };
            filled.get_or_init(move || index).await.clone().map(drop)
        };
        // A snapshot is read to its end even if this VM is faster, or else it might never be.
        let filled = match is_lasting {
            true => tokio::spawn(fill).await.unwrap_or_else(|why| Err(why.to_string())),
            false => fill.await,
        };
        self.checked(name, filled.map_err(|why| anyhow!(why)));
        entry
    }

    fn checked<T>(&self, what: impl std::fmt::Display, result: Result<T>) -> Option<T> {
        let report = |why: &anyhow::Error| {
            Fallback::ImageNotIndexed.report(&self.guest.name, format!("{what}: {why:#}"));
        };
        result.inspect_err(report).ok()
    }

    /// Another dedup key or dedup domain gives another name.
    fn digest_file(&self, snapshot_id: &str) -> PathBuf {
        let mut name = blake3::Hasher::new();
        name.update(&self.rack.hasher.digest(&[1; PAGE_SIZE]).0).update(&self.domain.0);
        let name = name.update(snapshot_id.as_bytes()).finalize().to_hex();
        self.images.folder.with_file_name(SNAPSHOTS).join(&name[..32])
    }

    /// Enters a layer from its digest file `kept`, or else reads it. Each piece serves at once.
    async fn index(
        &self,
        layer: &Layer,
        login: &Login,
        memory: u64,
        kept: Option<PathBuf>,
    ) -> Result<Arc<StoredImage>> {
        let began = Instant::now();
        let reader = layer.open(login).await?;
        let bytes = reader.bytes();
        let reader = Arc::new(OpenImage(Some(reader).into()));
        let (images, path, domain) = (self.images.clone(), kept.clone(), self.domain);
        let open = move || match path.as_deref().map(take_up).transpose()?.flatten() {
            Some(digests) => Ok((digests, None)),
            None => images.create().map(|(digests, unfinished)| (digests, Some(unfinished))),
        };
        let (digests, unfinished) = spawn_blocking(open).await??;
        let stored = Arc::new(StoredImage::new(self.rack.clone(), digests, reader.clone()));
        let Some(unfinished) = unfinished else {
            return Ok(spawn_blocking(move || stored.enter(domain).map(|()| stored)).await??);
        };
        // A disk's own digests need no name, and a killed agent leaves none behind.
        let kept = kept.zip(Some(unfinished));
        // A VM's own blocks save more: those of a parent cross only once for all of its clones.
        if layer.is_common() {
            self.own_read.cancelled().await;
        }
        let mut buffer = Vec::new();
        let mut read_bytes = 0;
        let pieces = layer.pieces(login, bytes, memory).await?;
        let reading = Instant::now();
        for piece in pieces {
            let took = reading.elapsed();
            ensure!(is_fast_enough(read_bytes, took), "its storage is too slow to be of use");
            buffer.resize(piece.len(), [0; PAGE_SIZE]);
            let blocks = reader.read(piece.clone().collect(), buffer).await?;
            let bytes = (blocks.len() * PAGE_SIZE) as u64;
            metrics::image_scanned(bytes);
            read_bytes += bytes;
            self.images.network.read_bytes.fetch_add(bytes, Relaxed);
            let (rack, stored) = (self.rack.clone(), stored.clone());
            let add = move || add_blocks(&rack, &stored, domain, piece, &blocks).map(|()| blocks);
            buffer = spawn_blocking(add).await??;
        }
        if let Some((path, unfinished)) = kept {
            spawn_blocking(move || keep(unfinished, &path)).await??;
        }
        let Remote { name: image, snapshot, .. } = &layer.image;
        info!(vm = self.guest.name, image, snapshot, read_bytes, took = ?began.elapsed(), "indexed");
        Ok(stored)
    }
}

fn is_fast_enough(read_bytes: u64, took: Duration) -> bool {
    took <= LAG + Duration::from_secs(read_bytes / SLOWEST_RATE)
}

/// A snapshot's digest file, if there is one. Its time says when it was last used. Blocks.
fn take_up(path: &Path) -> io::Result<Option<Arc<DigestFile>>> {
    let Some(file) = unless_missing(File::open(path))? else { return Ok(None) };
    file.set_modified(SystemTime::now())?;
    Ok(Some(Arc::new(DigestFile(file))))
}

/// Gives a whole digest file its name, and deletes those that have long been unused. Blocks.
fn keep(unfinished: TempPath, path: &Path) -> io::Result<()> {
    let folder = path.parent().unwrap_or(path);
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    for other in names_in(folder)?.iter().map(|name| folder.join(name)) {
        let used = unless_missing(fs::metadata(&other).and_then(|about| about.modified()))?;
        if used.is_some_and(|at| at.elapsed().is_ok_and(|age| age > SNAPSHOT_KEPT_FOR)) {
            unless_missing(fs::remove_file(other))?;
        }
    }
    File::open(&unfinished)?.sync_all()?;
    Ok(unfinished.persist(path)?)
}

/// It has no reader any more after a read has failed.
struct OpenImage(tokio::sync::Mutex<Option<Reader>>);

impl BlockReader for OpenImage {
    fn read(
        &self,
        numbers: Vec<u32>,
        mut blocks: Vec<Page>,
    ) -> BoxFuture<'_, io::Result<Vec<Page>>> {
        Box::pin(async move {
            let mut open = self.0.lock().await;
            let mut reader =
                open.take().ok_or_else(|| io::Error::other("its reader has failed"))?;
            timeout(READ_WITHIN, reader.read(&numbers, &mut blocks)).await??;
            *open = Some(reader);
            Ok(blocks)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_shared_only_while_somebody_holds_it() {
        let all = Mutex::default();
        let first = shared(&all, "a", || 1);
        assert_eq!((*shared(&all, "a", || 2), *shared(&all, "b", || 3)), (1, 3));
        drop(first);
        assert_eq!(*shared(&all, "a", || 4), 4);
    }

    /// The periods for which a migration waits for endless disks, if it may wait for three.
    async fn periods_waited(bytes_per_period: u64) -> u64 {
        let read_bytes = Arc::new(AtomicU64::new(0));
        let counter = read_bytes.clone();
        let reads = tokio::spawn(async move {
            loop {
                tokio::time::sleep(WAIT_PERIOD / 8).await;
                counter.fetch_add(bytes_per_period / 8, Relaxed);
            }
        });
        let indexed = CancellationToken::new();
        let disks = OfferedDisks { read_bytes, indexed, _task: AbortOnDropHandle::new(reads) };
        let began = Instant::now();
        disks.indexed("db", WAIT_PERIOD * 3).await;
        began.elapsed().as_secs() / WAIT_PERIOD.as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn no_migration_goes_on_waiting_for_slow_storage() {
        assert_eq!(periods_waited(0).await, 1);
        assert_eq!(periods_waited(WAIT_BYTES / 2).await, 1);
        assert_eq!(periods_waited(WAIT_BYTES * 2).await, 3);
    }

    #[test]
    fn a_pause_of_the_storage_is_borne_but_not_a_trickle() {
        assert!(is_fast_enough(0, LAG));
        assert!(is_fast_enough(1 << 30, LAG * 10));
        assert!(!is_fast_enough(16 << 20, LAG * 2));
    }

    #[test]
    fn a_snapshots_digests_are_kept_while_arrivals_use_them() {
        let state = tempfile::tempdir().unwrap();
        let at = |name: &str| state.path().join(SNAPSHOTS).join(name);
        let add = |name: &str| {
            let file = tempfile::NamedTempFile::new_in(&state).unwrap();
            keep(file.into_temp_path(), &at(name)).unwrap();
        };
        ["used", "unused"].into_iter().for_each(add);
        for name in ["used", "unused"] {
            File::open(at(name)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        assert!(take_up(&at("used")).unwrap().is_some());
        add("new");
        let are_kept = ["used", "unused", "new"].map(|name| take_up(&at(name)).unwrap().is_some());
        assert_eq!(are_kept, [true, false, true]);
    }
}
