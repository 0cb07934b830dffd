//! A pause that takes one command (decision 96). QEMU stops a running VM to save its devices, and
//! resumes it afterwards. It saves them to a pipe here, so the pause lasts until that is read.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;

use nix::fcntl::{FcntlArg, fcntl};
use rackferry_dedup_index::PAGE_SIZE;
use rustix::fs::{Mode, fchmod};
use rustix::io::Errno;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;

use super::error::{Result, cannot};
use super::qemu::SAVE;
use crate::limits::DEVICE_STATE_BYTES;
use crate::qmp::{LentFile, Qmp};

/// QEMU writes at most so much at a time.
const CAPACITY: usize = 32 << 10;
/// By which the device state may shrink from one pause to the next.
const MARGIN: usize = 2 * PAGE_SIZE;

/// Dropping it ends a pause.
#[derive(Debug)]
pub(super) struct QuickPause {
    pipe: Receiver,
    capacity: usize,
    lent: LentFile,
    /// Bytes of the last device state.
    expected: usize,
}

pub(super) struct Saved<T> {
    pub state: Vec<u8>,
    pub done: T,
    /// Else the VM may have resumed during the work.
    pub was_held: bool,
}

impl QuickPause {
    /// For a device state of about so many bytes; none if that cannot fill a pipe.
    pub async fn new(qmp: &Qmp, expected: usize) -> Result<Option<Self>> {
        let Some(wanted) = [CAPACITY, PAGE_SIZE].into_iter().find(|it| it + MARGIN < expected)
        else {
            return Ok(None);
        };
        let open = || {
            let (reader, writer) = io::pipe()?;
            // QEMU opens it anew, as its own user.
            fchmod(&writer, Mode::from_raw_mode(0o622))?;
            let capacity = fcntl(&reader, FcntlArg::F_SETPIPE_SZ(wanted as i32))? as usize;
            let pipe = Receiver::from_owned_fd(reader.into())?;
            io::Result::Ok((pipe, capacity, OwnedFd::from(writer)))
        };
        let (pipe, capacity, writer) = open().map_err(cannot(SAVE))?;
        Ok(Some(Self { pipe, capacity, lent: qmp.lend(writer).await?, expected }))
    }

    /// Does `work` while QEMU saves its devices; QEMU answers no command meanwhile.
    pub async fn run<T>(
        &mut self,
        qmp: &Qmp,
        work: impl Future<Output = Result<T>>,
    ) -> Result<Saved<T>> {
        // Older QEMUs close it when their last monitor disconnects. The command would then
        // overwrite the file that has got its number.
        if rustix::io::read(&self.pipe, &mut [0_u8; 1]) != Err(Errno::AGAIN) {
            return Err(cannot(SAVE)(io::Error::other("QEMU has closed its pipe")));
        }
        let mut command = pin!(qmp.save_devices_to_pipe(self.lent));
        let mut work = pin!(work);
        let mut state = Vec::with_capacity(self.expected + MARGIN);
        let mut limit = self.expected.saturating_sub(self.capacity + MARGIN).max(1);
        let mut is_saved = false;
        let mut finished = None;
        let (done, written) = loop {
            if let Some(finished) = finished.take_if(|_| is_saved) {
                break finished;
            }
            if state.len() >= DEVICE_STATE_BYTES {
                return Err(cannot(SAVE)(io::ErrorKind::FileTooLarge));
            }
            let has_stopped = !state.is_empty();
            let room = limit - state.len();
            let mut part = (&mut self.pipe).take(room as u64);
            tokio::select! {
                saved = &mut command, if !is_saved => is_saved = saved.map(|()| true)?,
                read = part.read_buf(&mut state), if room > 0 => {
                    if read.map_err(cannot(SAVE))? == 0 {
                        return Err(cannot(SAVE)(io::ErrorKind::UnexpectedEof));
                    }
                }
                done = &mut work, if has_stopped && finished.is_none() => {
                    // The most that QEMU can have written so far.
                    finished = Some((done?, state.len() + self.capacity));
                    limit = DEVICE_STATE_BYTES;
                }
            }
        };
        self.read_rest(&mut state).await.map_err(cannot(SAVE))?;
        self.expected = state.len();
        Ok(Saved { was_held: state.len() > written, state, done })
    }

    /// QEMU keeps the pipe open, so no end of file follows.
    async fn read_rest(&mut self, state: &mut Vec<u8>) -> io::Result<()> {
        let rest = rustix::io::ioctl_fionread(&self.pipe)?;
        (&mut self.pipe).take(rest).read_to_end(state).await.map(drop)
    }
}
