//! Access to shared storage. A call into storage that does not answer (NFS without its server)
//! cannot be interrupted, so each runs in a thread of its own: not on the runtime, which would stop
//! every session, nor in its blocking pool, for whose end it waits. The number of such threads is
//! limited, and those that hang are counted.

pub(crate) mod access;
pub(crate) mod blank;
pub(crate) mod blocks;
mod digests;
pub(crate) mod disk_identity;
pub(crate) mod folder;
pub mod image;
pub(crate) mod layout;
mod local;
pub(crate) mod lock;
pub mod network;
pub(crate) mod open_files;
pub(crate) mod shared;
pub(crate) mod users;
pub(crate) mod version;
pub(crate) mod volume;
pub(crate) mod writer;
mod writes;

use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use super::user::{self, Access};
use digests::Digests;
use image::Chain;
use version::Version;
use writes::Writes;

pub(crate) use digests::READ_WITHIN;

/// Storage answers within this, or counts as hung. Less than a preflight check may take.
pub const STORAGE_LIMIT: Duration = Duration::from_secs(2);
/// Calls into storage at a time, hung ones among them.
pub const STORAGE_THREADS: usize = 16;

/// Why something in storage is not known.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The call has not come back.
    #[error("its storage does not answer")]
    Hangs,
    /// There is no thread left for the call.
    #[error(
        "not checked: {STORAGE_THREADS} other checks are waiting for storage that does not answer"
    )]
    Full,
    /// The kernel refuses.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

/// Another QEMU writes to the image at this path.
#[derive(Debug, thiserror::Error)]
#[error("{0} is locked by another QEMU")]
pub struct ImageLocked(pub String);

/// The version of a file among those of all file systems. It holds only until the host boots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FileId {
    device: u64,
    version: Version,
    /// The file's ctime. `cp -p` sets the other time back, but no program can set this one.
    changed: SystemTime,
}

impl FileId {
    fn of(about: &Metadata) -> Self {
        Self { device: about.dev(), version: Version::of(about), changed: version::changed(about) }
    }
}

/// The way to shared storage. Bounded by its threads; clones share them.
#[derive(Clone, Debug)]
pub struct Storage {
    limit: Duration,
    threads: usize,
    free: Arc<Semaphore>,
    hung: Arc<Hung>,
    digests: Arc<Digests>,
    writes: Arc<Writes>,
}

/// Paths of calls that have not come back in time, one entry a call. Held for look-ups only.
#[derive(Debug, Default)]
struct Hung(Mutex<Vec<PathBuf>>);

impl Hung {
    fn paths(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        self.0.lock()
    }
}

/// Where a path leads. What is not there yet lies where its folder is; `None`: it cannot be told.
/// Blocks.
pub fn real(path: &Path) -> Option<PathBuf> {
    match users::permitted(|| fs::canonicalize(path)) {
        Ok(real) => Some(real),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // A link to what is not there would be followed by whatever makes it.
            if users::permitted(|| fs::symlink_metadata(path)).is_ok() {
                return None;
            }
            real(path.parent()?).map(|folder| folder.join(path.file_name().unwrap_or_default()))
        }
        Err(_) => None,
    }
}

impl Default for Storage {
    fn default() -> Self {
        Self::new(STORAGE_LIMIT, STORAGE_THREADS)
    }
}

impl Storage {
    pub(crate) fn new(limit: Duration, threads: usize) -> Self {
        let free = Arc::new(Semaphore::new(threads));
        let (hung, digests, writes) = (Arc::default(), Arc::default(), Arc::default());
        Self { limit, threads, free, hung, digests, writes }
    }

    /// Opens a file as the agent itself, and closes it again. Takes no longer than
    /// [`STORAGE_LIMIT`]. Cancel safe.
    pub async fn open(&self, path: &Path, writable: bool) -> Result<(), StorageError> {
        let open = move |path: &Path| OpenOptions::new().read(true).write(writable).open(path);
        self.ask(path, open).await.map(|_: File| ())
    }

    /// What tells a file from the one that replaces it. As [`Storage::open`].
    pub async fn identity(&self, path: &Path) -> Result<FileId, StorageError> {
        self.metadata(path).await.map(|about| FileId::of(&about))
    }

    /// Bytes that a file takes. As [`Storage::open`].
    pub async fn taken(&self, path: &Path) -> Result<u64, StorageError> {
        self.metadata(path).await.map(|about| about.blocks() * 512)
    }

    pub(crate) async fn metadata(&self, path: &Path) -> Result<Metadata, StorageError> {
        self.ask(path, |path| users::permitted(|| fs::metadata(path))).await
    }

    /// Where a path leads, as a policy asks. As [`Storage::open`].
    pub async fn real(&self, path: &Path) -> Result<Option<PathBuf>, StorageError> {
        self.ask(path, |path| Ok(real(path))).await
    }

    /// What keeps a user without rights of its own from a file or a folder. As [`Storage::open`].
    pub(crate) async fn barred(
        &self,
        path: &Path,
        access: Access,
    ) -> Result<Option<String>, StorageError> {
        self.ask(path, move |path| Ok(user::barred(path, access))).await
    }

