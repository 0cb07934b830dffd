//! A raw disk of noise that may be larger than the machine's storage: it is written ahead of its
//! copy, and checked and freed behind it.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt, chown};
use std::path::Path;

use anyhow::{Result, ensure};
use rustix::fs::{FallocateFlags, fallocate};

use crate::libvirt::QEMU_USER;

const MIB: u64 = 1 << 20;
/// So many MiB of the source are stored at a time.
pub const STORED_MIB: u64 = 4096;
/// More than a copy has under way.
const MARGIN_MIB: u64 = 256;

pub struct Noise {
    source: File,
    mib: u64,
    /// MiB that were checked and freed in both files.
    freed: u64,
}

fn fill(number: u64, bytes: &mut [u8]) {
    blake3::Hasher::new().update(&number.to_le_bytes()).finalize_xof().fill(bytes);
}

/// Compares the first bytes of a MiB.
fn check(target: &File, number: u64, bytes: u64) -> Result<()> {
    let mut found = vec![0; bytes as usize];
    let mut expected = found.clone();
    fill(number, &mut expected);
    target.read_exact_at(&mut found, number * MIB)?;
    ensure!(found == expected, "MiB {number} of the copy differs");
    Ok(())
}

/// Creates an empty raw image that QEMU may write.
pub fn blank(path: &Path, mib: u64) -> Result<File> {
    let file = File::create_new(path)?;
    file.set_len(mib * MIB)?;
    chown(path, Some(QEMU_USER), Some(QEMU_USER))?;
    Ok(file)
}

impl Noise {
    pub fn create(path: &Path, mib: u64) -> Result<Self> {
        let noise = Self { source: blank(path, mib)?, mib, freed: 0 };
        (0..mib.min(STORED_MIB)).try_for_each(|number| noise.write(number))?;
        noise.source.sync_all()?;
        Ok(noise)
    }

    fn write(&self, number: u64) -> Result<()> {
        let mut bytes = vec![0; MIB as usize];
        fill(number, &mut bytes);
        Ok(self.source.write_all_at(&bytes, number * MIB)?)
    }

    /// Keeps up with the copy, which is sequential.
    pub fn follow(&mut self, target: &Path) -> Result<()> {
        if self.mib <= STORED_MIB {
            return Ok(());
        }
        let target = match File::options().read(true).write(true).open(target) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            target => target?,
        };
        let count = (target.metadata()?.blocks() * 512 / MIB).saturating_sub(MARGIN_MIB);
        if count == 0 {
            return Ok(());
        }
        for number in self.freed..self.freed + count {
            check(&target, number, 4096)?;
            if number + STORED_MIB < self.mib {
                self.write(number + STORED_MIB)?;
            }
        }
        for file in [&self.source, &target] {
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(file, hole, self.freed * MIB, count * MIB)?;
        }
        self.freed += count;
        Ok(())
    }

    /// Compares all that was not freed.
    pub fn compare(&self, target: &Path) -> Result<()> {
        let target = File::open(target)?;
        (self.freed..self.mib).try_for_each(|number| check(&target, number, MIB))
    }
}
