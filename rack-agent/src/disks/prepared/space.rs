//! How much of a file system prepared blocks may take.

use std::io;
use std::path::Path;

use rustix::fs::statvfs;

/// Prepared blocks leave so much free for disks that grow, or a tenth of a small file system.
const RESERVE: u64 = 4 << 30;

/// The bytes of a file system.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    pub size: u64,
    pub free: u64,
}

impl Space {
    /// Blocks.
    pub fn at(path: &Path) -> io::Result<Self> {
        let about = statvfs(path)?;
        Ok(Self { size: about.f_blocks * about.f_frsize, free: about.f_bavail * about.f_frsize })
    }

    /// Whether blocks that take `taken` may take `more`. As much as they take must stay free,
    /// because their disks are written while they are read.
    pub fn admits(self, taken: u64, more: u64) -> bool {
        self.lack(taken + 2 * more) == 0
    }

    /// What prepared blocks must give up so that disks can take `needed`.
    pub fn lack(self, needed: u64) -> u64 {
        needed.saturating_add(RESERVE.min(self.size / 10)).saturating_sub(self.free)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_take_half_of_what_is_free_beyond_the_reserve() {
        let space = Space { size: 1000, free: 500 };
        assert!(space.admits(0, 200) && !space.admits(0, 201));
        let half_full = Space { free: 300, ..space };
        assert!(half_full.admits(200, 0) && !half_full.admits(200, 1));
        assert_eq!([200, 201].map(|needed| half_full.lack(needed)), [0, 1]);
        assert_eq!(Space { size: 1 << 40, free: 0 }.lack(0), RESERVE);
    }
}
