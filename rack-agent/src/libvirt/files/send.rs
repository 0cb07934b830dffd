//! The source's end of a file's call.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use rackferry_migrator::carrier::{Outbound, StreamProgress};
use rackferry_migrator::nbd::Client;
use rackferry_migrator::pace::Pace;
use rackferry_migrator::sender::Route;
use rackferry_migrator_protocol::frame::{Holder, Role};
use rackferry_model::control::StartSource;
use rackferry_model::session;
use rackferry_proto::v1;
use tokio::io::{DuplexStream, duplex};
use tokio::time::timeout;
use tracing::info;

use super::dialogue::ToReceiver;
use super::{Original, PIECE_BYTES, SILENCE, STORED_WITHIN};
use crate::host::storage::Storage;
use crate::libvirt::Libvirt;
use crate::migration::moves::AgentContext;
use crate::migration::moves::backend::DiskCounters;
use crate::peer::Address;
use crate::rack::Guest;

/// Writes that are not confirmed yet. The carrier bounds their bytes.
const WRITES: usize = 64;

/// The way of files to a target.
#[derive(Clone, Copy)]
pub struct FileRoute<'a> {
    pub libvirt: &'a Libvirt,
    pub context: &'a AgentContext,
    pub order: &'a StartSource,
    pub pace: &'a Arc<Pace>,
    pub counters: &'a DiskCounters,
}

impl FileRoute<'_> {
    /// Sends the files that the target lacks, each base before its overlay. Cancel safe.
    pub async fn send(self, files: &[v1::DiskPlace]) -> Result<()> {
        let host = &self.order.target.host;
        for file in files.iter().rev() {
            let sent = Box::pin(self.send_one(file)).await;
            sent.with_context(|| format!("{} was not copied to {host}", file.path))?;
        }
        Ok(())
    }

    async fn send_one(self, file: &v1::DiskPlace) -> Result<()> {
        let StartSource { migration, vm, target, crossing, options, .. } = self.order;
        let storage = &self.libvirt.files.storage;
        let path = Path::new(&file.path);
        let original = Original::open(storage, path).await?;
        ensure!(original.inode == file.inode, "it was replaced");

        let peers = &self.context.peers;
        let rack = peers.rack().context("not welcomed")?;
        let session = session::of_file(uuid::Uuid::new_v4().as_u64_pair().1);
        let role = Role::File { copy: migration.0, session };
        let call = ToReceiver(peers.call(Address::from(target), role).await?);
        let Some(framed) = call.offer(file, &original.header).await? else { return Ok(()) };

        info!(%vm, path = file.path, bytes = original.header.takes, "a file is being copied");
        let _moving = self.context.memories.traffic.begin();
        let claimant = Holder { host: target.id.0, session };
        let domain = peers.tenancy().leaves(&Guest::own(vm.as_str()), options.dedup).await;
        let route =
            Route::new(rack.clone(), self.pace.clone(), options, domain, crossing.0, claimant);
        let outbound = Outbound::start(framed, route).without_guest();
        let counters = outbound.counters();
        self.counters.add(counters.clone());
        let (near, mut far) = duplex(2 * PIECE_BYTES);
        let progress = StreamProgress::default();
        let carried = async { Ok(outbound.run(&mut far, &progress).await?) };
        tokio::try_join!(write(storage, path, original, near), carried)?;
        info!(%vm, path = file.path, wire_bytes = counters.totals().wire_bytes, "a file is copied");
        Ok(())
    }
}

async fn write(
    storage: &Storage,
    path: &Path,
    mut original: Original,
    socket: DuplexStream,
) -> Result<()> {
    let (mut client, _) = answered(Client::open(socket, "file")).await?;
    let mut open = 0;
    loop {
        let read = move |_: &Path| Ok((original.read()?, original));
        let piece;
        (piece, original) = storage.ask_within(STORED_WITHIN, path, read).await?;
        let Some((offset, piece)) = piece else { break };
        answered(client.write_ahead(offset, &piece)).await?;
        if open < WRITES {
            open += 1;
        } else {
            answered(client.confirmed()).await?;
        }
    }
    for _ in 0..open {
        answered(client.confirmed()).await?;
    }
    answered(client.flush()).await
}

async fn answered<T>(step: impl Future<Output = std::io::Result<T>>) -> Result<T> {
    Ok(timeout(SILENCE, step).await.ok().context("the target does not answer")??)
}
