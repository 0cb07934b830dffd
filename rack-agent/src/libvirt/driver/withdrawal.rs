//! Ends an arriving copy that a dying libvirt has not resumed.
//!
//! libvirt's next daemon would kill that copy too, but does not report whether it ran, so the
//! source's copy would have to stay paused. Until then QEMU's monitor is free. It serves one client
//! at a time: nobody can resume the guest between the question and the end.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use rackferry_agent_core::domain::arriving;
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
    let qemu = Qmp::connect(status(&file)?.monitor()).await?;
    if !never_ran(&qemu, &file).await? {
        return Ok(false);
    }
    qemu.quit().await?;
    qemu.closed().await;
    Ok(true)
}

/// Asks QEMU, and then libvirt's status `file`, whether the guest has never run.
pub(super) async fn never_ran(qemu: &Qmp, file: &Path) -> Result<bool> {
    let is_paused = matches!(qemu.run_state().await?, RunState::Paused | RunState::InMigrate);
    Ok(arriving::never_ran(is_paused, is_arriving(file)?))
}

pub(super) fn status(file: &Path) -> Result<Status> {
    Ok(Status::parse(&std::fs::read_to_string(file)?)?)
}

/// libvirt removes the file when the domain's QEMU has ended.
pub(super) fn is_arriving(file: &Path) -> Result<bool> {
    match std::fs::read_to_string(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        text => Ok(Status::parse(&text?)?.is_arriving()),
    }
}

#[cfg(test)]
mod tests {
    use super::is_arriving;

    #[test]
    fn an_unreadable_status_does_not_end_an_arrival() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("web.xml");
        assert!(!is_arriving(&file).unwrap());
        std::fs::write(&file, "<domstatus").unwrap();
        assert!(is_arriving(&file).is_err() && is_arriving(folder.path()).is_err());
    }
}
