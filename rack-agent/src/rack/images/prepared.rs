//! Keeps the [prepared blocks](crate::disks::prepared) in the index, and out of the way of disks.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rackferry_dedup_index::Page;
use rackferry_migrator::carrier::{Copied, Inbound};
use rackferry_migrator::rack::Rack;
use rackferry_migrator::rack::images::{BlockReader, StoredImage};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::arrival::index_blocks;
use super::{Images, READ_WITHIN};
use crate::disks::IMAGE_LIMIT;
use crate::disks::prepared::Content;
use crate::host::files::unless_missing;
use crate::host::storage::Storage;
use crate::metrics::Fallback;
use crate::rack::{Memories, Peers};

const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The index has one place for each content, so the blocks of a VM that has arrived also stand for
/// those of the VMs that follow it. They therefore stay while VMs move, but no longer than this.
const BUSY_FOR: Duration = Duration::from_secs(600);

/// The prepared blocks that are in the index.
#[derive(Default)]
pub(super) struct Served {
    /// A round runs at the lowest priority, and the reads for a migration must not inherit that.
    runtime: OnceLock<Handle>,
    /// By the keys of the contents. Held for look-ups only.
    entered: Mutex<HashMap<String, Entered>>,
}

struct Entered {
    content: Arc<Content>,
    stored: Arc<StoredImage>,
}

struct Reader {
    storage: Storage,
    content: Arc<Content>,
}

impl BlockReader for Reader {
    fn read(
        &self,
        numbers: Vec<u32>,
        mut blocks: Vec<Page>,
    ) -> BoxFuture<'_, io::Result<Vec<Page>>> {
        let content = self.content.clone();
        let read = move |_: &Path| content.read(&numbers, &mut blocks).map(|()| blocks);
        Box::pin(async move {
            let read = self.storage.ask_within(READ_WITHIN, &self.content.path, read).await;
            read.map_err(io::Error::other)
        })
    }
}

impl Images {
    /// Runs until the agent ends.
    pub(super) async fn watch_prepared(self: Arc<Self>, peers: Peers, memories: Arc<Memories>) {
        let runtime = self.served.runtime.get_or_init(Handle::current);
        let prepared = self.vms.prepared();
        let mut last_quiet = Instant::now();
        let mut has_failed = false;
        loop {
            let is_quiet = memories.traffic.is_quiet();
            if is_quiet {
                last_quiet = Instant::now();
            }
            let tidied = self.tidy_prepared(!is_quiet && last_quiet.elapsed() < BUSY_FOR).await;
            let had_failed = std::mem::replace(&mut has_failed, tidied.is_err());
            if let Some(why) = tidied.err().filter(|_| !had_failed) {
                Fallback::PreparedBlocksStay.report("", format!("{why:#}"));
            }
            let is_due = |content: &Content| {
                is_quiet && content.receiving.try_lock().is_ok() && content.take_if_outworn()
            };
            self.served
                .entered
                .lock()
                .retain(|_, Entered { content, .. }| !content.is_given_up() && !is_due(content));
            if let Some(rack) = peers.rack().filter(|_| self.is_on) {
                for content in prepared.usable() {
                    self.serve(runtime, rack, content);
                }
            }
            // Either way it is time for the next look.
            let _ = timeout(LOOK_EVERY, prepared.news.notified()).await;
        }
    }

    /// Deletes what no preparation has any more, and what disks need the room of.
    async fn tidy_prepared(&self, is_busy: bool) -> Result<()> {
        let state = self.vms.supervisor().state.clone();
        if state.prepared.is_empty() {
            return Ok(());
        }
        let tidy = move |_: &Path| {
            let mut tidied = state.prepared.tidy(SystemTime::now(), is_busy);
            for place in state.prepared.places() {
                tidied = tidied.and(unless_missing(state.make_room(&place, 0)).map(drop));
            }
            tidied
        };
        Ok(self.storage.ask_within(IMAGE_LIMIT, &self.folder.join("prepared"), tidy).await?)
    }

    /// Begins to enter the blocks in the index, unless they are there.
    fn serve(&self, runtime: &Handle, rack: &Arc<Rack>, content: Arc<Content>) -> Arc<StoredImage> {
        let mut entered = self.served.entered.lock();
        let known = entered.get(&content.key).filter(|it| Arc::ptr_eq(&it.content, &content));
        if let Some(known) = known {
            return known.stored.clone();
        }
        let _context = runtime.enter();
        let reader = Reader { storage: self.storage.clone(), content: content.clone() };
        let stored = StoredImage::new(rack.clone(), content.digests.clone(), Arc::new(reader));
        let stored = Arc::new(stored);
        let (entering, domain) = (stored.clone(), content.domain);
        entered.insert(content.key.clone(), Entered { content, stored: stored.clone() });
        spawn_blocking(move || {
            if let Err(error) = entering.enter(domain) {
                Fallback::ImageNotIndexed.report("", format!("prepared blocks: {error}"));
            }
        });
        stored
    }

    /// Fails if no migration would use prepared blocks here.
    pub fn ensure_on(&self) -> Result<()> {
        ensure!(self.is_on, "the target's scan.cpu_percent or scan.images_index_mib is 0");
        Ok(())
    }

    /// Indexes the blocks that `inbound` brings for a content.
    pub fn follow_prepared(
        &self,
        rack: Arc<Rack>,
        session: u64,
        inbound: &mut Inbound,
        content: Arc<Content>,
    ) -> Result<()> {
        let runtime = self.served.runtime.get().context("its agent is still starting")?;
        let stored = self.serve(runtime, &rack, content.clone());
        let mut copied = inbound.watch_disk();
        let vms = self.vms.clone();
        runtime.spawn(async move {
            let Some(Copied::Export(_)) = copied.recv().await else { return };
            if let Err(why) = index_blocks(&rack, stored, &mut copied).await.map(drop) {
                let why = format!("{why:#}");
                Fallback::ImageNotIndexed.report("", format!("prepared blocks: {why}"));
                spawn_blocking(move || vms.prepared().give_up(&content, &why));
            }
            rack.session_closed(session);
            while copied.recv().await.is_some() {}
            spawn_blocking(move || {
                rack.revoke(session);
                // The file serves the blocks from now on, and nothing is to outlast that.
                if let Err(error) = rack.store.drop_brought(session) {
                    Fallback::PreparedBlocksStay.report("", rackferry_text::causes(&error));
                }
            });
        });
        Ok(())
    }
}
