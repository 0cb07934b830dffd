//! Processes that end with their test.

use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// A child process that is killed when dropped.
pub struct Daemon(Child);

impl Daemon {
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().unwrap())
    }

    /// Starts an agent or a coordinator, which appends to `log`.
    #[track_caller]
    pub fn start(program: &mut Command, settings: &Path, log: &Path) -> Self {
        let log = File::options().create(true).append(true).open(log).unwrap();
        Self::spawn(program.arg("--config").arg(settings).stdin(Stdio::null()).stderr(log))
    }

    /// Sends SIGKILL, and waits for the end.
    pub fn crash(&mut self) {
        self.0.kill().unwrap();
        if let Err(error) = self.0.wait() {
            // An agent in this process may reap a QEMU first.
            const ECHILD: i32 = 10;
            assert_eq!(error.raw_os_error(), Some(ECHILD), "{error}");
        }
    }
}

impl Deref for Daemon {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Daemon {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
