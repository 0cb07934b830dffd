//! Ends an arriving copy that a dying libvirt has not resumed.
//!
//! libvirt's next daemon would kill that copy too, but does not report whether it ran, so the
//! source's copy would have to stay paused. Until then QEMU's monitor is free. It serves one client
//! at a time: nobody can resume the guest between the question and the end.

use std::time::Duration;

use anyhow::Result;
use rackferry_libvirt::status::Status;
use rackferry_libvirt::wire::Domain;
use rackferry_migrator::qmp::{Qmp, RunState};
use tokio::time::timeout;

use crate::libvirt::status_file;
use crate::metrics::Fallback;

/// libvirt's next daemon waits for the monitor meanwhile.
const LIMIT: Duration = Duration::from_secs(10);

/// True if the copy has ended, and its guest never ran.
pub(super) async fn withdraw(domain: Domain) -> bool {
    let ended = timeout(LIMIT, end_if_paused(&domain)).await.map_err(Into::into).flatten();
    ended.unwrap_or_else(|error| {
        Fallback::ArrivalUnknown.report(&domain.name, format!("{error:#}"));
        false
    })
}

async fn end_if_paused(domain: &Domain) -> Result<bool> {
    let file = status_file(domain);
    let status = || anyhow::Ok(Status::parse(&std::fs::read_to_string(&file)?)?);
    let qemu = Qmp::connect(status()?.monitor()).await?;
    // Nobody can pause a domain during libvirt's job. A guest that has run and stopped by itself has
    // another state, such as `io-error`.
    let is_paused = matches!(qemu.run_state().await?, RunState::Paused | RunState::InMigrate);
    if !is_paused || !status()?.is_arriving() {
        return Ok(false);
    }
    qemu.quit().await?;
    qemu.closed().await;
    Ok(true)
}
