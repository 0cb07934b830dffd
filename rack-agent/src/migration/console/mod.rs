//! Transfer of a VM's serial log, so that the console has a history at the target. The source sends
//! the end of its log after its QEMU has written the last byte ([`leaving`]); the target keeps it
//! as `serial.log.1`, where a log that has grown too long goes as well.

mod leaving;

use std::time::Duration;

use rackferry_agent_core::MigrationId;
use rackferry_migrator::conn::{Framed, Peer};
use rackferry_migrator_protocol::frame::{FrameError, Kind};
use tokio::task::spawn_blocking;
use tracing::debug;

use crate::peer::{CallError, Purpose, not_expected};
use crate::rack::Peers;
use crate::vm::{VmManager, logs};

pub use leaving::{follow, send_left};

/// The most of a history that is sent.
const BYTES_MAX: u64 = 1 << 20;
/// A history comes within this, once its source has called.
const LIMIT: Duration = Duration::from_secs(2);

/// Takes the history of a VM that has come.
pub async fn receive(
    vms: &VmManager,
    peers: &Peers,
    id: MigrationId,
    peer: &Peer,
    framed: Framed,
) -> Result<(), CallError> {
    let name = peers.expected().take(Purpose::Console, id, peer);
    let vm = name.and_then(|name| vms.get(&name).ok()).ok_or_else(not_expected)?;
    let mut call = peers.accept(framed).await?;
    let history = call.receive(Kind::Console, LIMIT).await?;
    if history.len() as u64 > BYTES_MAX {
        return Err(FrameError::Unexpected { got: Kind::Console }.into());
    }
    if let Some(log) = vm.spec().serial_log(vm.dir().path()) {
        let kept = spawn_blocking(move || logs::precede(&log, &history)).await;
        debug!(vm = vm.name(), ?kept, "history of the console");
    }
    Ok(())
}
