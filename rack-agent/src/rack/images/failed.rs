//! The copy of a failed migration serves the next attempt (decision 181). The agent only keeps it
//! open for reading, so the rule for images alone decides whether and when it is deleted.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::future::BoxFuture;
use rackferry_dedup_index::{DomainId, Page, SEGMENT_BLOCKS};
use rackferry_migrator::rack::Rack;
use rackferry_migrator::rack::images::{BlockReader, StoredImage};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::info;

use super::{Images, READ_WITHIN, add_blocks};
use crate::disks::prepared::FailedCopy;
use crate::host::storage::Storage;
use crate::host::storage::blocks::Blocks;
use crate::host::storage::disk_identity::place;
use crate::metrics::Fallback;
use crate::vm::Role;

/// A failed copy waits so long for the next attempt.
const KEPT_FOR: Duration = Duration::from_secs(3600);
/// The pause between two looks is a tenth of the time since the copy has ended, within these.
const PAUSE: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(2)];

/// The disk of a copy whose connection has ended.
pub(super) struct Ended {
    /// The name that the copy was to get.
    pub path: PathBuf,
    pub vm: String,
    pub domain: DomainId,
    /// A QEMU has written the copy. A placeholder may then have its name during the next attempt.
    pub is_mirrored: bool,
}

/// Opens a copy for reading. None on NFS and FUSE, which only rename a deleted file that is open.
/// Blocks.
pub(super) fn open(link: &Path) -> io::Result<Option<File>> {
    (!place(link)?.is_shared()).then(|| File::open(link)).transpose()
}

struct Reader {
    storage: Storage,
    path: PathBuf,
    copy: Arc<FailedCopy>,
}

impl BlockReader for Reader {
    fn read(
        &self,
        numbers: Vec<u32>,
        mut blocks: Vec<Page>,
    ) -> BoxFuture<'_, io::Result<Vec<Page>>> {
        let copy = self.copy.clone();
        let read = move |_: &Path| {
            Blocks::plain(copy.file()?)?.read_with_file(&numbers, &mut blocks)?;
            Ok(blocks)
        };
        Box::pin(async move {
            self.storage.ask_within(READ_WITHIN, &self.path, read).await.map_err(io::Error::other)
        })
    }
}

impl Images {
    /// Serves the blocks of a copy from its deletion until its disk has arrived after all. `file`
    /// must be open for reading only: a writer would keep the copy from being deleted.
    pub(super) async fn keep_if_failed(self: Arc<Self>, rack: Arc<Rack>, file: File, ended: Ended) {
        let began = Instant::now();
        let file = Arc::new(file);
        let adopted = self.adopt_when_deleted(&file, &ended, began).await;
        // The last descriptor of a large file takes time to close.
        spawn_blocking(move || drop(file));
        let served = match adopted {
            Ok(Some(copy)) => {
                let served = self.serve_failed(&rack, &copy, &ended, began).await;
                let has_given_way = copy.is_closed();
                spawn_blocking(move || copy.close());
                if has_given_way { Ok(()) } else { served }
            }
            other => other.map(drop),
        };
        if let Err(why) = served {
            let why = format!("the failed copy of {}: {why:#}", ended.path.display());
            Fallback::ImageNotIndexed.report(&ended.vm, why);
        }
    }

    /// Waits until the next look, and tells whether an attempt may still need the copy.
    async fn is_awaited(&self, ended: &Ended, began: Instant) -> Result<bool> {
        sleep((began.elapsed() / 10).clamp(PAUSE[0], PAUSE[1])).await;
        let has_arrived = match ended.is_mirrored {
            true => self.vms.standing(&ended.vm).is_some_and(|it| it.role == Role::Run),
            false => self.storage.find(&ended.path).await?.is_some(),
        };
        // A site that has begun to separate its VMs does not know whose the copy is.
        let domain = Some(ended.domain);
        let is_shared = self.tenancy.of_remains(&ended.vm, domain) == domain;
        Ok(!has_arrived && is_shared && began.elapsed() < KEPT_FOR)
    }

    async fn adopt_when_deleted(
        &self,
        file: &Arc<File>,
        ended: &Ended,
        began: Instant,
    ) -> Result<Option<Arc<FailedCopy>>> {
        while self.is_awaited(ended, began).await? {
            let (file, vms) = (file.clone(), self.vms.clone());
            let adopt = move |_: &Path| match file.metadata()?.nlink() {
                0 => vms.prepared().adopt(file.try_clone()?).map(Some),
                _ => Ok(None),
            };
            if let Some(copy) = self.storage.ask_within(READ_WITHIN, &ended.path, adopt).await? {
                return Ok(copy);
            }
        }
        Ok(None)
    }

    /// Indexes the blocks by their places in the file: a QEMU that was killed has not written the
    /// tables of a qcow2 image.
    async fn serve_failed(
        self: &Arc<Self>,
        rack: &Arc<Rack>,
        copy: &Arc<FailedCopy>,
        ended: &Ended,
        began: Instant,
    ) -> Result<()> {
        // The index has one place for each content, and that must not be under the deleted name.
        for known in self.known.lock().values_mut().filter(|known| copy.is(&known.about)) {
            known.stored = None;
        }
        let images = self.clone();
        let (digests, _) = spawn_blocking(move || images.create()).await??;
        let (storage, path) = (self.storage.clone(), ended.path.clone());
        let reader = Arc::new(Reader { storage, path, copy: copy.clone() });
        let stored = Arc::new(StoredImage::new(rack.clone(), digests, reader));
        let mut next = Some(0);
        while let Some(first) = next {
            let (rack, copy, stored) = (rack.clone(), copy.clone(), stored.clone());
            let domain = ended.domain;
            let index = move |_: &Path| index_segment(&rack, copy.file()?, first, domain, &stored);
            next = self.storage.ask_within(READ_WITHIN, &ended.path, index).await?;
        }
        info!(vm = ended.vm, path = %ended.path.display(), "a failed copy serves the next attempt");
        while !copy.is_closed() && self.is_awaited(ended, began).await? {}
        Ok(())
    }
}

/// Returns where to go on. Blocks.
fn index_segment(
    rack: &Rack,
    file: File,
    first: u32,
    domain: DomainId,
    stored: &StoredImage,
) -> io::Result<Option<u32>> {
    let image = Blocks::plain(file)?;
    let mut numbers = Vec::new();
    let next = image.allocated(first, SEGMENT_BLOCKS as usize, &mut numbers)?;
    let blocks = image.read(&numbers)?;
    add_blocks(rack, stored, domain, numbers, &blocks).map(|()| next)
}
