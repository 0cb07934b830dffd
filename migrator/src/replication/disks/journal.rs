//! The disk writes of the checkpoint that a backup is storing.
//!
//! A mirror does not pass on the guest's flushes, so half a checkpoint can be a state that no power
//! cut of the guest would have left. The journal lets [`redo`] complete it.
//!
//! The file has a header, with the BLAKE3 hash and the length of the rest, and then each write:
//! its disk, offset, length, whether it is zeros, and its bytes. Numbers are little-endian.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, chown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Buf;
use rackferry_migrator_protocol::frame::{DiskData, DiskWrite};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::STEP_BYTES;
use super::served::Served;

const HEADER_BYTES: usize = blake3::OUT_LEN + size_of::<u64>();

/// The file of a backup's disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// Its position among the VM's writable disks.
    pub disk: u16,
    pub path: PathBuf,
    /// QEMU's name of it.
    pub format: String,
}

/// Durable when this returns. Calls `stepped` now and then. Blocks.
pub(super) fn save(mut file: &File, writes: &[DiskWrite], stepped: impl Fn()) -> io::Result<()> {
    file.seek(SeekFrom::Start(HEADER_BYTES as u64))?;
    let mut out = BufWriter::with_capacity(1 << 20, file);
    let mut hasher = blake3::Hasher::new();
    let mut synced = 0;
    for DiskWrite { disk, offset, data, .. } in writes {
        let (length, is_zeros, bytes) = match data {
            DiskData::Bytes(bytes) => (bytes.len() as u32, 0, &bytes[..]),
            DiskData::Zeros(length) => (*length, 1, &[][..]),
        };
        let numbers = [&disk.to_le_bytes()[..], &offset.to_le_bytes(), &length.to_le_bytes()];
        for part in numbers.into_iter().chain([&[is_zeros][..], bytes]) {
            hasher.update(part);
            out.write_all(part)?;
        }
        if hasher.count() - synced >= STEP_BYTES as u64 {
            out.flush()?;
            file.sync_data()?;
            synced = hasher.count();
            stepped();
        }
    }
    out.flush()?;
    let header = [hasher.finalize().as_bytes(), &hasher.count().to_le_bytes()[..]].concat();
    file.write_all_at(&header, 0)?;
    file.sync_data()
}

/// The images have all of a checkpoint. Need not be durable, as a redo would change nothing. The
/// time of the file is that of the checkpoint. Blocks.
pub(super) fn clear(file: &File, checkpoint: SystemTime) -> io::Result<()> {
    file.write_all_at(&[0; HEADER_BYTES], 0)?;
    // A small file keeps its blocks, which makes the next flush cheaper.
    if file.metadata()?.len() > STEP_BYTES as u64 / 8 {
        file.set_len(HEADER_BYTES as u64)?;
    }
    file.set_modified(checkpoint)
}

/// None if the journal is cleared or incomplete: then the images are at a checkpoint.
fn parse(mut journal: &[u8]) -> Option<Vec<DiskWrite>> {
    let hash = journal.split_off(..blake3::OUT_LEN)?;
    let length = usize::try_from(journal.try_get_u64_le().ok()?).ok()?;
    let mut rest = journal.get(..length).filter(|rest| blake3::hash(rest) == *hash)?;
    let mut writes = Vec::new();
    while !rest.is_empty() {
        let disk = rest.try_get_u16_le().ok()?;
        let offset = rest.try_get_u64_le().ok()?;
        let length = rest.try_get_u32_le().ok()?;
        let data = match rest.try_get_u8().ok()? {
            0 => DiskData::Bytes(rest.split_off(..length as usize)?.to_vec()),
            _ => DiskData::Zeros(length),
        };
        writes.push(DiskWrite { epoch: 0, disk, offset, data });
    }
    Some(writes)
}

/// Completes the checkpoint that a backup was storing when it ended, if any. Its QEMU must be gone.
/// `socket` is a free path in a folder that only the caller can enter. May be repeated.
/// `owners` has the user and group for images whose storage may deny root.
pub async fn redo(
    journal: &Path,
    images: &[Image],
    owners: &BTreeMap<PathBuf, (u32, u32)>,
    socket: &Path,
) -> io::Result<()> {
    let journal = journal.to_owned();
    let read = spawn_blocking(move || fs::read(journal).map(|bytes| parse(&bytes))).await?;
    let writes = match read {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        writes => writes?.unwrap_or_default(),
    };
    for image in images {
        let own: Vec<_> = writes.iter().filter(|write| write.disk == image.disk).collect();
        if !own.is_empty()
            && let Err(error) = write_to(image, &own, socket, None).await
        {
            let Some(&owner) = owners.get(&image.path) else { return Err(error) };
            let written = write_as(image, &own, socket, owner).await;
            written.map_err(|also| io::Error::other(format!("{error}; as its owner: {also}")))?;
        }
    }
    Ok(())
}

/// That user needs a folder of its own for the socket.
async fn write_as(
    image: &Image,
    writes: &[&DiskWrite],
    socket: &Path,
    owner: (u32, u32),
) -> io::Result<()> {
    let folder = socket.with_extension("d");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
    chown(&folder, Some(owner.0), Some(owner.1))?;
    let written = write_to(image, writes, &folder.join("socket"), Some(owner)).await;
    written.and(fs::remove_dir_all(&folder))
}

