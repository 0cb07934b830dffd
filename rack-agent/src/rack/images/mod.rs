//! The disk images whose blocks this host offers to arriving VMs (decision 87): those in its
//! folders, and those that arrive. Each has a digest file for as long as it exists.

mod arrival;
mod arriving_file;
mod failed;
mod network;
mod owners;
mod prepared;
mod scan;
mod sharing;
mod sketches;

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rackferry_dedup_index::{DomainId, PAGE_SIZE, Page, VmContent, is_zero};
use rackferry_migrator::rack::Rack;
use rackferry_migrator::rack::images::{BlockReader, DigestFile, StoredImage};
use rackferry_model::storage::NetworkStorage;
use tempfile::TempPath;
use tokio::time::Instant;

use super::Tenancy;
use crate::host::files::names_in;
use crate::host::note::{Note, kinds};
use crate::host::storage::Storage;
use crate::host::storage::blocks::Blocks;
use crate::vm::VmManager;
pub use arrival::Arrival;
pub use network::{NamedDisks, NetworkDisks, OfferedDisks};
use owners::{Audience, Owners};
pub use scan::Folders;

/// Some MiB of an image are read within this, or its storage counts as hung.
const READ_WITHIN: Duration = Duration::from_secs(30);

pub struct Images {
    /// The folder of the digest files.
    folder: PathBuf,
    is_on: bool,
    /// New images are being read at full speed.
    is_quick: AtomicBool,
    /// The rack's folders in the inventory; none until a coordinator has named them.
    shared: Mutex<Option<Vec<PathBuf>>>,
    network: network::Network,
    /// With threads of its own: checks of migrations must not wait for these.
    storage: Storage,
    /// Held for look-ups only.
    known: Mutex<HashMap<PathBuf, Known>>,
    /// Locked after `known`.
    owners: Mutex<Owners>,
    /// From which the rack's public contents were read. Locked while that is done.
    public: tokio::sync::Mutex<Vec<Arc<DigestFile>>>,
    served: prepared::Served,
    tenancy: Arc<Tenancy>,
    vms: VmManager,
}

struct Known {
    /// None if it could not be read.
    stored: Option<StoredImage>,
    digest_file: PathBuf,
    /// For which it was indexed; none once it has another.
    audience: Option<Audience>,
    about: Metadata,
    /// None until the scanner has read it.
    content: Option<Arc<VmContent>>,
    /// When the image was last modified before it was read.
    modified: SystemTime,
    since: Instant,
}

impl std::fmt::Debug for Images {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.folder.fmt(f)
    }
}

impl Images {
    pub fn new(
        state_dir: &Path,
        is_on: bool,
        has_some: bool,
        tenancy: Arc<Tenancy>,
        vms: VmManager,
    ) -> anyhow::Result<Arc<Self>> {
        let note = Note::json(&kinds::IMAGE_OWNERS).at(state_dir);
        let records = note.read().with_context(|| {
            format!(
                "cannot read {}; delete it to forget who has used images",
                note.path().display()
            )
        })?;
        let owners = Owners { records: records.unwrap_or_default(), ..Owners::default() };
        let folder = state_dir.join("digests");
        Ok(Arc::new(Self {
            folder,
            is_on,
            is_quick: (is_on && has_some).into(),
            shared: Mutex::default(),
            network: network::Network::default(),
            storage: Storage::default(),
            known: Mutex::default(),
            owners: owners.into(),
            public: Default::default(),
            served: Default::default(),
            tenancy,
            vms,
        }))
    }

    /// Takes the folders, pools and portals that the rack reaches without the core (decision 94).
    pub fn set_shared(&self, entries: &[String]) {
        let entries = entries.iter().filter(|_| self.is_on).cloned();
        let (network, folders): (Vec<_>, Vec<_>) =
            entries.partition(|entry| NetworkStorage::is_entry(entry));
        *self.network.entries.lock() = network;
        *self.shared.lock() = Some(folders.into_iter().map(PathBuf::from).collect());
    }

    fn digest_file(
        &self,
        rack: &Rack,
        image: &Path,
        about: &Metadata,
        audience: Audience,
    ) -> PathBuf {
        let image = identity(rack, image, about);
        self.folder.join(match audience {
            Audience::Public => format!("{image}-public"),
            Audience::Domain(DomainId::SITE) => image,
            other => format!("{image}-{:032x}", u128::from_be_bytes(other.domain().0)),
        })
    }

