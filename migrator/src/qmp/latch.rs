//! The latch: a state in which QEMU itself refuses to resume, save or migrate its guest
//! (decision 128).
//!
//! QEMU refuses all that while it dumps the guest's memory. So it is told to dump into a pipe that
//! nobody reads. It has both ends of that pipe, so the latch needs no other process.

use std::time::Duration;

use qapi::qmp::{closefd, dump_guest_memory, query_dump};
use serde::Deserialize;
use tokio::time::sleep;

use super::{DEFAULT_TIMEOUT, Qmp, QmpError};

/// QEMU's names of the pipe's ends. The manual names the first.
const READER: &str = "rackferry-latch";
const WRITER: &str = "rackferry-latch-dump";
/// QEMU reports the end of a dump before it sends the event and allows migrations again.
const CLEANED_UP_WITHIN: Duration = Duration::from_millis(50);

#[derive(Deserialize)]
struct Dump {
    status: String,
}

impl Qmp {
    /// Latches a QEMU that is not latched, and whose guest nobody can have resumed.
    pub async fn latch(&self) -> Result<(), QmpError> {
        let failed = |source| QmpError::Connect { path: self.path().to_owned(), source };
        let (reader, writer) = std::io::pipe().map_err(failed)?;
        let dump = dump_guest_memory {
            protocol: format!("fd:{WRITER}"),
            paging: false,
            detach: Some(true),
            begin: None,
            length: None,
            format: None,
        };
        // All are queued at once and in this order, because a paused VM may wait for them.
        let queued = futures::try_join!(
            self.give(READER, reader.into()),
            self.give(WRITER, writer.into()),
            self.execute(dump),
        );
        queued.map(drop)
    }

    /// Latches a QEMU if its migration has stopped its guest. A dump pauses a guest that runs, and
    /// resumes it at its end.
    pub async fn latch_unless_resumed(&self) -> Result<(), QmpError> {
        // A time-out would leave the commands queued, and their outcome unchecked.
        let qmp = self.within(Duration::MAX);
        qmp.latch().await?;
        match qmp.run_state().await?.is_migration() {
            true => Ok(()),
            false => qmp.unlatch().await,
        }
    }

    pub async fn is_latched(&self) -> Result<bool, QmpError> {
        Ok(self.call::<Dump>(query_dump {}).await?.status == "active")
    }

    /// Lifts the latch, if there is one. **Crashes libvirt 9.0** unless that has a job for the
    /// domain.
    pub async fn unlatch(&self) -> Result<(), QmpError> {
        if !self.is_latched().await? {
            return Ok(());
        }
        match self.execute(closefd { fdname: READER.into() }).await {
            // It was closed a moment ago, or the dump is somebody else's and ends by itself.
            Ok(()) | Err(QmpError::Refused { .. }) => {}
            Err(error) => return Err(error),
        }
        let has_ended = |qmp: Qmp| async move { Ok((!qmp.is_latched().await?).then_some(())) };
        self.wait_until("the end of QEMU's dump", DEFAULT_TIMEOUT, has_ended).await?;
        sleep(CLEANED_UP_WITHIN).await;
        Ok(())
    }
}
