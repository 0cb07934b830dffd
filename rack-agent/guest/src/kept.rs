//! What a daemon leaves to the next one. It lies in `/run`: a guest that boots is not suspended.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use rackferry_guest_core::{Outcome, Posture};
use serde::{Deserialize, Serialize};

use crate::log;

/// The state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Kept {
    /// How far hooks are; applications say it themselves.
    pub posture: Posture,
    /// What has become of the newest order.
    pub outcome: Option<Outcome>,
    /// What the last `reopen` came to.
    pub address: Option<String>,
    /// How many applications are connected.
    pub applications: usize,
}

/// Its file.
pub struct Store {
    path: PathBuf,
    written: Kept,
    _lock: File,
}

impl Store {
    /// Takes the files beside a socket, and reads the state.
    pub fn open(socket: &Path) -> Result<(Self, Kept)> {
        let lock = socket.with_extension("lock");
        let made = socket.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| private(&lock));
        let file = made.with_context(|| format!("cannot create {}", lock.display()))?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => bail!("another daemon serves {}", socket.display()),
            locked => locked.with_context(|| format!("cannot lock {}", lock.display()))?,
        }
        let path = socket.with_extension("state");
        let kept: Kept = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Kept::default(),
            read => {
                read.and_then(|text| Ok(serde_json::from_slice(&text)?)).unwrap_or_else(|error| {
                    log(format_args!("{} is ignored: {error}", path.display()));
                    Kept::default()
                })
            }
        };
        Ok((Self { path, written: kept.clone(), _lock: file }, kept))
    }

    /// Writes what has changed. A failure is only logged: applications must be resumed also while
    /// `/run` is full.
    pub fn write(&mut self, kept: &Kept) {
        if *kept == self.written {
            return;
        }
        let new = self.path.with_extension("new");
        let write = || -> io::Result<()> {
            private(&new)?.write_all(&serde_json::to_vec(kept)?)?;
            fs::rename(&new, &self.path)
        };
        if let Err(error) = write() {
            log(format_args!("cannot write {}: {error}", self.path.display()));
        }
        self.written = kept.clone();
    }
}

/// Addresses can have keys of memory regions.
fn private(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}
