//! The latch: a state in which QEMU itself refuses to resume, save or migrate its guest
//! (decision 128).
//!
//! QEMU refuses all that while it dumps the guest's memory. So it is told to dump into a pipe that
//! nobody reads. It has both ends of that pipe, so the latch needs no other process.

use std::os::unix::fs::{FileTypeExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use qapi::qmp::{
    ChardevBackend, ChardevHostdev, chardev_add, chardev_remove, closefd, dump_guest_memory,
    query_dump,
};
use rustix::fs::{CWD, Mode, OFlags, mkfifoat};
use rustix::io::Errno;
use serde::Deserialize;
use tokio::sync::OnceCell;
use tokio::time::sleep;

use super::{DEFAULT_TIMEOUT, Qmp, QmpError};

/// QEMU's names of the pipe's ends. A named pipe has the first, as a file and as a character device.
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
    /// The file of a pipe that QEMU opens by itself.
    named_pipe: Option<PathBuf>,
    /// Set once QEMU has the pipe.
    has_pipe: Arc<OnceCell<()>>,
}

impl Latch {
    #[must_use]
    pub fn new(qmp: Qmp) -> Self {
        Self { qmp, named_pipe: None, has_pipe: Arc::default() }
    }

    /// For a QEMU that may use no descriptor of the agent. It opens a named pipe in a folder that
    /// is its own, and that goes with it.
    #[must_use]
    pub fn in_folder(qmp: Qmp, folder: &Path) -> Self {
        Self { named_pipe: Some(folder.join(READER)), ..Self::new(qmp) }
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
        self.dump(&self.qmp).await
    }

    /// Latches a QEMU if its migration has stopped its guest. A dump pauses a guest that runs, and
    /// resumes it at its end.
    pub async fn close_unless_resumed(&self) -> Result<(), QmpError> {
        // A time-out would leave the commands queued, and their outcome unchecked.
        let qmp = self.qmp.within(Duration::MAX);
        self.give_pipe(&qmp).await?;
        // Both are queued at once and in this order, because a paused VM waits for them.
        let ((), state) = futures::try_join!(self.dump(&qmp), qmp.run_state())?;
        if state.is_migration() { Ok(()) } else { qmp.unlatch().await }
    }

    async fn give_pipe(&self, qmp: &Qmp) -> Result<(), QmpError> {
        let give = || async {
            if let Some(path) = &self.named_pipe {
                make_pipe(path).map_err(|source| QmpError::Pipe { path: path.clone(), source })?;
                return qmp.open_pipe(path).await;
            }
            let failed = |source| QmpError::Connect { path: qmp.path().to_owned(), source };
            let (reader, writer) = io::pipe().map_err(failed)?;
            futures::try_join!(qmp.give(READER, reader.into()), qmp.give(WRITER, writer.into()))?;
            Ok(())
        };
        self.has_pipe.get_or_try_init(give).await.copied()
    }

    async fn dump(&self, qmp: &Qmp) -> Result<(), QmpError> {
        let protocol = match &self.named_pipe {
            Some(path) => {
                check_pipe(path).map_err(|source| QmpError::Pipe { path: path.clone(), source })?;
                format!("file:{}", path.display())
            }
            None => format!("fd:{WRITER}"),
        };
        let dump = dump_guest_memory {
            protocol,
            paging: false,
            detach: Some(true),
            begin: None,
            length: None,
            format: None,
        };
        qmp.execute(dump).await
    }
}

/// Makes a named pipe for the owner of its folder, or takes that of an earlier migration.
fn make_pipe(path: &Path) -> io::Result<()> {
    match mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR) {
        Err(Errno::EXIST) => ensure_pipe(&fs::symlink_metadata(path)?)?,
        made => made?,
    }
    lchown(path, Some(fs::metadata(path.parent().unwrap_or(path))?.uid()), None)
}

fn ensure_pipe(file: &fs::Metadata) -> io::Result<()> {
    if file.file_type().is_fifo() { Ok(()) } else { Err(io::Error::other("it is no pipe")) }
}

/// Without a reader QEMU would hang, and without the pipe it would dump its memory into a file.
fn check_pipe(path: &Path) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    ensure_pipe(&fs::File::from(rustix::fs::open(path, flags, Mode::empty())?).metadata()?)
}

impl Qmp {
    pub async fn is_latched(&self) -> Result<bool, QmpError> {
        Ok(self.call::<Dump>(query_dump {}).await?.status == "active")
    }

    /// Makes QEMU the reader of a named pipe. A character device that no device uses reads nothing.
    async fn open_pipe(&self, path: &Path) -> Result<(), QmpError> {
        self.close_named_pipe().await?;
        let pipe = ChardevHostdev { device: path.display().to_string(), base: Default::default() };
        self.execute(chardev_add { id: READER.into(), backend: ChardevBackend::pipe(pipe.into()) })
            .await
    }

    async fn close_named_pipe(&self) -> Result<(), QmpError> {
        match self.execute(chardev_remove { id: READER.into() }).await {
            // It has none.
            Err(QmpError::Refused { .. }) => Ok(()),
            closed => closed,
        }
    }

    /// Lifts the latch, if there is one. **Crashes libvirt 9.0** unless that has a job for the
    /// domain.
    pub async fn unlatch(&self) -> Result<(), QmpError> {
        if !self.is_latched().await? {
            return Ok(());
        }
        match self.execute(closefd { fdname: READER.into() }).await {
            // The pipe is a named one, or was closed a moment ago, or the dump is somebody else's and
            // ends by itself.
            Err(QmpError::Refused { .. }) => self.close_named_pipe().await?,
            closed => closed?,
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
    use qapi::qmp::cont;
    use rackferry_test_support::Daemon;
    use rackferry_test_support::qemu::Qemu;
    use serde_json::{Value, json};

    use super::*;
    use crate::qmp::QemuVersion;

    #[tokio::test]
    async fn a_named_pipe_latches_a_real_qemu_until_it_is_closed() {
        for qemu in [Qemu::V7_2, Qemu::V10_0] {
            let folder = tempfile::tempdir().unwrap();
            let socket = folder.path().join("qmp");
            let _qemu = Daemon::spawn(qemu.command(&socket).args(["-machine", "q35", "-m", "32"]));
            let limit = Duration::from_secs(60);
            let qmp = Qmp::connect_within(&socket, limit).await.unwrap().within(limit);
            let latch = || Latch::in_folder(qmp.clone(), folder.path());
            // A migration that is cancelled early leaves its pipe to the next one.
            latch().prepare().await.unwrap();
            for _ in 0..2 {
                qmp.stop().await.unwrap();
                latch().close().await.unwrap();
                // A dump that something reads would have ended by then.
                sleep(Duration::from_millis(500)).await;
                let refusal = qmp.execute(cont {}).await.unwrap_err().to_string();
                assert!(refusal.contains("dump in process"), "{qemu:?}: {refusal}");
                qmp.unlatch().await.unwrap();
                qmp.execute(cont {}).await.unwrap();
            }

            let (spoilt, path) = (latch(), folder.path().join(READER));
            spoilt.prepare().await.unwrap();
            qmp.close_named_pipe().await.unwrap();
            spoilt.close().await.expect_err("the pipe has no reader");
            fs::remove_file(&path).unwrap();
            spoilt.close().await.expect_err("the pipe is gone");
            fs::write(&path, "").unwrap();
            spoilt.close().await.expect_err("a file has its name");
            assert!(qmp.run_state().await.unwrap().is_live(), "{qemu:?}");
        }
    }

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
