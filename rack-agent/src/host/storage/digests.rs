//! Digests of whole files, by which two hosts find out that they have the same read-only image.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use tokio::sync::{OnceCell, Semaphore};

use super::{FileId, Storage, StorageError, image};

/// An image is read within this, or its storage counts as hung.
pub const READ_WITHIN: Duration = Duration::from_secs(60 * 60);
/// Files that are read at a time: guests use the same storage.
const READERS: usize = 2;
/// Digests that are remembered.
const KEPT: usize = 1024;

/// How often a file is read again because its owner or its label has changed meanwhile.
const READS_AGAIN: usize = 2;
/// The times of files advance in steps of at most this, so two writes within it may have one time.
const TICK: Duration = Duration::from_millis(10);

/// What is read, or skipped as a hole, at a time.
const PART: usize = 256 << 10;
static ZEROS: [u8; PART] = [0; _];

/// BLAKE3 of a file.
pub type Digest = [u8; 32];

/// The result of reading a file. A failure is kept until a caller has seen it.
type Reading = Arc<OnceCell<Result<Digest, StorageError>>>;

/// Each file is read once, until it changes.
#[derive(Debug)]
pub struct Digests {
    /// Held for look-ups only.
    known: Mutex<HashMap<FileId, Reading>>,
    readers: Semaphore,
}

impl Default for Digests {
    fn default() -> Self {
        Self { known: Mutex::default(), readers: Semaphore::new(READERS) }
    }
}

impl Digests {
    fn of(&self, file: FileId) -> Reading {
        let mut known = self.known.lock();
        if known.len() >= KEPT && !known.contains_key(&file) {
            known.retain(|_, digest| Arc::strong_count(digest) > 1);
        }
        known.entry(file).or_default().clone()
    }
}

impl Storage {
    /// The digest of a plain file. Takes as long as reading it does, unless that was done before.
    /// Cancel safe: the file is read on, and its digest kept.
    pub(crate) async fn digest(&self, path: &Path) -> Result<Digest, StorageError> {
        let mut file = self.identity(path).await?;
        // libvirt may give a base to QEMU's user while it is read, which changes only its ctime.
        for _ in 0..READS_AGAIN {
            let digest = self.digest_of(path, file).await;
            let Err(StorageError::Failed(_)) = digest else { return digest };
            match self.identity(path).await {
                Ok(now) if now != file && FileId { changed: file.changed, ..now } == file => {
                    file = now
                }
                _ => return digest,
            }
        }
        self.digest_of(path, file).await
    }

    async fn digest_of(&self, path: &Path, file: FileId) -> Result<Digest, StorageError> {
        let known = self.digests.of(file);
        let reading = known.clone();
        let storage = self.clone();
        let path = path.to_owned();
        let read = tokio::spawn(async move {
            let read = async || {
                let _reader = storage.digests.readers.acquire().await;
                storage.ask_within(READ_WITHIN, &path, move |path| read(path, file)).await
            };
            reading.get_or_init(read).await.as_ref().copied().map_err(copy_of)
        });
        let digest = read.await.map_err(io::Error::other)?;
        if digest.is_err() {
            self.digests.known.lock().retain(|_, other| !Arc::ptr_eq(other, &known));
        }
        digest
    }
}

fn copy_of(error: &StorageError) -> StorageError {
    match error {
        StorageError::Hangs => StorageError::Hangs,
        StorageError::Full => StorageError::Full,
        StorageError::Failed(error) => io::Error::new(error.kind(), error.to_string()).into(),
    }
}

fn read(path: &Path, expected: FileId) -> io::Result<Digest> {
    let file: File = image::open(path)?;
    std::thread::sleep(TICK);
    let digest = hash(&file)?.0;
    if FileId::of(&file.metadata()?) != expected {
        return Err(io::Error::other("it has changed while it was read"));
    }
    Ok(digest)
}

/// Also returns the bytes that were read. A read of a hole would fill the page cache with zeros.
fn hash(mut file: &File) -> io::Result<(Digest, u64)> {
    let bytes = file.metadata()?.len();
    let mut hasher = blake3::Hasher::new();
    let mut part = Vec::with_capacity(PART);
    let mut read = 0;
    loop {
        let at = hasher.count();
        let data = match seek(file, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => bytes,
            // Block devices know no holes, and fail. Other errors show when the data is read.
            data => data.unwrap_or(at),
        };
        for _ in 0..data.saturating_sub(at) / PART as u64 {
            hasher.update(&ZEROS);
        }
        file.seek(io::SeekFrom::Start(hasher.count()))?;
        part.clear();
        if file.take(PART as u64).read_to_end(&mut part)? == 0 {
            return Ok((hasher.finalize().into(), read));
        }
        hasher.update(&part);
        read += part.len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn holes_are_hashed_without_a_read() {
        let file = tempfile::tempfile().unwrap();
        let mut content = vec![0; 64 * PART + 5];
        file.set_len(content.len() as u64).unwrap();
        for at in [7, 32 * PART + 9] {
            content[at] = 1;
            file.write_all_at(&[1], at as u64).unwrap();
        }
        let (digest, read) = hash(&file).unwrap();
        assert_eq!(digest, *blake3::hash(&content).as_bytes());
        // A file system may allocate 2 MiB at a time.
        assert!(read <= (4 << 20) + 5, "{read}");
    }

    #[tokio::test]
    async fn a_file_is_read_again_only_when_it_has_changed() {
        let (storage, file) = (Storage::default(), tempfile::NamedTempFile::new().unwrap());
        let digest = async |text: &str, second| {
            std::fs::write(file.path(), text).unwrap();
            let written = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            file.as_file().set_modified(written).unwrap();
            storage.digest(file.path()).await.unwrap()
        };
        assert_eq!(digest("one", 1).await, *blake3::hash(b"one").as_bytes());
        assert_eq!(digest("new", 1).await, *blake3::hash(b"new").as_bytes(), "as after cp -p");
        let no_reader = storage.digests.readers.acquire_many(READERS as u32).await.unwrap();
        assert_eq!(storage.digest(file.path()).await.unwrap(), *blake3::hash(b"new").as_bytes());
        drop(no_reader);
        assert_eq!(digest("two", 2).await, *blake3::hash(b"two").as_bytes());
    }

    #[tokio::test]
    async fn a_failure_that_nobody_waited_for_is_told_once() {
        let storage = Storage::default();
        let temp = tempfile::tempdir().unwrap();
        let [folder, aside] = ["images", "aside"].map(|name| temp.path().join(name));
        let path = folder.join("base");
        std::fs::create_dir(&folder).unwrap();
        std::fs::write(&path, "one").unwrap();
        let readers = || storage.digests.readers.acquire_many(READERS as u32);
        let held = readers().await.unwrap();
        tokio::time::timeout(Duration::from_secs(1), storage.digest(&path)).await.unwrap_err();
        std::fs::rename(&folder, &aside).unwrap();
        drop(held);
        drop(readers().await.unwrap());
        std::fs::rename(&aside, &folder).unwrap();
        storage.digest(&path).await.unwrap_err();
        storage.digest(&path).await.unwrap();
    }
}