async fn write_to(
    image: &Image,
    writes: &[&DiskWrite],
    socket: &Path,
    user: Option<(u32, u32)>,
) -> io::Result<()> {
    let written = async {
        // Zeros would otherwise fill the holes of a raw image, for which there may be no room.
        let options = ["--format", &image.format, "--discard=unmap"];
        let mut served = Served::open(&image.path, &options, socket, user).await?;
        for write in writes {
            served.client.write(write.offset, &write.data).await?;
        }
        served.close().await
    };
    written.await.map_err(|error| io::Error::other(format!("{}: {error}", image.path.display())))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use tokio::process::Command;

    use super::*;

    fn writes() -> Vec<DiskWrite> {
        let write = |disk, offset, data| DiskWrite { epoch: 0, disk, offset, data };
        vec![
            write(1, 512, DiskData::Bytes(vec![7; 1024])),
            write(0, 0, DiskData::Bytes(vec![9; 512])),
            write(1, 1024, DiskData::Zeros(512)),
        ]
    }

    fn journal(folder: &Path) -> (PathBuf, File) {
        let path = folder.join("journal");
        let file = File::create(&path).unwrap();
        save(&file, &writes(), || ()).unwrap();
        (path, file)
    }

    #[test]
    fn a_journal_counts_whole_or_not_at_all() {
        let folder = tempfile::tempdir().unwrap();
        let (path, file) = journal(folder.path());
        let whole = fs::read(&path).unwrap();
        assert_eq!(parse(&whole), Some(writes()));
        for at in 0..whole.len() {
            let mut torn = whole.clone();
            torn[at] ^= 1;
            assert_eq!((parse(&torn), parse(&whole[..at])), (None, None), "{at}");
        }
        save(&file, &writes()[1..], || ()).unwrap();
        assert_eq!(parse(&fs::read(&path).unwrap()).unwrap(), writes()[1..]);
        clear(&file, SystemTime::now()).unwrap();
        assert_eq!(parse(&fs::read(&path).unwrap()), None);
    }

    #[tokio::test]
    async fn an_interrupted_checkpoint_is_completed_on_all_disks() {
        let folder = tempfile::tempdir().unwrap();
        let run = async |program: &str, arguments: &str| {
            let mut command = Command::new(program);
            let status = command.args(arguments.split(' ')).current_dir(&folder).status().await;
            assert!(status.unwrap().success(), "{program} {arguments}");
        };
        let image = |disk, format: &str| Image {
            disk,
            path: folder.path().join(format),
            format: format.to_owned(),
        };
        let images = [image(0, "raw"), image(1, "qcow2")];
        let (path, _) = journal(folder.path());
        let socket = folder.path().join("socket");
        let missing =
            redo(&path, &images, &BTreeMap::new(), &socket).await.unwrap_err().to_string();
        assert!(missing.contains("Could not open"), "{missing}");

        run("qemu-img", "create -q -f raw raw 2048").await;
        run("qemu-img", "create -q -f qcow2 qcow2 2048").await;
        redo(&path, &images, &BTreeMap::new(), &socket).await.unwrap();
        run("qemu-img", "convert -O raw qcow2 converted").await;
        let sectors = |name| {
            Vec::from_iter(fs::read(folder.path().join(name)).unwrap().into_iter().step_by(512))
        };
        assert_eq!([sectors("raw"), sectors("converted")], [[9, 0, 0, 0], [0, 7, 0, 0]]);
    }

    #[tokio::test]
    async fn zeros_of_an_interrupted_checkpoint_take_no_space() {
        const BYTES: u32 = 8 << 20;
        let folder = tempfile::tempdir().unwrap();
        let image = Image { disk: 0, path: folder.path().join("raw"), format: "raw".into() };
        File::create(&image.path).unwrap().set_len(BYTES.into()).unwrap();
        let zeros = DiskWrite { epoch: 0, disk: 0, offset: 0, data: DiskData::Zeros(BYTES) };
        write_to(&image, &[&zeros], &folder.path().join("socket"), None).await.unwrap();
        assert_eq!(fs::metadata(&image.path).unwrap().blocks(), 0);
    }

    #[tokio::test]
    async fn the_owner_of_an_image_needs_no_access_to_the_folder_of_the_socket() {
        if !rustix::process::geteuid().is_root() {
            return rackferry_test_support::skip("only root acts as another user");
        }
        let folder = tempfile::tempdir().unwrap();
        let private = folder.path().join("private");
        fs::DirBuilder::new().mode(0o700).create(&private).unwrap();
        let file = tempfile::NamedTempFile::new_in("/var/tmp").unwrap();
        file.as_file().set_len(512).unwrap();
        chown(file.path(), Some(64_921), None).unwrap();
        let image = Image { disk: 0, path: file.path().to_owned(), format: "raw".into() };
        write_as(&image, &[&writes()[1]], &private.join("socket"), (64_921, 64_921)).await.unwrap();
        assert_eq!(fs::read(file.path()).unwrap(), [9; 512]);
    }
}