    /// A digest file that is deleted unless [`Self::publish`] gets it. Blocks.
    fn create(&self) -> io::Result<(Arc<DigestFile>, TempPath)> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
        let (file, path) = tempfile::NamedTempFile::new_in(&self.folder)?.into_parts();
        Ok((Arc::new(DigestFile(file)), path))
    }

    /// Gives a digest file its name, and the time of the image that it describes. Blocks.
    fn publish(&self, image: PathBuf, known: Known, unfinished: TempPath) -> io::Result<()> {
        let file = File::open(&unfinished)?;
        file.set_modified(known.modified)?;
        file.sync_all()?;
        unfinished.persist(&known.digest_file)?;
        let _replaced = self.known.lock().insert(image, known);
        Ok(())
    }

    /// Deletes the digest files of no known image, unless they were written after `start`. Blocks.
    fn sweep(&self, start: SystemTime) -> io::Result<()> {
        if !fs::exists(&self.folder)? {
            return Ok(());
        }
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            let image = described_by(&path);
            let has_owner = self.owners.lock().records.contains_key(image);
            let is_known = has_owner
                || self
                    .known
                    .lock()
                    .values()
                    .any(|known| described_by(&known.digest_file) == image);
            if !is_known
                && fs::metadata(&path).and_then(|it| it.modified()).is_ok_and(|at| at < start)
            {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// Another file or dedup key gives another name. An image that is renamed in its folder keeps it.
fn identity(rack: &Rack, image: &Path, about: &Metadata) -> String {
    let mut name = blake3::Hasher::new();
    name.update(&rack.hasher.digest(&[1; PAGE_SIZE]).0);
    name.update(&about.ino().to_le_bytes());
    // Numbers of inodes are used again.
    let born = about.created().ok().and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
    name.update(&born.unwrap_or_default().as_nanos().to_le_bytes());
    name.update(image.parent().unwrap_or(image).as_os_str().as_bytes());
    name.finalize().to_hex()[..32].to_owned()
}

/// The [`identity`] in the name of a digest file or a sketch.
fn described_by(file: &Path) -> &str {
    file.file_stem().and_then(|name| name.to_str()?.split('-').next()).unwrap_or_default()
}

/// Deletes an image's digest files and sketches. It has some for each audience that it has had,
/// because a VM may lack its dedup domain for only a moment. Blocks.
fn remove_digests(folder: &Path, image: &str) -> io::Result<()> {
    let mut names = names_in(folder)?.into_iter().filter(|it| described_by(it.as_ref()) == image);
    names.try_for_each(|name| fs::remove_file(folder.join(name)))
}

/// Enters blocks that were just read from an image in the index. Blocks.
fn add_blocks(
    rack: &Rack,
    stored: &StoredImage,
    domain: DomainId,
    numbers: impl IntoIterator<Item = u32>,
    blocks: &[Page],
) -> io::Result<()> {
    let filled = numbers.into_iter().zip(blocks).filter(|(_, block)| !is_zero(block));
    let (numbers, filled): (Vec<_>, Vec<_>) = filled.unzip();
    let mut digests = Vec::new();
    rack.hasher.digest_batch(&filled, &mut digests);
    rack.name(domain, &mut digests);
    let prints = numbers.into_iter().zip(rack.hasher.fingerprints(&digests));
    stored.add(domain, &Vec::from_iter(prints))
}

/// Opened for each read, so that it can be deleted and its storage unmounted.
struct ImageFile {
    storage: Storage,
    path: PathBuf,
}

impl ImageFile {
    async fn read_by(
        &self,
        open: fn(&Path) -> io::Result<Blocks>,
        numbers: Vec<u32>,
        mut blocks: Vec<Page>,
    ) -> io::Result<Vec<Page>> {
        let read = move |path: &Path| {
            open(path)?.read_with_file(&numbers, &mut blocks)?;
            Ok(blocks)
        };
        let read = self.storage.ask_within(READ_WITHIN, &self.path, read).await;
        read.map_err(|error| io::Error::other(format!("{}: {error}", self.path.display())))
    }
}

impl BlockReader for ImageFile {
    fn read(&self, numbers: Vec<u32>, blocks: Vec<Page>) -> BoxFuture<'_, io::Result<Vec<Page>>> {
        Box::pin(self.read_by(Blocks::open, numbers, blocks))
    }
}
