//! A send that leaves a record, even if the sender is killed.
//!
//! A note written before or after a send is wrong if the process dies between the two. `sendfile`
//! stores its progress before it returns, and here it stores it in a mapped file. The record does
//! not survive a power cut.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::path::Path;

use memmap2::MmapMut;
use rustix::fs::{MemfdFlags, memfd_create, sendfile};

/// Counts the sent bytes of one message.
#[derive(Debug)]
pub struct Receipt {
    count: MmapMut,
    message: File,
}

impl Receipt {
    /// The path must not exist, and its folder must be this process's own.
    #[expect(unsafe_code)]
    pub fn create(path: &Path) -> io::Result<Self> {
        let message = memfd_create("message", MemfdFlags::CLOEXEC)?.into();
        let mut file = File::create_new(path)?;
        file.write_all(&0_u64.to_ne_bytes())?;
        // SAFETY: the file is new, and is only ever read or unlinked by others.
        Ok(Self { count: unsafe { MmapMut::map_mut(&file) }?, message })
    }

    /// Appends to the message.
    pub fn queue(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.message.write_all(bytes)
    }

    /// Sends the rest of the message. May be repeated after [`ErrorKind::WouldBlock`].
    pub fn send(&mut self, socket: impl AsFd) -> io::Result<()> {
        let count: &mut u64 = bytemuck::from_bytes_mut(&mut self.count);
        // Makes the page writable: the kernel may give up a fault of a process that is killed.
        *count = std::hint::black_box(*count);
        while sendfile(&socket, &self.message, Some(count), 1 << 30)? > 0 {}
        Ok(())
    }
}

/// False only if it is certain that no byte was sent with a receipt at this path.
#[must_use]
pub fn may_be_sent(path: &Path) -> bool {
    match fs::read(path) {
        Ok(count) => count.iter().any(|byte| *byte != 0),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn only_bytes_that_the_peer_can_read_are_recorded() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("receipt");
        assert!(!may_be_sent(&path));
        let mut receipt = Receipt::create(&path).unwrap();
        let message: Vec<u8> = (0..4_000_000_u32).map(|at| (at % 251) as u8).collect();
        receipt.queue(&message).unwrap();
        let (closed, _) = UnixStream::pair().unwrap();
        assert!(receipt.send(closed).is_err() && !may_be_sent(&path));

        let (ours, mut theirs) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        assert_eq!(receipt.send(&ours).unwrap_err().kind(), ErrorKind::WouldBlock);
        assert!(may_be_sent(&path));
        ours.set_nonblocking(false).unwrap();
        std::thread::spawn(move || receipt.send(ours).unwrap());
        let mut received = Vec::new();
        theirs.read_to_end(&mut received).unwrap();
        assert!(received == message);
    }
}
