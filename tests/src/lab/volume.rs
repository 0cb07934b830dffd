//! Loop devices, and a file system that loses what was not flushed when its power is cut.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use rustix::fs::{major, minor};

use crate::procs::shell;

/// ext4 on a loop device. It is unmounted when dropped.
#[derive(Debug)]
pub struct Volume {
    folder: PathBuf,
    image: PathBuf,
}

impl Volume {
    /// Mounts an empty one. Only programs that start later see it.
    pub fn mount(folder: &Path, mib: u64) -> Result<Self> {
        fs::create_dir_all(folder)?;
        let volume = Self { folder: folder.to_owned(), image: folder.with_extension("ext4") };
        File::create(&volume.image)?.set_len(mib << 20)?;
        volume.run(r#"mkfs.ext4 -q -b 4096 -m 0 "$1"; mount -o loop,commit=600 "$1" "$0""#)?;
        Ok(volume)
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Takes all its free space, in a folder that no program looks into.
    pub fn fill(&self) -> Result<()> {
        // Both end with the error that is wanted.
        self.run(
            r#"exec 2>/dev/null; cd "$0/lost+found"; touch large rest
               fallocate -l "$(stat -c %s "$1")" large || true; cat /dev/zero >>rest || true"#,
        )
    }

    /// Undoes [`Self::fill`].
    pub fn make_room(&self) -> Result<()> {
        self.run(r#"rm -f "$0"/lost+found/*; sync -f "$0""#)
    }

    pub fn flush(&self) -> Result<()> {
        self.run(r#"sync -f "$0""#)
    }

    /// Nothing reaches its device any more.
    pub fn cut_power(&self) -> Result<()> {
        self.run(r#"xfs_io -x -c shutdown "$0""#)
    }

    /// Mounts what its device had at the cut. Other namespaces may still hold the old mount.
    pub fn restore_power(&self) -> Result<()> {
        self.run(
            r#"umount --lazy "$0"; cp --sparse=always "$1" "$1.new"; mv "$1.new" "$1"
               mount -o loop,commit=600 "$1" "$0""#,
        )
    }

    fn run(&self, script: &str) -> Result<()> {
        shell(script, &[&self.folder, &self.image]).map(drop)
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        if let Err(error) = self.run(r#"umount --lazy "$0""#) {
            eprintln!("{error:#}");
        }
    }
}

/// A loop device that sysfs describes as a LUN, so that agents know it after a host has booted.
#[derive(Debug)]
pub struct Lun {
    pub number: u64,
    description: PathBuf,
    _device: File,
}

impl Lun {
    /// Only programs that start later see its WWID. `scratch` must lie in the lab's folder.
    pub fn attach(file: &Path, node: &Path, scratch: &Path) -> Result<Self> {
        let device = attach(file, node)?;
        let number = device.metadata()?.rdev();
        let description = format!("/sys/dev/block/{}:{}", major(number), minor(number));
        let description = fs::canonicalize(description)?;
        let describe = r#"mkdir -p "$1/real" "$1/shown"; cd "$1"; mount --bind --make-private "$0" real
            ln -s "$1"/real/* shown; rm shown/loop
            echo "naa.$(stat -c %d%i "$2")" >shown/wwid; mount --bind shown "$0""#;
        shell(describe, &[&description, scratch, file])?;
        Ok(Self { number, description, _device: device })
    }
}

impl Drop for Lun {
    fn drop(&mut self) {
        if let Err(error) = shell(r#"umount --lazy "$0""#, &[&self.description]) {
            eprintln!("{error:#}");
        }
    }
}

/// Makes a loop device with this node. It ends with its last descriptor.
pub fn attach(file: &Path, node: &Path) -> Result<File> {
    let name = shell(r#"losetup --find --show "$0""#, &[file])?;
    let name = Path::new(name.trim());
    let device = File::options().read(true).write(true).open(name);
    shell(r#"losetup --detach "$0"; cp --archive "$0" "$1""#, &[name, node])?;
    Ok(device?)
}