    /// What tells a disk from others of its name. As [`Storage::open`].
    pub(crate) async fn place(&self, path: &Path) -> Result<disk_identity::Place, StorageError> {
        self.ask(path, disk_identity::place).await
    }

    /// The images behind a qcow2 image. As [`Storage::open`].
    pub(crate) async fn chain(&self, path: &Path) -> Result<Chain, StorageError> {
        self.ask(path, image::chain).await
    }

    /// The external data file of a qcow2 image.
    pub(crate) async fn data_file(&self, path: &Path) -> Result<Option<PathBuf>, StorageError> {
        self.ask(path, image::data_file).await
    }

    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        path: &Path,
        call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StorageError> {
        self.ask_within(self.limit, path, call).await
    }

    /// Makes a call into storage. Cancel safe: what it gives is then dropped by its own thread.
    pub(crate) async fn ask_within<T: Send + 'static>(
        &self,
        limit: Duration,
        path: &Path,
        call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StorageError> {
        let deadline = Instant::now() + limit;
        {
            let hung = self.hung.paths();
            // A second call would only hang a second thread.
            if hung.iter().any(|known| known == path) {
                return Err(StorageError::Hangs);
            }
            if hung.len() >= self.threads {
                return Err(StorageError::Full);
            }
        }
        let permit = timeout_at(deadline, self.free.clone().acquire_owned()).await;
        let Ok(Ok(permit)) = permit else { return Err(StorageError::Full) };
        let (answer, mut answered) = oneshot::channel();
        let own = path.to_owned();
        let hung = self.hung.clone();
        let work = move || {
            let found = call(&own);
            // In this order under the lock: a caller that gives up sees the answer, or is seen to
            // have given up.
            let mut hung = hung.paths();
            let _ = answer.send(found);
            if let Some(at) = hung.iter().position(|known| *known == own) {
                hung.swap_remove(at);
            }
            drop((hung, permit));
        };
        thread::Builder::new().name("storage".to_owned()).spawn(work)?;
        match timeout_at(deadline, &mut answered).await {
            Ok(found) => Ok(found.unwrap_or_else(|_| Err(io::Error::other("its thread ended")))?),
            Err(_) => {
                let mut hung = self.hung.paths();
                match answered.try_recv() {
                    Ok(found) => Ok(found?),
                    Err(_) => {
                        hung.push(path.to_owned());
                        Err(StorageError::Hangs)
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    /// Long enough for a good file on a machine that has much else to do.
    const LIMIT: Duration = Duration::from_secs(2);

    /// A file whose open hangs until it is opened for writing.
    fn fifo(folder: &Path, name: &str) -> PathBuf {
        let path = folder.join(name);
        mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR).unwrap();
        path
    }

    fn answer(fifo: &Path) {
        drop(OpenOptions::new().write(true).open(fifo).unwrap());
    }

    #[tokio::test]
    async fn what_hangs_is_told_and_hangs_only_itself() {
        let folder = tempfile::tempdir().unwrap();
        let (hangs, good) = (fifo(folder.path(), "hangs"), folder.path().join("good"));
        fs::write(&good, "").unwrap();
        let storage = Storage::new(LIMIT, 2);
        let (hung, (), opened) = tokio::join!(
            storage.open(&hangs, false),
            tokio::time::sleep(LIMIT / 2),
            storage.open(&good, true),
        );
        assert!(matches!(hung, Err(StorageError::Hangs)), "{hung:?}");
        opened.unwrap();
        // Again: no second thread hangs.
        assert!(matches!(storage.open(&hangs, false).await, Err(StorageError::Hangs)));
        assert_eq!(storage.hung.paths().len(), 1);
        storage.identity(&good).await.unwrap();
        let absent = storage.open(&folder.path().join("absent"), false).await;
        assert!(
            matches!(absent, Err(StorageError::Failed(e)) if e.kind() == io::ErrorKind::NotFound)
        );
        answer(&hangs);
        let _all = storage.free.acquire_many(2).await.unwrap();
        assert!(storage.hung.paths().is_empty());
    }

    #[tokio::test]
    async fn the_threads_that_hang_are_bounded_and_the_next_is_answered_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let storage = Storage::new(LIMIT, 3);
        let fifos: Vec<_> = (0..5).map(|n| fifo(folder.path(), &n.to_string())).collect();
        let all =
            futures::future::join_all(fifos.iter().map(|path| storage.open(path, false))).await;
        let hung = all.iter().filter(|one| matches!(one, Err(StorageError::Hangs))).count();
        assert_eq!((hung, storage.hung.paths().len()), (3, 3), "{all:?}");
        let refused = storage.open(folder.path(), false).now_or_never();
        assert!(matches!(refused, Some(Err(StorageError::Full))), "{refused:?}");
        fifos[..3].iter().for_each(|path| answer(path));
        let _all = storage.free.acquire_many(3).await.unwrap();
        assert!(storage.hung.paths().is_empty());
    }
}
