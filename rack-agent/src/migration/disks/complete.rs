//! Gives a copy what its mirror has not: the writes that QEMU has [missed](super::missed), and the
//! [head] of a volume. Each goes by a raw connection of its own, which all agents take.

use std::sync::Arc;

use anyhow::{Context, Result};
use futures::FutureExt;
use futures::future::try_join_all;
use rackferry_migrator::source::LastLook;
use tokio::io::{DuplexStream, duplex};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use super::missed::{CHECKED_WITHIN, MirroredImage, Part};
use super::thin::RawImage;
use super::{DiskRoute, head, race};

const BUFFER_BYTES: usize = 256 << 10;

impl DiskRoute {
    /// Sends what is known to be missed while the guest still runs, to keep it out of the downtime.
    pub(super) async fn complete_early(&self, images: &[MirroredImage]) -> Result<()> {
        let each = images.iter().map(|image| async move {
            self.resend(image, &self.writes.missed_so_far(image).await).await
        });
        try_join_all(each).await.map(drop)
    }

    /// What completes the copies of a stopped VM, and a task that prepares it while the guest
    /// allocates clusters.
    pub(super) fn completion(
        self: Arc<Self>,
        images: Arc<[MirroredImage]>,
        volumes: Arc<[RawImage]>,
    ) -> (AbortOnDropHandle<()>, LastLook) {
        let (writes, watched) = (self.writes.clone(), images.clone());
        let preparing = tokio::spawn(async move {
            loop {
                sleep(race::LAP).await;
                writes.prepare(&watched).await;
            }
        });
        let complete = move || {
            let (route, images, volumes) = (self.clone(), images.clone(), volumes.clone());
            async move { route.complete(&images, &volumes).await.map_err(|why| format!("{why:#}")) }
                .boxed()
        };
        (AbortOnDropHandle::new(preparing), LastLook(Box::new(complete)))
    }

    async fn complete(&self, images: &[MirroredImage], volumes: &[RawImage]) -> Result<()> {
        self.hurry();
        try_join_all(images.iter().map(|image| self.complete_image(image))).await?;
        // Last, so that no failure above leaves a volume that boots.
        try_join_all(volumes.iter().map(|volume| self.send_head(volume))).await.map(drop)
    }

    async fn complete_image(&self, image: &MirroredImage) -> Result<()> {
        let parts = self.writes.lacked(image, self.in_pause(CHECKED_WITHIN)).await?;
        self.resend(image, &parts).await
    }

    async fn resend(&self, image: &MirroredImage, parts: &[Part]) -> Result<()> {
        if parts.is_empty() {
            return Ok(());
        }
        let (id, path) = (self.order.migration, image.path.display().to_string());
        info!(%id, path, parts = parts.len(), "writes that the mirror has not copied are sent");
        let (near, far) = duplex(BUFFER_BYTES);
        let sent = self.beside(far, self.writes.resend(image, parts, near)).await;
        sent.with_context(|| format!("QEMU has not copied a write to {path}, nor could the agent"))
    }

    async fn send_head(&self, volume: &RawImage) -> Result<()> {
        let (near, far) = duplex(BUFFER_BYTES);
        let (storage, limit) = (self.context.vms.storage(), self.in_pause(CHECKED_WITHIN));
        let sent = self.beside(far, head::send(storage, volume, limit, near)).await;
        sent.with_context(|| format!("the beginning of {} was not copied", volume.1.display()))
    }

    /// Connects `far` to the target's QEMU for as long as `client` has its other end.
    async fn beside(
        &self,
        far: DuplexStream,
        client: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        tokio::try_join!(Box::pin(client), Box::pin(self.relay(far))).map(drop)
    }
}
