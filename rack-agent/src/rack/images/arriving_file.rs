//! A file that is copied byte for byte serves its blocks by their places in the file. The scanner
//! comes too late for the other hosts of an evacuation: it rests while VMs migrate.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use rackferry_dedup_index::{PAGE_SIZE, Page};
use rackferry_migrator::carrier::{Copied, Inbound};
use rackferry_migrator::rack::Rack;
use rackferry_migrator::rack::images::{BlockReader, StoredImage};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::arrival::index_blocks;
use super::failed::{self, Ended};
use super::{Images, READ_WITHIN, identity};
use crate::host::own_path;
use crate::host::storage::version::Version;
use crate::host::storage::{Storage, image};
use crate::metrics::Fallback;
use crate::rack::Guest;

/// Longer than an evacuation takes.
const SERVED_FOR: Duration = Duration::from_secs(24 * 60 * 60);
const LOOK_EVERY: Duration = Duration::from_secs(5);
const MOMENT: Duration = Duration::from_millis(20);

struct ArrivingFile {
    storage: Storage,
    /// Until it has its name.
    open: Weak<File>,
    path: PathBuf,
}

impl BlockReader for ArrivingFile {
    fn read(
        &self,
        numbers: Vec<u32>,
        mut blocks: Vec<Page>,
    ) -> BoxFuture<'_, io::Result<Vec<Page>>> {
        let open = self.open.upgrade();
        let read = move |path: &Path| {
            let file = open.map_or_else(|| image::open(path).map(Arc::new), Ok)?;
            let mut at = 0;
            for run in numbers.chunk_by(|one, next| one.checked_add(1) == Some(*next)) {
                let into = blocks[at..][..run.len()].as_flattened_mut();
                file.read_exact_at(into, u64::from(run[0]) * PAGE_SIZE as u64)?;
                at += run.len();
            }
            Ok(blocks)
        };
        Box::pin(async move {
            self.storage.ask_within(READ_WITHIN, &self.path, read).await.map_err(io::Error::other)
        })
    }
}

impl ArrivingFile {
    /// Opens the file once more, for reading only. None if it could not be kept.
    async fn reopen(&self) -> anyhow::Result<Option<File>> {
        let open = self.open.upgrade();
        let reopen =
            move |_: &Path| open.map_or(Ok(None), |it| failed::open(&own_path(it.as_raw_fd())));
        Ok(self.storage.ask_within(READ_WITHIN, &self.path, reopen).await?)
    }

    /// Returns when the file is out of reach, has changed, or has served for long enough.
    async fn outdated(&self, is_shared: impl Fn() -> bool) {
        let until = Instant::now() + SERVED_FOR;
        let look = async || self.storage.metadata(&self.path).await.ok().as_ref().map(Version::of);
        let arrived = look().await;
        while arrived.is_some() && is_shared() && Instant::now() < until && look().await == arrived
        {
            sleep(LOOK_EVERY).await;
        }
    }
}

impl Images {
    /// Indexes the file that `inbound` copies, and that is to get this path. It is a disk of the
    /// VM, or else a base.
    pub fn follow_file(
        self: &Arc<Self>,
        rack: Arc<Rack>,
        session: u64,
        inbound: &mut Inbound,
        open: Weak<File>,
        path: PathBuf,
        (vm, is_disk): (Guest, bool),
    ) {
        let images = self.clone();
        self.tenancy.arrives(&vm.name, inbound.watch_dedup());
        let file = Arc::new(ArrivingFile { storage: self.storage.clone(), open, path });
        let mut copied = inbound.watch_disk();
        tokio::spawn(async move {
            let Some(Copied::Export(_)) = copied.recv().await else { return };
            let mut copy = None;
            let indexed = async {
                if !images.is_on {
                    return anyhow::Ok(None);
                }
                copy = file.reopen().await?;
                // Without a name: a later agent would take its numbers for those of the guest.
                let images = images.clone();
                let (digests, _) = spawn_blocking(move || images.create()).await??;
                let stored = StoredImage::new(rack.clone(), digests, file.clone());
                Ok(Some(index_blocks(&rack, stored, &mut copied).await?))
            };
            let stored = indexed.await.unwrap_or_else(|why| {
                Fallback::ImageNotIndexed.report("", format!("{}: {why:#}", file.path.display()));
                None
            });
            rack.session_closed(session);
            while copied.recv().await.is_some() {}
            let revoking = rack.clone();
            spawn_blocking(move || revoking.revoke(session));
            let domain = stored.as_ref().and_then(|it| it.domain);
            // Its writer may still give it a name.
            while file.open.strong_count() > 0 {
                sleep(MOMENT).await;
            }
            if let Some((copy, domain)) = copy.zip(domain) {
                let (path, vm) = (file.path.clone(), vm.name.clone());
                let ended = Ended { path, vm, domain, is_mirrored: false };
                tokio::spawn(images.clone().keep_if_failed(rack.clone(), copy, ended));
            }
            // A failed copy has no file.
            if let Ok(Some(path)) = images.storage.real(&file.path).await
                && let Ok(about) = images.storage.metadata(&path).await
            {
                let image = identity(&rack, &path, &about);
                images.owners.lock().arrived(image, vm.name.clone(), domain, is_disk);
            }
            if domain.is_some() {
                file.outdated(|| images.tenancy.of(&vm) == domain).await;
            }
        });
    }
}
