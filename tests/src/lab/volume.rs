//! A file system that loses what was not flushed when its power is cut.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::Result;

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
