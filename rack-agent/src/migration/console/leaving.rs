//! The history of a VM that has moved, on its way to the target. It waits in a file of its own: the
//! VM's folder goes at once, and the move ends without this copy. If the agent ends before it is
//! sent, the next one sends it.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rackferry_agent_core::MigrationId;
use rackferry_migrator_protocol::frame::{FrameError, Kind, Role};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::BYTES_MAX;
use crate::peer::Address;
use crate::rack::Peers;
use crate::vm::{Vm, logs};

/// Where histories wait, in the state directory.
const FOLDER: &str = "consoles";
/// A history that is not sent within this stays behind: without it nothing is lost but that.
const LIMIT: Duration = Duration::from_secs(10);
/// How often an agent that has just begun looks whether a coordinator has welcomed it.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Has the history of a VM that has moved follow it to the page server of this host. Returns when
/// the VM's folder may go.
pub async fn follow(peers: &Peers, state_dir: &Path, id: MigrationId, vm: &Vm, to: Address<'_>) {
    let Some(log) = vm.spec().serial_log(vm.dir().path()) else { return };
    let waiting = state_dir.join(FOLDER).join(id.to_string());
    let file = waiting.clone();
    let target = format!("{}\n{}\n", to.page_addr, to.host);
    match spawn_blocking(move || keep(&log, &file, &target)).await {
        Ok(Ok(true)) => {
            let peers = peers.clone();
            tokio::spawn(async move { send(&peers, id, &waiting).await });
        }
        Ok(Ok(false)) => {}
        failed => debug!(%id, ?failed, "the console's history stays behind"),
    }
}

/// Sends what an earlier agent of this host has left.
pub async fn send_left(peers: Peers, state_dir: PathBuf) {
    let Ok(entries) = fs::read_dir(state_dir.join(FOLDER)) else { return };
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())).collect::<Vec<_>>() {
        while peers.rack().is_none() {
            sleep(LOOK_EVERY).await;
        }
        let id = path.file_name().and_then(|name| name.to_str()?.parse().ok());
        match id {
            Some(id) => send(&peers, id, &path).await,
            // The file was being written.
            None => drop(fs::remove_file(&path)),
        }
    }
}

/// Copies the end of a log, with its target before it; false if there is nothing to copy.
fn keep(log: &Path, waiting: &Path, target: &str) -> io::Result<bool> {
    let history = logs::end_of(log, BYTES_MAX)?;
    if history.is_empty() {
        return Ok(false);
    }
    if let Some(folder) = waiting.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    }
    let new = waiting.with_extension("new");
    let mut options = File::options();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(target.as_bytes())?;
    file.write_all(&history)?;
    fs::rename(&new, waiting)?;
    Ok(true)
}

/// Sends a history that waits, once.
async fn send(peers: &Peers, id: MigrationId, waiting: &Path) {
    let sent = timeout(LIMIT, deliver(peers, id, waiting)).await;
    if !matches!(sent, Ok(Ok(()))) {
        debug!(%id, ?sent, "the console's history stays behind");
    }
    // One that cannot be removed is sent again by the next agent, and refused.
    let _ = fs::remove_file(waiting);
}

async fn deliver(peers: &Peers, id: MigrationId, waiting: &Path) -> anyhow::Result<()> {
    let kept = tokio::fs::read(waiting).await?;
    let mut parts = kept.splitn(3, |&byte| byte == b'\n');
    let (Some(addr), Some(host), Some(history)) = (parts.next(), parts.next(), parts.next()) else {
        return Err(io::Error::from(io::ErrorKind::InvalidData).into());
    };
    let to = Address { host: str::from_utf8(host)?, page_addr: str::from_utf8(addr)? };
    let mut call = peers.call(to, Role::Console { migration_id: id.to_string() }).await?;
    call.send(Kind::Console, history).await?;
    // The target hangs up when it has written it down.
    match call.next(LIMIT).await {
        Ok((got, _)) => Err(FrameError::Unexpected { got }.into()),
        Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use rackferry_migrator::conn;
    use rackferry_tls::Admission;
    use tokio::net::TcpListener;

    use super::*;

    /// What a target gets that takes one history.
    async fn taken(listener: TcpListener) -> (Role, Vec<u8>) {
        let (stream, _, ticket) = Admission::default().accept(&listener).await;
        let (hello, _, (mut reader, mut writer)) =
            conn::greeting(stream, None, ticket).await.unwrap();
        conn::accept(&mut writer, 2).await.unwrap();
        let mut history = Vec::new();
        assert_eq!(reader.next(&mut history).await.unwrap(), Kind::Console);
        (hello.role, history)
    }

    /// The source's agent has ended between the move and the copy, and the VM's folder is gone.
    #[tokio::test]
    async fn the_next_agent_sends_what_was_left() {
        let folder = tempfile::tempdir().unwrap();
        let peers = Peers::welcomed();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = format!("{}\nh2\n", listener.local_addr().unwrap());
        let log = folder.path().join("serial.log");
        let waiting = folder.path().join(FOLDER).join("mig-7");
        assert!(!keep(&log, &waiting, &target).unwrap(), "it has said nothing");
        fs::write(&log, "boots\nruns\n").unwrap();
        assert!(keep(&log, &waiting, &target).unwrap());
        fs::remove_file(&log).unwrap();
        let (taken, ()) = tokio::join!(taken(listener), send_left(peers, folder.path().to_owned()));
        let role = Role::Console { migration_id: "mig-7".to_owned() };
        assert_eq!(taken, (role, b"boots\nruns\n".to_vec()));
        assert!(!waiting.exists(), "it is sent once");
    }
}
