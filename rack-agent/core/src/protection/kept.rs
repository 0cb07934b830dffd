//! What becomes of the disks that a pair no longer uses (decisions 77 and 124).
//!
//! **Invariant:** an image that somebody else uses keeps its name, and one that may have confirmed
//! writes outlasts later failovers.

use rackferry_model::protection::{DeviceWriter, ProtectionMode};

/// What becomes of all images of a complete copy whose pair has ended. They fit only each other, so
/// they have one fate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Kept,
    /// An image is missing. The others get names at which they replace no whole copy.
    Partial,
    /// Somebody else has taken an image for a disk, so all keep their names.
    Spared,
}

impl Fate {
    /// `is_used`: somebody else has taken any image for a disk. `is_whole`: each image is the file
    /// that was noted.
    pub fn of(is_used: bool, is_whole: bool) -> Self {
        match (is_used, is_whole) {
            (true, _) => Self::Spared,
            (false, true) => Self::Kept,
            (false, false) => Self::Partial,
        }
    }
}

/// Whether the checkpoint that a backup loads has every write that the VM's clients were told of.
pub fn is_lossless(mode: ProtectionMode, writer: Option<DeviceWriter>) -> bool {
    mode == ProtectionMode::Full || writer == Some(DeviceWriter::Paused)
}

/// What the host of a replaced primary knows before it sets the local images aside.
#[derive(Clone, Copy, Debug)]
pub struct Replaced {
    /// The primary's packets have waited for its checkpoints, or it has handed its VM over.
    pub was_lossless: bool,
    /// The host has booted since, so nothing shows whether somebody had started the VM anew.
    pub has_booted: bool,
    /// The VM has booted from the copy of another pair, instead of continuing from this one's.
    pub is_of_other_pair: bool,
    /// Somebody has opened or written an image since the primary's QEMU ended.
    pub were_used: bool,
}

impl Replaced {
    /// Whether the images may have confirmed writes that the VM lacks. They then get a second name,
    /// which no later failover takes away.
    pub fn may_be_ahead(self) -> bool {
        !self.was_lossless || self.has_booted || self.is_of_other_pair || self.were_used
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_kept_only_if_it_is_whole_and_nobody_uses_it() {
        for (is_used, is_whole, expected) in [
            (false, true, Fate::Kept),
            (false, false, Fate::Partial),
            (true, true, Fate::Spared),
            (true, false, Fate::Spared),
        ] {
            assert_eq!(Fate::of(is_used, is_whole), expected, "{is_used} {is_whole}");
        }
    }

    #[test]
    fn in_standby_mode_only_a_planned_failover_loses_nothing() {
        let writers = [None, Some(DeviceWriter::Gone), Some(DeviceWriter::Paused)];
        let found = |mode| writers.map(|writer| is_lossless(mode, writer));
        assert_eq!(found(ProtectionMode::Standby), [false, false, true]);
        assert_eq!(found(ProtectionMode::Full), [true; 3]);
    }

    #[test]
    fn any_doubt_lets_the_images_of_a_replaced_primary_outlast_later_failovers() {
        let sure = Replaced {
            was_lossless: true,
            has_booted: false,
            is_of_other_pair: false,
            were_used: false,
        };
        assert!(!sure.may_be_ahead());
        for doubtful in [
            Replaced { was_lossless: false, ..sure },
            Replaced { has_booted: true, ..sure },
            Replaced { is_of_other_pair: true, ..sure },
            Replaced { were_used: true, ..sure },
        ] {
            assert!(doubtful.may_be_ahead(), "{doubtful:?}");
        }
    }
}
