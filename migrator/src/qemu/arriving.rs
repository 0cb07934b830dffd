//! A QEMU that reads the stream of a VM that arrives.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use rackferry_text::causes;
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::qmp::{Qmp, QmpError, RunState};
use crate::socket::StreamSocket;
use crate::vm::{ArrivingVm, VmFailure};

/// QEMU listens before it is told of to us, so this is for a machine under heavy load only.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// Between two questions whether QEMU still answers.
const ASKED_EVERY: Duration = Duration::from_secs(1);
/// A QEMU that does not answer for so long hangs. It loads a device at a time, and answers in
/// between.
const HANGS_AFTER: Duration = Duration::from_secs(5);
/// A QEMU that gives up is gone within this.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// Loading the device state after SHUT: QEMU's own bookkeeping.
const LOADED_LIMIT: Duration = Duration::from_secs(30);

/// A QEMU that waits for its VM.
#[derive(Debug)]
pub struct ArrivingQemu {
    /// The monitor of this QEMU.
    pub qmp: Qmp,
    /// Where it listens for the stream.
    pub socket: StreamSocket,
    /// The file that takes QEMU's output.
    pub log: PathBuf,
    /// Becomes true just before it is told to let the guest run.
    pub let_run: Arc<AtomicBool>,
    /// Its guest is shut down for the move.
    pub is_off: bool,
    /// The VM is paused at its source, and stays so.
    pub is_paused: bool,
}

#[async_trait]
impl ArrivingVm for ArrivingQemu {
    async fn connect(&self) -> io::Result<UnixStream> {
        timeout(CONNECT_LIMIT, self.socket.connect()).await?
    }

    /// What is loaded may run only if it ran at its source.
    async fn loaded(&self) -> Result<(), VmFailure> {
        match self.qmp.wait_loaded(LOADED_LIMIT).await {
            Ok(state) if state == RunState::Paused || state.is_live() => Ok(()),
            Ok(RunState::Prelaunch) if self.is_off => Ok(()),
            Ok(state) => Err(VmFailure::State(format!(
                "the VM was already stopped before its last pass ({state})"
            ))),
            Err(error) => Err(VmFailure::Hypervisor(self.explain(&error.to_string()))),
        }
    }

    async fn finish(&self) -> Result<(), VmFailure> {
        self.let_run.store(true, Ordering::SeqCst);
        if self.is_paused {
            return Ok(());
        }
        let ran = self.qmp.cont().await;
        let qmp = self.qmp.clone();
        tokio::spawn(async move {
            if let Err(error) = qmp.announce_self().await {
                warn!(qmp = %qmp.path().display(), error = %causes(&error), "announce-self");
            }
        });
        ran.map_err(|error| VmFailure::Hypervisor(self.explain(&format!("cont: {error}"))))
    }

    async fn hangs(&self) {
        let asked = self.qmp.within(HANGS_AFTER);
        while !matches!(asked.run_state().await, Err(QmpError::Timeout { .. })) {
            sleep(ASKED_EVERY).await;
        }
    }

    async fn ends(&self) {
        let _ = timeout(LAST_WORDS, self.qmp.closed()).await;
    }

    /// QEMU tells the reason in its log alone: the last lines as one, for tables.
    fn explain(&self, what: &str) -> String {
        const LINES: usize = 3;
        let said = self.qmp.files().explain(&log_tail(&self.log));
        let lines = said.lines().rev().take(LINES).collect::<Vec<_>>();
        let parts = [what].into_iter().chain(lines.into_iter().rev()).collect::<Vec<_>>();
        parts.join("; ")
    }
}

/// Last bytes of QEMU's output, for error messages.
#[must_use]
pub fn log_tail(log: &Path) -> String {
    const TAIL_BYTES: usize = 2048;
    let log = std::fs::read(log).unwrap_or_default();
    let tail = &log[log.len().saturating_sub(TAIL_BYTES)..];
    String::from_utf8_lossy(tail).trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::qmp::tests::Monitor;

    async fn arriving(folder: &Path) -> (ArrivingQemu, Monitor) {
        let (qmp, monitor) = Monitor::connected().await;
        let socket = StreamSocket::shared(folder.join("migrate.sock"));
        let log = folder.join("qemu.log");
        let let_run = Arc::default();
        (ArrivingQemu { qmp, socket, log, let_run, is_off: false, is_paused: false }, monitor)
    }

    #[tokio::test]
    async fn a_failure_tells_what_qemu_said_last_in_one_line() {
        let folder = tempfile::tempdir().unwrap();
        let (vm, _monitor) = arriving(folder.path()).await;
        assert_eq!(vm.explain("it ended"), "it ended");
        std::fs::write(&vm.log, "a warning\nUnknown section\nwhile loading\nload failed\n")
            .unwrap();
        assert_eq!(vm.explain("it ended"), "it ended; Unknown section; while loading; load failed");
    }

    #[tokio::test]
    async fn a_qemu_that_closes_its_socket_may_still_say_why() {
        let folder = tempfile::tempdir().unwrap();
        let (vm, monitor) = arriving(folder.path()).await;
        let ends = async {
            sleep(Duration::from_millis(50)).await;
            std::fs::write(&vm.log, "Unknown ramblock \"vga.vram\"\n").unwrap();
            drop(monitor);
        };
        tokio::join!(vm.ends(), ends);
        assert_eq!(vm.explain("broken pipe"), "broken pipe; Unknown ramblock \"vga.vram\"");
    }
}
