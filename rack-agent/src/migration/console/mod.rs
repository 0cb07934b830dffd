//! Transfer of a VM's serial log, so that the console has a history at the target. The source sends
//! the end of its log after its QEMU has written the last byte ([`leaving`]); the target keeps it
//! as `serial.log.1`, where a log that has grown too long goes as well.

mod leaving;

use std::time::Duration;

use rackferry_agent_core::MigrationId;
use rackferry_migrator::conn::{self, ConnError, Framed, Peer};
use rackferry_migrator_protocol::frame::{FrameError, Kind};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::debug;

use super::awaited::Awaited;
use crate::vm::{VmManager, logs};

pub use leaving::{follow, send_left};

/// The most of a history that is sent.
const BYTES_MAX: u64 = 1 << 20;
/// A history comes within this, once its source has called.
const LIMIT: Duration = Duration::from_secs(2);

/// Takes the history of a VM that has come.
pub async fn receive(
    vms: &VmManager,
    awaited: &Awaited,
    migration: MigrationId,
    peer: Peer,
    (mut reader, mut writer): Framed,
    own_host: u32,
) -> Result<(), ConnError> {
    let vm = awaited.take(migration, &peer);
    let Some(vm) = vm.and_then(|name| vms.get(&name).ok()) else {
        return Err(FrameError::Unexpected { got: Kind::Hello }.into());
    };
    conn::accept(&mut writer, own_host).await?;
    let mut history = Vec::new();
    match timeout(LIMIT, reader.next(&mut history)).await {
        Ok(Ok(Kind::Console)) if history.len() as u64 <= BYTES_MAX => {}
        Ok(Ok(got)) => return Err(FrameError::Unexpected { got }.into()),
        Ok(Err(error)) => return Err(error),
        Err(_) => return Err(ConnError::Closed),
    }
    if let Some(log) = vm.spec().serial_log(vm.dir().path()) {
        let kept = spawn_blocking(move || logs::precede(&log, &history)).await;
        debug!(vm = vm.name(), ?kept, "history of the console");
    }
    Ok(())
}
