//! A pause that takes one command (decision 96). QEMU stops a running VM to save its devices, and
//! resumes it afterwards. It saves them to a pipe here, so the pause lasts until that is read.
//!
//! A TPM completes its command while it is saved, and so writes guest memory. The work in the pause
//! of such a VM begins only when the pipe has brought the state of the TPM (decision 168).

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
/// The length and the name with which QEMU begins the state of an emulated TPM.
const TPM_SECTION: &[u8] = b"\x0ctpm-emulator";
/// Two numbers follow that name. QEMU writes more only after the TPM has completed its command.
const TPM_HEADER_BYTES: usize = TPM_SECTION.len() + 8;

/// Dropping it ends a pause.
#[derive(Debug)]
pub(super) struct QuickPause {
    pipe: Receiver,
    capacity: usize,
    lent: LentFile,
    /// Bytes of the last device state.
    expected: usize,
    has_tpm: bool,
}

pub(super) struct Saved<T> {
    pub state: Vec<u8>,
    pub done: T,
    /// Else the VM may have resumed, or its TPM have written, during the work.
    pub was_held: bool,
}

impl QuickPause {
    /// For a device state of about so many bytes; none if that cannot fill a pipe.
    pub async fn new(qmp: &Qmp, expected: usize, has_tpm: bool) -> Result<Option<Self>> {
        // The smaller the pipe, the more can be read while QEMU is still held.
        let most = if has_tpm { PAGE_SIZE } else { CAPACITY };
        let Some(wanted) = [most, PAGE_SIZE].into_iter().find(|it| it + MARGIN < expected) else {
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
        Ok(Some(Self { pipe, capacity, lent: qmp.lend(writer).await?, expected, has_tpm }))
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
        let first_part = limit;
        let mut is_saved = false;
        let mut finished = None;
        let (done, written) = loop {
            if let Some(finished) = finished.take_if(|_| is_saved) {
                break finished;
            }
            if state.len() >= DEVICE_STATE_BYTES {
                return Err(cannot(SAVE)(io::ErrorKind::FileTooLarge));
            }
            let room = limit - state.len();
            let may_work = if self.has_tpm { room == 0 || is_saved } else { !state.is_empty() };
            let mut part = (&mut self.pipe).take(room as u64);
            tokio::select! {
                saved = &mut command, if !is_saved => is_saved = saved.map(|()| true)?,
                read = part.read_buf(&mut state), if room > 0 => {
                    if read.map_err(cannot(SAVE))? == 0 {
                        return Err(cannot(SAVE)(io::ErrorKind::UnexpectedEof));
                    }
                }
                done = &mut work, if may_work && finished.is_none() => {
                    // The most that QEMU can have written so far.
                    finished = Some((done?, state.len() + self.capacity));
                    limit = DEVICE_STATE_BYTES;
                }
            }
        };
        self.read_rest(&mut state).await.map_err(cannot(SAVE))?;
        self.expected = state.len();
        let was_quiet = !self.has_tpm || state.get(..first_part).is_some_and(has_saved_tpm);
        Ok(Saved { was_held: was_quiet && state.len() > written, state, done })
    }

    /// QEMU keeps the pipe open, so no end of file follows.
    async fn read_rest(&mut self, state: &mut Vec<u8>) -> io::Result<()> {
        let rest = rustix::io::ioctl_fionread(&self.pipe)?;
        (&mut self.pipe).take(rest).read_to_end(state).await.map(drop)
    }
}

/// Whether this beginning of a device state shows that the TPM has completed its command.
fn has_saved_tpm(state: &[u8]) -> bool {
    state.windows(TPM_HEADER_BYTES + 1).any(|bytes| bytes.starts_with(TPM_SECTION))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_byte_after_the_header_of_its_section_shows_that_a_tpm_is_saved() {
        let header = [&b"timer"[..], TPM_SECTION, &[0; 8][..]].concat();
        assert!(!has_saved_tpm(&header));
        assert!(has_saved_tpm(&[header, vec![0]].concat()));
        assert!(!has_saved_tpm(&[0; 64]));
    }
}
