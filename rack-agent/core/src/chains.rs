//! Whether the images that a saved definition names are still those of its VM. The rules decide from
//! facts, and do no I/O.

/// Nanoseconds since 1970.
pub type Time = i64;

/// A commit that has not ended writes to its base for so long after its guest has written.
const MIRROR_LAG: Time = 1_000_000_000;

/// The mtime and the ctime of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times {
    pub modified_ns: Time,
    pub changed_ns: Time,
}

/// What the VM's owner has last seen of an image that the VM only reads.
#[derive(Clone, Copy, Debug, Default)]
pub struct SavedBase {
    pub times: Times,
    /// The VM's QEMU ran at this time.
    pub since_ns: Time,
    /// The VM's QEMU had the image open for writing, as in a commit.
    pub written: bool,
}

/// What the VM's owner has last seen of an overlay that was not the VM's disk.
#[derive(Clone, Copy, Debug)]
pub struct SavedOverlay {
    pub modified_ns: Time,
    /// QEMU writes to the overlay before each write to the disk, as for `virsh backup-begin`.
    pub scratch: bool,
}

/// How the blocks of an overlay compare with those of an image below it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    /// The overlay has no blocks.
    Empty,
    /// The lower image has all of them, with the same contents.
    Whole,
    /// The lower image has never got one of them, so no commit has ended.
    Unfinished,
    /// The contents differ, or could not be compared.
    Unproved,
}

/// What a restart finds of an image that the VM only reads.
#[derive(Clone, Copy, Debug, Default)]
pub struct FoundBase {
    pub times: Times,
    pub has_sample: bool,
    /// The sample covers the whole file.
    pub is_small: bool,
    /// The disk that is based on it.
    pub top: Option<Times>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BaseVerdict {
    Same,
    /// Nothing speaks against it, and nothing proves it.
    NotCompared,
    /// A commit has written it, and the overlay is still the VM's disk.
    Committing,
    /// A commit may have ended, and made it the VM's disk.
    MayBeDisk,
    Other,
}

/// `merge` reads the images, so it is called only if their times do not decide.
pub fn base(saved: SavedBase, found: FoundBase, merge: impl FnOnce() -> Merge) -> BaseVerdict {
    let (modified, before) = (found.times.modified_ns, saved.times);
    if modified == before.modified_ns && !saved.written {
        return match found.has_sample {
            false => BaseVerdict::Other,
            true if found.is_small || found.times == before => BaseVerdict::Same,
            true => BaseVerdict::NotCompared,
        };
    }
    // A boot may have a newer CD-ROM.
    let Some(top) = found.top else { return BaseVerdict::NotCompared };
    if modified < before.modified_ns || modified < saved.since_ns && !saved.written {
        return BaseVerdict::Other;
    }
    let has_followed_top = modified.saturating_sub(top.modified_ns) <= MIRROR_LAG;
    // libvirt changes the owner of the overlay when the VM leaves it.
    if has_followed_top && (top.changed_ns <= top.modified_ns || planted!(PivotOverlooked)) {
        return BaseVerdict::Committing;
    }
    match merge() {
        Merge::Whole => BaseVerdict::Committing,
        Merge::Unfinished if has_followed_top || saved.written => BaseVerdict::Committing,
        _ => BaseVerdict::MayBeDisk,
    }
}

/// Whether a VM loses nothing if it boots from its saved disk, on which this overlay is based.
pub fn is_spare(
    saved: Option<SavedOverlay>,
    [overlay, disk]: [Time; 2],
    merge: impl FnOnce() -> Merge,
) -> bool {
    saved.is_some_and(|it| it.modified_ns == overlay || it.scratch && overlay <= disk)
        || planted!(OlderOverlayIsSpare) && overlay <= disk
        || matches!(merge(), Merge::Empty | Merge::Whole)
}

#[cfg(test)]
mod tests {
    use super::BaseVerdict::{Committing, MayBeDisk, NotCompared, Other, Same};
    use super::Merge::{Empty, Unfinished, Unproved, Whole};
    use super::*;

    fn stamp([modified, changed]: [Time; 2]) -> Times {
        Times { modified_ns: modified * MIRROR_LAG, changed_ns: changed * MIRROR_LAG }
    }

    #[test]
    fn a_base_passes_only_if_it_is_unchanged_or_its_commit_has_not_ended() {
        // The times of the base and of its overlay. The base had [10, 11], and QEMU ran at 20.
        for (case, base_is, top, was_written, merge, expected) in [
            ("untouched", [10, 11], [50, 50], false, Unproved, Same),
            ("a new owner, or cp -p", [10, 30], [50, 50], false, Unproved, NotCompared),
            ("an older look-alike", [5, 30], [50, 50], false, Whole, Other),
            ("a newer look-alike", [15, 15], [50, 50], false, Whole, Other),
            ("a commit under a busy guest", [51, 51], [50, 50], false, Unproved, Committing),
            ("a commit under an idle guest", [60, 60], [50, 50], false, Whole, Committing),
            ("half a commit", [60, 60], [50, 50], true, Unfinished, Committing),
            ("half a commit into a full base", [60, 60], [50, 50], true, Unproved, MayBeDisk),
            ("a failed start in a commit", [50, 50], [50, 70], false, Unfinished, Committing),
            ("a pivot without a later write", [50, 50], [50, 51], true, Whole, Committing),
            ("a moment after a pivot", [50, 50], [50, 51], true, Unproved, MayBeDisk),
            ("long after a pivot", [60, 60], [50, 50], false, Unproved, MayBeDisk),
            ("a pivot while it was saved", [10, 11], [8, 9], true, Unproved, MayBeDisk),
            ("replaced after the crash", [60, 60], [50, 50], false, Unfinished, MayBeDisk),
            ("replaced under an empty overlay", [60, 60], [50, 50], false, Empty, MayBeDisk),
        ] {
            let saved = SavedBase {
                times: stamp([10, 11]),
                since_ns: 20 * MIRROR_LAG,
                written: was_written,
            };
            let (times, top) = (stamp(base_is), Some(stamp(top)));
            let found = FoundBase { times, top, has_sample: true, is_small: false };
            assert_eq!(base(saved, found, || merge), expected, "{case}");
        }
        let other_sample = FoundBase::default();
        assert_eq!(base(SavedBase::default(), other_sample, || Whole), Other);
    }

    #[test]
    fn an_overlay_is_spare_only_if_it_is_known_or_adds_nothing() {
        let known = |scratch| Some(SavedOverlay { modified_ns: 10, scratch });
        for (case, saved, times, merge, expected) in [
            ("left by last night's commit", known(false), [10, 50], Unproved, true),
            ("made ahead, and used since", known(false), [40, 50], Unproved, false),
            ("a backup's scratch file", known(true), [40, 50], Unproved, true),
            ("a new snapshot", None, [50, 40], Unfinished, false),
            ("a new snapshot in its commit", None, [40, 50], Unproved, false),
            ("a new snapshot without writes", None, [50, 40], Empty, true),
            ("a new snapshot that is committed", None, [40, 50], Whole, true),
        ] {
            assert_eq!(is_spare(saved, times, || merge), expected, "{case}");
        }
    }
}
