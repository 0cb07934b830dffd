//! Ends a QEMU that is still starting after its source has given up. One that hangs at its storage
//! would keep the domain's place here, and libvirt would not answer.

use std::time::Duration;

use anyhow::Result;
use rackferry_agent_core::domain::arriving::{Start, is_own_start};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::wire::{Domain, call};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::withdrawal::is_arriving;
use crate::libvirt::{Libvirt, status_file};

/// A QEMU that starts within this is discarded in order, and closes its disks.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// May be polled only while libvirt owes the answer to this migration's Prepare, which is a part of
/// the proof in [`is_own_start`].
pub async fn end_if_abandoned(
    libvirt: &Libvirt,
    domain: &Domain,
    abandoned: &CancellationToken,
) -> ! {
    abandoned.cancelled().await;
    let mut earlier = None;
    loop {
        let ended = async {
            let client = libvirt.connect().await?;
            let now = start(&client, domain).await?;
            if is_own_start(earlier, now) {
                client.call(call::destroy(domain)).await?;
            }
            anyhow::Ok(now)
        };
        earlier = ended.await.unwrap_or_else(|error| {
            warn!(domain = domain.name, %error, "the QEMU of a cancelled migration is not ended");
            None
        });
        sleep(LOOK_EVERY).await;
    }
}

async fn start(client: &Client, domain: &Domain) -> Result<Option<Start>> {
    if client.state(domain).await?.is_none() || !client.call(call::is_starting(domain)).await? {
        return Ok(None);
    }
    let is_arriving = is_arriving(&status_file(domain))?;
    let id = client.call(call::lookup_by_uuid(domain.uuid)).await?.id;
    Ok(Some(Start { id, is_arriving }))
}
