//! The life cycles of the copies of local disks (decision 136).
//!
//! Each module converts the stored record of one kind of copy to the terms of
//! [`rackferry_agent_core::disks`], and says what proves that a file is that copy and untouched.
//! That rule decides, and [`crate::host::storage::folder`] changes the names. The layers above say
//! only what has become of the VM.
//!
//! | module | copy |
//! |---|---|
//! | [`arriving`] | one that a migration or a backup writes |
//! | [`moving`] | the images of a migrating VM that is no domain, on both of its hosts |
//! | [`left`] | the image of a VM that has left |
//! | [`kept`] | the images that a pair has left |
//! | [`prepared`] | none, but blocks for a disk that is still to come |
//! | [`replica`] | the disks of a pair that lasts |
//! | [`spared`] | any file that stays because somebody else may have used it |

pub mod arriving;
pub mod kept;
pub mod left;
pub mod moving;
pub mod prepared;
pub mod replica;
pub mod spared;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{Mode, OFlags, fsync, openat};
use tokio::sync::Notify;

use crate::host::note::NoteError;
pub use crate::host::storage::folder::in_the_way;
use crate::host::storage::folder::{Suffix, ensure_no_overlay};
use crate::host::storage::{Storage, StorageError};
use crate::policy::Policy;

/// Freeing a large image takes a while.
pub const IMAGE_LIMIT: Duration = Duration::from_secs(60);

/// Why an image or its record is not as it should be.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("VM {vm}: cannot open {}", path.display())]
    Image { vm: String, path: PathBuf, source: StorageError },
    #[error(transparent)]
    Note(#[from] NoteError),
}

/// The way to the images of this host, and to their records.
#[derive(Debug)]
pub struct Disks {
    state_dir: PathBuf,
    storage: Storage,
    policy: Policy,
    /// When this agent began.
    started: SystemTime,
    /// Tells the image collector of a new left or spared image.
    pub news: Notify,
}

impl Disks {
    pub fn new(state_dir: PathBuf, storage: Storage, policy: Policy) -> Self {
        Self { state_dir, storage, policy, started: SystemTime::now(), news: Notify::new() }
    }

    /// Changes the folder of a VM's image durably, as far as the policy allows.
    pub async fn in_folder<T: Send + 'static>(
        &self,
        vm: &str,
        path: &Path,
        change: impl FnOnce(&File, &Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, DiskError> {
        let durably = move |folder: &File, file: &Path| {
            let changed = change(folder, file)?;
            fsync(openat(folder, ".", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?)?;
            Ok(changed)
        };
        self.look_in_folder(vm, path, durably).await
    }

    /// Fails if an image must keep its name for an overlay beside it, other than an `outdated` one.
    /// It reads the header of every file in the folder, so no guest may wait for it.
    pub async fn ensure_no_overlay(
        &self,
        vm: &str,
        path: &Path,
        outdated: Vec<PathBuf>,
    ) -> Result<(), DiskError> {
        let look = move |folder: &File, file: &Path| ensure_no_overlay(folder, file, &outdated);
        self.look_in_folder(vm, path, look).await
    }

    /// As [`Self::in_folder`], but without a flush.
    async fn look_in_folder<T: Send + 'static>(
        &self,
        vm: &str,
        path: &Path,
        look: impl FnOnce(&File, &Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, DiskError> {
        let policy = self.policy.clone();
        let work = move |path: &Path| {
            // A link is renamed itself, so that its name is free. A policy may allow only the file.
            let flags = OFlags::PATH | OFlags::DIRECTORY;
            let named = path.parent().and_then(|it| policy.open(it, flags, Mode::empty()).ok());
            let (folder, file) = match named.zip(path.file_name()) {
                Some((folder, file)) => (folder, file.to_owned()),
                None => policy.open_folder(path)?,
            };
            look(&folder, file.as_ref())
        };
        let done = self.storage.ask_within(IMAGE_LIMIT, path, work).await;
        done.map_err(|source| DiskError::Image { vm: vm.to_owned(), path: path.to_owned(), source })
    }
}

/// The name of a disk's copy until that is committed.
pub fn unfinished(path: &Path) -> PathBuf {
    Suffix::Unfinished.of(path)
}

/// The name of the disk that an unfinished copy is for. Any other name stays as it is.
pub fn finished(path: &Path) -> PathBuf {
    let name = path.file_name().and_then(|it| it.to_str()?.strip_prefix('.'));
    let name = name.and_then(|it| it.strip_suffix(Suffix::Unfinished.text()));
    name.map_or_else(|| path.to_owned(), |name| path.with_file_name(name))
}

/// What is said of a copy that would not be on this host's own storage.
pub fn not_own(path: &Path) -> String {
    format!(
        "no copy of {} is taken: its folder is not in local_disks of the agent's settings, or is shared storage",
        path.display()
    )
}
