//! The latch: a state in which QEMU itself refuses to resume, save or migrate its guest
//! (decision 128).
//!
//! QEMU refuses all that while it dumps the guest's memory. So it is told to dump into a pipe that
//! nobody reads. It has both ends of that pipe, so the latch needs no other process.

use std::sync::Arc;
use std::time::Duration;

use qapi::qmp::{closefd, dump_guest_memory, query_dump};
use serde::Deserialize;
use tokio::sync::OnceCell;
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

/// The latch of one migration. Clones share it.
#[derive(Clone, Debug)]
pub struct Latch {
    qmp: Qmp,
    /// Set once QEMU has both ends of the pipe.
    has_pipe: Arc<OnceCell<()>>,
}

impl Latch {
    #[must_use]
    pub fn new(qmp: Qmp) -> Self {
        Self { qmp, has_pipe: Arc::default() }
    }

    /// Gives QEMU the pipe while its guest still runs, so that the downtime has only one command.
    /// The pipe has no effect by itself, and the next migration replaces it. After an error, the
    /// pipe is given when the latch is closed.
    pub async fn prepare(&self) -> Result<(), QmpError> {
        self.give_pipe(&self.qmp).await
    }

    /// Latches a QEMU that is not latched, and whose guest nobody can have resumed.
    pub async fn close(&self) -> Result<(), QmpError> {
        self.give_pipe(&self.qmp).await?;
        dump(&self.qmp).await
    }

    /// Latches a QEMU if its migration has stopped its guest. A dump pauses a guest that runs, and
    /// resumes it at its end.
    pub async fn close_unless_resumed(&self) -> Result<(), QmpError> {
        // A time-out would leave the commands queued, and their outcome unchecked.
        let qmp = self.qmp.within(Duration::MAX);
        self.give_pipe(&qmp).await?;
        // Both are queued at once and in this order, because a paused VM waits for them.
        let ((), state) = futures::try_join!(dump(&qmp), qmp.run_state())?;
        if state.is_migration() { Ok(()) } else { qmp.unlatch().await }
    }

    async fn give_pipe(&self, qmp: &Qmp) -> Result<(), QmpError> {
        let give = || async {
            let failed = |source| QmpError::Connect { path: qmp.path().to_owned(), source };
            let (reader, writer) = std::io::pipe().map_err(failed)?;
            futures::try_join!(qmp.give(READER, reader.into()), qmp.give(WRITER, writer.into()))?;
            Ok::<(), QmpError>(())
        };
        self.has_pipe.get_or_try_init(give).await.copied()
    }
}

async fn dump(qmp: &Qmp) -> Result<(), QmpError> {
    let dump = dump_guest_memory {
        protocol: format!("fd:{WRITER}"),
        paging: false,
        detach: Some(true),
        begin: None,
        length: None,
        format: None,
    };
    qmp.execute(dump).await
}

impl Qmp {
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

#[cfg(test)]
mod tests {
    use std::future::ready;

    use parking_lot::Mutex;
    use serde_json::{Value, json};

    use super::*;
    use crate::qmp::QemuVersion;

    #[tokio::test]
    async fn only_a_latch_that_is_not_prepared_needs_its_pipe_during_the_downtime() {
        for (is_refused, expected) in [
            (false, &["dump-guest-memory"][..]),
            (true, &["getfd", "getfd", "dump-guest-memory"][..]),
        ] {
            let qemu = Arc::new(Mutex::new((is_refused, Vec::<Value>::new())));
            let shared = qemu.clone();
            let version = QemuVersion { major: 10, minor: 0, micro: 0 };
            let qmp = Qmp::through("recorder".into(), version, move |line, _| {
                let (refuses, sent) = &mut *shared.lock();
                sent.push(serde_json::from_str::<Value>(&line).unwrap()["execute"].clone());
                let answer = match *refuses {
                    true => json!({"error": {"class": "GenericError", "desc": "no"}}),
                    false => json!({"return": {}}),
                };
                ready(Ok(answer.to_string()))
            });
            let latch = Latch::new(qmp.clone());
            assert_eq!(latch.prepare().await.is_err(), is_refused);
            // Commands keep their order, so none of the preparation is left after this one.
            assert_eq!(qmp.stop().await.is_err(), is_refused);
            *qemu.lock() = (false, Vec::new());
            latch.close().await.unwrap();
            assert_eq!(qemu.lock().1, expected);
        }
    }
}
