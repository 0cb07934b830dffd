//! The target's end.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use rackferry_agent_core::sharing;
use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator::carrier::Inbound;
use rackferry_migrator::nbd::{Command, Server};
use rackferry_migrator_protocol::frame::{DiskData, Kind};
use rackferry_model::preparation::HoldOrder;
use tokio::io::{DuplexStream, duplex};
use tokio::time::{sleep, timeout};

use super::{BUFFER_BYTES, Crosses, Disks, Offer, SEND, SILENCE, SKIP, WAIT};
use crate::disks::prepared::{Content, Origin, Prepared};
use crate::peer::Call;

const BLOCK: u64 = PAGE_SIZE as u64;
/// The index has so many blocks of an image.
const BLOCKS_MAX: u64 = u32::MAX as u64;
const LOOK_AGAIN: Duration = Duration::from_millis(200);
/// So many blocks arrive between two syncs: the guests here must not wait for a long one.
const SYNC_BLOCKS: u64 = 16 << 10;

impl Disks {
    /// Takes one image of a round. Cancel safe: what has arrived stays, and serves.
    pub async fn receive(&self, hold: &HoldOrder, session: u64, mut call: Call) -> Result<()> {
        let offer: Offer = serde_json::from_slice(&call.receive(Kind::Domain, SILENCE).await?)?;
        let taken = Box::pin(self.take(hold, &offer, session, call)).await;
        // Not sooner: the blocks of an image that a snapshot has made a base serve that base.
        if let Some(all) = &offer.all {
            let origins = all.iter().map(|(path, crosses)| origin(hold, path, *crosses));
            let origins = origins.collect::<Result<Vec<_>>>()?;
            self.context.vms.prepared().keep_only(hold.vm.name.as_str(), &origins);
        }
        taken
    }

    async fn take(
        &self,
        hold: &HoldOrder,
        offer: &Offer,
        session: u64,
        mut call: Call,
    ) -> Result<()> {
        let content = match self.content_for(hold, offer).await {
            Ok(Some(content)) => content,
            Ok(None) => return Ok(call.send(Kind::Domain, SKIP).await?),
            Err(why) => return Ok(call.refuse(&format!("{why:#}")).await?),
        };
        let _receiving = loop {
            match content.receiving.try_lock() {
                Ok(receiving) => break receiving,
                Err(_) => call.send(Kind::Domain, WAIT).await?,
            }
            sleep(LOOK_AGAIN).await;
        };
        if content.has_version(offer.version) {
            return Ok(call.send(Kind::Domain, SKIP).await?);
        }
        let rack = self.context.peers.rack().context("not welcomed")?;
        call.send(Kind::Domain, SEND).await?;
        let mut inbound = Box::new(Inbound::start(call.into_framed(), rack.clone(), session, None));
        self.context.images.follow_prepared(
            rack.clone(),
            session,
            &mut inbound,
            content.clone(),
        )?;
        let (near, far) = duplex(BUFFER_BYTES);
        let (carried, served) =
            tokio::join!(Box::pin(inbound.run(near)), self.serve(&content, offer, far));
        // Either may be the cause of the other.
        served.map_err(|why| match carried {
            Ok(_) => why,
            Err(broken) => anyhow!("{why:#}; {broken}"),
        })
    }

    /// None if the image will not cross.
    async fn content_for(&self, hold: &HoldOrder, offer: &Offer) -> Result<Option<Arc<Content>>> {
        let (storage, path) = (self.storage.clone(), offer.path.clone());
        let is_here = async move { Ok(storage.key(&path).await?.is_some()) };
        if offer.crosses == Crosses::IfLacked && self.outside(is_here).await? {
            return Ok(None);
        }
        self.context.images.ensure_on()?;
        let origin = origin(hold, &offer.path, offer.crosses)?;
        let config = &self.context.config;
        let of_domains = config.libvirt.iter().flat_map(|libvirt| &libvirt.local_disks);
        let folders = Vec::from_iter(of_domains.chain(&config.local_disks).cloned());
        let folder = folder_for(&folders, &offer.path).map(Path::to_owned);
        let vm = hold.vm.name.clone();
        let find = move |it: &Prepared| it.content_for(vm.as_str(), &origin, folder.as_deref());
        self.with(&offer.path, find).await.map(Some)
    }

    async fn serve(
        &self,
        content: &Arc<Content>,
        offer: &Offer,
        socket: DuplexStream,
    ) -> Result<()> {
        let mut server = timeout(SILENCE, Server::negotiate(socket, BLOCKS_MAX * BLOCK)).await??;
        let stored = self.store(content, offer, &mut server).await;
        let answer = async {
            match &stored {
                Ok(()) => server.confirm().await?,
                Err(why) => server.refuse(&format!("{why:#}")).await?,
            }
            Ok(timeout(SILENCE, server.linger()).await??)
        };
        let answered = answer.await;
        stored.and(answered)
    }

    async fn store(
        &self,
        content: &Arc<Content>,
        offer: &Offer,
        server: &mut Server,
    ) -> Result<()> {
        let (mut end, mut unsynced) = (0, 0);
        loop {
            let command = timeout(SILENCE, server.command()).await.context("its source is silent");
            let (own, version) = (content.clone(), offer.version);
            let (offset, piece) = match command?? {
                Command::Write(offset, DiskData::Bytes(piece)) => (offset, piece),
                Command::Flush => {
                    return self.with(&content.path, move |_| own.finish(end, version)).await;
                }
                command => bail!("unexpected {command:?}"),
            };
            let (gap, count) = (end..offset / BLOCK, piece.len() as u64 / BLOCK);
            let is_aligned = (offset | piece.len() as u64).is_multiple_of(BLOCK);
            end = gap.end + count;
            ensure!(is_aligned && gap.start <= gap.end && end <= BLOCKS_MAX, "a misplaced write");
            unsynced += count;
            let is_due = unsynced >= SYNC_BLOCKS;
            unsynced %= SYNC_BLOCKS;
            let write = move |prepared: &Prepared| {
                prepared.write(&own, gap, piece.as_chunks().0)?;
                if is_due { own.sync() } else { Ok(()) }
            };
            self.with(&content.path, write).await?;
            server.confirm().await?;
        }
    }

    async fn with<T: Send + 'static>(
        &self,
        path: &Path,
        call: impl FnOnce(&Prepared) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let vms = self.context.vms.clone();
        self.ask(path, move || call(vms.prepared())).await
    }
}

fn origin(hold: &HoldOrder, path: &Path, crosses: Crosses) -> Result<Origin> {
    let domain = sharing::id(hold.vm.domain.clone().context("it has no dedup domain")?);
    Ok(Origin { path: path.to_owned(), domain, is_by_file: crosses != Crosses::Mirrored })
}

/// The folder of local disks that will have an image, or else the first one.
fn folder_for<'a>(folders: &'a [PathBuf], image: &Path) -> Option<&'a Path> {
    let nearest = folders.iter().filter(|folder| image.starts_with(folder)).max();
    nearest.or(folders.first()).map(PathBuf::as_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_lie_on_the_storage_that_their_disk_will_take() {
        let folders = ["/srv", "/data", "/data/fast"].map(PathBuf::from);
        let of = |image: &str| folder_for(&folders, image.as_ref()).unwrap().to_str().unwrap();
        assert_eq!(["/data/a", "/data/fast/a", "/nfs/a"].map(of), ["/data", "/data/fast", "/srv"]);
        assert_eq!(folder_for(&[], "/a".as_ref()), None);
    }
}
