//! Presence and permissions of the files that a QEMU needs.

use std::io::ErrorKind;
use std::path::Path;

use futures::future::join_all;
use rackferry_proto::v1::{self, Delay, FindingCode};

use super::blocks;
use crate::host::storage::image::Chain;
use crate::host::storage::{Storage, StorageError};
use crate::host::user::Access;
use crate::spec::Needs;

/// Everything that speaks against it. `confined`: QEMU has a user of its own.
pub async fn findings(storage: &Storage, needs: &Needs<'_>, confined: bool) -> Vec<v1::Finding> {
    let opened = needs.files.iter().map(|(path, writable)| opened(storage, path, *writable));
    let mut findings: Vec<_> = join_all(opened).await.into_iter().flatten().collect();
    let named = needs.named.iter().map(|path| read_by_qemu(storage, path, "", confined));
    findings.extend(join_all(named).await.into_iter().flatten());
    if findings.is_empty() {
        let behind = needs.images.iter().map(|image| behind(storage, image, confined));
        findings.extend(join_all(behind).await.into_iter().flatten());
    }
    findings
}

/// A file that cannot be opened for QEMU.
async fn opened(storage: &Storage, path: &Path, writable: bool) -> Option<v1::Finding> {
    let error = storage.open(path, writable).await.err()?;
    Some(out_of_reach(path, &error))
}

/// A file that QEMU could not open itself; `whose` says where its name stands.
async fn read_by_qemu(
    storage: &Storage,
    path: &Path,
    whose: &str,
    confined: bool,
) -> Option<v1::Finding> {
    if let Err(error) = storage.identity(path).await {
        return Some(out_of_reach(path, &error));
    }
    let barrier = storage.barred(path, Access::Read).await.ok().flatten().filter(|_| confined)?;
    let cause = format!("{}{whose}: QEMU runs as its own user, which {barrier}", path.display());
    let fix = format!("chmod o+r {}, and o+x the folders above it", path.display());
    Some(blocks_at(path, cause, fix))
}

/// What is wrong with the images that an image is based on.
async fn behind(storage: &Storage, image: &Path, confined: bool) -> Vec<v1::Finding> {
    let Chain { images, broken } = match storage.chain(image).await {
        Ok(chain) => chain,
        Err(error) => return vec![out_of_reach(image, &error)],
    };
    let whose = format!(", which {} is based on", image.display());
    let images = images.iter().map(|path| read_by_qemu(storage, path, &whose, confined));
    let mut findings: Vec<_> = join_all(images).await.into_iter().flatten().collect();
    if let Some((path, why)) = broken {
        let cause = format!("{}{whose}: {why}", path.display());
        let fix = "make it available here under the same path: both hosts need the same storage";
        findings.push(blocks_at(&path, cause, fix));
    }
    findings
}

/// A file that cannot be looked at.
pub fn out_of_reach(path: &Path, error: &StorageError) -> v1::Finding {
    let cause = format!("{}: {error}", path.display());
    let fix = match error {
        StorageError::Failed(error) if error.kind() == ErrorKind::PermissionDenied => {
            "check the owners and modes of it and its folders: a domain needs access as QEMU's user, any other VM as root \
             (no_root_squash)"
        }
        StorageError::Failed(_) => {
            "make it available here: both hosts need the same storage, unless the local_disks of \
             both agents name its folder"
        }
        StorageError::Hangs | StorageError::Full => {
            "check this host's mounts and its paths to storage (dmesg, mount, multipath -ll)"
        }
    };
    let delay =
        if matches!(error, StorageError::Failed(_)) { Delay::Unspecified } else { Delay::Storage };
    v1::Finding { delay: delay.into(), ..blocks_at(path, cause, fix) }
}

/// A finding that blocks because of the file at `path`.
pub fn blocks_at(path: &Path, cause: impl Into<String>, fix: impl Into<String>) -> v1::Finding {
    v1::Finding { path: path.display().to_string(), ..blocks(FindingCode::File, cause, fix) }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::spec::VmSpec;

    async fn found(text: &str, confined: bool) -> Vec<String> {
        let spec = VmSpec::parse(&format!("name = 'a'\nmemory = '2MiB'\n{text}")).unwrap();
        let found = findings(&Storage::default(), &spec.needs(), confined).await;
        assert!(found.iter().all(|finding| finding.code() == FindingCode::File));
        found.into_iter().map(|finding| finding.cause).collect()
    }

    fn allow(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[tokio::test]
    async fn disks_must_be_there_and_open() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk.img");
        let text = format!("[[disk]]\npath = {path:?}");
        let missing = found(&text, true).await;
        assert!(missing.len() == 1 && missing[0].contains("disk.img"), "{missing:?}");
        fs::write(&path, "").unwrap();
        allow(&path, 0o600);
        assert_eq!(found(&text, true).await, [""; 0], "QEMU gets it open");
    }

    #[tokio::test]
    async fn what_qemu_opens_itself_must_be_open_to_its_user() {
        let folder = tempfile::Builder::new().tempdir_in("/var/tmp").unwrap();
        allow(folder.path(), 0o755);
        let path = folder.path().join("a.iso");
        let text = format!("extra_args = ['-cdrom', {path:?}]");
        assert!(found(&text, true).await[0].contains("No such file"));
        fs::write(&path, "").unwrap();
        allow(&path, 0o600);
        assert!(found(&text, true).await[0].contains("cannot read"));
        assert_eq!(found(&text, false).await, [""; 0], "it runs as root");
        allow(&path, 0o644);
        assert_eq!(found(&text, true).await, [""; 0]);
    }

    #[tokio::test]
    async fn an_image_needs_all_that_it_is_based_on() {
        let folder = tempfile::Builder::new().tempdir_in("/var/tmp").unwrap();
        allow(folder.path(), 0o755);
        let (image, base) = (folder.path().join("a.qcow2"), folder.path().join("base"));
        let mut header = vec![0; 512];
        header[..8].copy_from_slice(b"QFI\xfb\0\0\0\x02");
        header[15] = 200;
        header[19] = 4;
        header[200..204].copy_from_slice(b"base");
        fs::write(&image, &header).unwrap();
        let text = format!("[[disk]]\npath = {image:?}\nformat = 'qcow2'");
        let missing = found(&text, true).await;
        assert!(
            missing[0].contains("base, which ") && missing[0].contains("No such"),
            "{missing:?}"
        );
        fs::write(&base, "a disk").unwrap();
        allow(&base, 0o600);
        assert!(found(&text, true).await[0].contains("cannot read"));
        allow(&base, 0o644);
        assert_eq!(found(&text, true).await, [""; 0]);
        // A guest writes what it likes to a raw disk.
        fs::remove_file(&base).unwrap();
        assert_eq!(found(&text.replace("'qcow2'", "'raw'"), true).await, [""; 0]);
    }
}
