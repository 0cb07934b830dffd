//! Transfer of a VM's serial log, so that the console has a history at the target. The source sends
//! the end of its log after its QEMU has written the last byte ([`leaving`]); the target keeps it
//! as `serial.log.1`, where a log that has grown too long goes as well.

mod leaving;

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rackferry_agent_core::{HostName, MigrationId};
use rackferry_migrator::conn::{self, ConnError, Framed, Peer};
use rackferry_migrator_protocol::frame::{FrameError, Kind};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::debug;

use crate::agent::Agent;
use crate::vm::logs;

pub use leaving::{follow, send_left};

/// The most of a history that is sent.
const BYTES_MAX: u64 = 1 << 20;
/// A history comes within this, once its source has called.
const LIMIT: Duration = Duration::from_secs(2);
/// VMs that a history is awaited of: sources of earlier versions send none.
const AWAITED_MAX: usize = 256;

/// VMs that have come and whose history is awaited, by migration. Held for look-ups only.
#[derive(Debug, Default)]
pub struct Awaited(Mutex<BTreeMap<MigrationId, Expected>>);

#[derive(Debug)]
struct Expected {
    vm: String,
    source: Option<HostName>,
}

impl Expected {
    fn comes_from(&self, caller: &Peer) -> bool {
        match caller {
            Peer::Known(peer) => {
                self.source.as_ref().is_some_and(|source| source.as_str() == peer.name)
            }
            Peer::Unnamed(_) => true,
        }
    }
}

impl Awaited {
    /// A VM comes with this migration from this host.
    pub fn expect(&self, migration: MigrationId, vm: &str, source: Option<HostName>) {
        let expected = Expected { vm: vm.to_owned(), source };
        let mut awaited = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        awaited.insert(migration, expected);
        if awaited.len() > AWAITED_MAX {
            awaited.pop_first();
        }
    }

    /// The VM that this caller may send something of.
    pub fn awaited(&self, migration: MigrationId, caller: &Peer) -> Option<String> {
        let awaited = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        awaited.get(&migration).filter(|one| one.comes_from(caller)).map(|one| one.vm.clone())
    }

    /// The VM whose history this caller may send, once.
    pub fn take(&self, migration: MigrationId, caller: &Peer) -> Option<String> {
        let mut awaited = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        awaited.get(&migration).filter(|one| one.comes_from(caller))?;
        awaited.remove(&migration).map(|expected| expected.vm)
    }
}

/// Takes the history of a VM that has come.
pub async fn receive(
    agent: &Agent,
    migration: MigrationId,
    peer: Peer,
    (mut reader, mut writer): Framed,
    own_host: u32,
) -> Result<(), ConnError> {
    let vm = agent.consoles().take(migration, &peer);
    let Some(vm) = vm.and_then(|name| agent.vms().get(&name).ok()) else {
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
