//! The files behind a backup's disks: whether they exist, and have room to grow.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rackferry_text::unit::show_size;
use rustix::fs::fstatvfs;

use super::{Image, Seals};
use crate::replication::error::Unfit;

/// A backup leaves an eighth of a file system to other VMs, but no more than this.
const RESERVE_BYTES: u64 = 1 << 30;

/// All calls block.
pub struct Files {
    pub images: Vec<(Image, File)>,
    /// None if the images are of no use without the backup's memory.
    pub journal: Option<File>,
    /// The journal would reveal what the images hide, so each write is flushed instead.
    pub is_encrypted: bool,
    pub seals: Seals,
}

impl Files {
    /// An error unless each image can grow by `grows`, and the journal by `journal` bytes.
    pub fn check_room(&self, grows: impl Fn(&Image) -> u64, journal: u64) -> io::Result<()> {
        let mut needs = BTreeMap::new();
        if let Some(file) = &self.journal {
            needs.insert(file.metadata()?.dev(), journal);
        }
        for (image, file) in &self.images {
            *needs.entry(file.metadata()?.dev()).or_default() += grows(image);
        }
        for (image, file) in &self.images {
            check_room(&image.path, file, needs[&file.metadata()?.dev()])?;
        }
        Ok(())
    }

    /// QEMU does not sync an image with `cache=unsafe`, nor one that it has never written to.
    pub fn sync(&self) -> io::Result<()> {
        self.images.iter().try_for_each(|(_, file)| file.sync_data())
    }

    /// QEMU would write on to a deleted file, and the VM would lose it at its next start.
    pub(super) fn check_names(&self) -> io::Result<()> {
        for (image, file) in &self.images {
            if file.metadata()?.nlink() == 0 {
                let why = format!("{} was deleted or replaced", image.path.display());
                return Err(io::Error::other(why));
            }
        }
        Ok(())
    }
}

/// An error unless the file system of `file` can spare so many bytes.
pub fn check_room(path: &Path, file: &File, needed: u64) -> io::Result<()> {
    let about = fstatvfs(file)?;
    let free = about.f_bavail * about.f_frsize;
    let reserve = (about.f_blocks * about.f_frsize / 8).min(RESERVE_BYTES);
    // Some file systems report no size.
    if about.f_blocks > 0 && needed > 0 && needed.saturating_add(reserve) > free {
        let [needed, free, reserve] = [needed, free, reserve].map(show_size);
        let cause = format!(
            "no space for {}: {needed} are needed and {free} are free, of which {reserve} \
             are left to other VMs",
            path.display()
        );
        let why = Unfit::new(cause, "free space there, or choose another host");
        return Err(io::Error::new(io::ErrorKind::StorageFull, why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_of_one_file_system_share_its_room_and_must_keep_their_names() {
        let folder = tempfile::tempdir().unwrap();
        let image = |disk: u16| {
            let path = folder.path().join(disk.to_string());
            let file = File::create(&path).unwrap();
            (Image { disk, path, format: "raw".into() }, file)
        };
        let files = Files {
            images: vec![image(0), image(1)],
            journal: Some(image(2).1),
            is_encrypted: false,
            seals: Seals::default(),
        };
        let about = fstatvfs(&files.images[0].1).unwrap();
        let part = about.f_bavail * about.f_frsize / 5 * 2;
        files.check_room(|image| if image.disk == 0 { part } else { 0 }, 0).unwrap();
        let why = files.check_room(|_| part, part).unwrap_err().to_string();
        assert!(why.starts_with("no space for"), "{why}");
        files.check_names().unwrap();
        std::fs::remove_file(folder.path().join("1")).unwrap();
        assert!(files.check_names().unwrap_err().to_string().contains("1 was deleted"));
    }
}
