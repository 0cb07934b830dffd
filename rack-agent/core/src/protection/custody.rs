//! Whether anybody but a pair's primary has used its disks since the last checkpoint (decision 120).
//!
//! **Invariant:** a change of a disk counts as the primary's only if that QEMU was known to have the
//! disk at about that time. Any other change makes the checkpoint outdated.

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use rackferry_model::protection::ProtectionMode;
use serde::{Deserialize, Serialize};

/// The primary's last writes show in the first look after its mark has gone, if that comes so soon.
const LOOK_GAP: Duration = Duration::from_secs(3);
/// A primary that lives takes its next checkpoint within this.
const LONGEST_EPOCH: Duration = Duration::from_secs(6);
/// A mute primary on block devices is paused when a checkpoint has taken so long. With the epoch
/// before it, that is less than `LONGEST_EPOCH`, after which its backup reads the devices.
pub const OVERDUE_AFTER: Duration = Duration::from_secs(3);
/// A host has written its page cache to a device so long after the primary's stream has ended.
const SETTLED_WITHIN: Duration = Duration::from_secs(2);
/// A device that is first read later than this after the checkpoint proves nothing.
const READ_WITHIN: Duration = Duration::from_secs(20);
/// A primary's agent notes so often that its QEMU lives.
pub const WITNESS_EVERY: Duration = Duration::from_secs(1);
/// Within this nobody ends a QEMU, starts another one, and has its writes confirmed.
const WITNESSED_FOR: Duration = Duration::from_secs(3);
/// The failover after the crash of a QEMU begins its rollback within this.
const PROMPT: Duration = Duration::from_secs(5);

/// Whether another program may have written a local image. Its QEMU has left it with a time in
/// `witnessed`: from the time that it had when the pair began, to when that QEMU was last seen alive.
pub fn is_unwitnessed(modified: SystemTime, witnessed: RangeInclusive<SystemTime>) -> bool {
    modified < *witnessed.start()
        || modified.duration_since(*witnessed.end()).is_ok_and(|later| later > WITNESSED_FOR)
}

/// Whether the rollback of a block device to a checkpoint of this age may undo confirmed writes. The
/// device's hash does not show who wrote before it was taken.
pub fn may_undo_confirmed(mode: ProtectionMode, age: Duration) -> bool {
    mode == ProtectionMode::Standby || age > PROMPT
}

/// What changes when a file is written or replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    pub inode: u64,
    pub bytes: u64,
    /// Seconds since 1970, and nanoseconds.
    pub modified: (i64, i64),
}

impl Stamp {
    /// A QEMU neither shortens its image nor sets its time back, but `cp` and `rsync` do.
    fn may_follow(self, earlier: Self) -> bool {
        self.bytes >= earlier.bytes && self.modified >= earlier.modified
    }
}

/// What the locks on an image show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lock {
    /// The primary's QEMU has the image open, and keeps other QEMUs out.
    Marked,
    /// A program has it open for writing, without the primary's mark.
    Unmarked,
    /// Nobody has, or the storage does not show locks.
    Free,
}

/// One look at an image. Times count from any fixed moment.
#[derive(Clone, Copy, Debug)]
pub struct Look {
    pub at: Duration,
    /// When the primary was paused for the last checkpoint. None if that was before this agent.
    pub checkpoint: Option<Duration>,
    pub lock: Lock,
    pub stamp: Stamp,
}

/// Why a checkpoint may be outdated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    #[error("has been opened by another QEMU or program since the last checkpoint")]
    Opened,
    #[error("has changed since the last checkpoint, perhaps by another QEMU or program")]
    Written,
    #[error("has been replaced by another file")]
    Replaced,
    #[error("was not watched after the last checkpoint, so another QEMU may have written it")]
    Unwatched,
}

/// What is known of one image. The part that is stored lets the next agent go on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Custody {
    /// The image as the primary has left it.
    stamp: Option<Stamp>,
    /// The primary marks the image, and this host sees that. An older agent sets no mark.
    is_marked: bool,
    /// The image has changed under its mark when the next checkpoint was overdue.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_late_write: bool,
    /// When the image was last seen to change so late.
    #[serde(skip)]
    written_late_at: Option<Duration>,
    /// When the mark was seen, if that was in the last look.
    #[serde(skip)]
    marked_at: Option<Duration>,
    /// When the image was first seen without any lock.
    #[serde(skip)]
    free_at: Option<Duration>,
    #[serde(skip)]
    doubt: Option<(Duration, Doubt)>,
}

impl Custody {
    /// Begins the custody of an image whose QEMU is known to have ended.
    pub fn after_end() -> Self {
        Self { is_marked: true, ..Self::default() }
    }

    pub fn see(&mut self, Look { at, checkpoint, lock, stamp }: Look) {
        // A later checkpoint proves that the primary had the image then, whatever its locks showed.
        let is_refuted = |since: Duration| checkpoint.is_some_and(|taken| taken > since);
        if self.doubt.is_some_and(|(since, _)| is_refuted(since)) {
            *self = Self::default();
        }
        self.free_at.take_if(|since| is_refuted(*since));
        if self.written_late_at.take_if(|since| is_refuted(*since)).is_some() {
            self.has_late_write = false;
        }
        let within = |since: Option<Duration>, limit| since.is_some_and(|it| at <= it + limit);
        let marked_at =
            std::mem::replace(&mut self.marked_at, (lock == Lock::Marked).then_some(at));
        self.is_marked |= lock == Lock::Marked;
        let is_of_primary = match self.is_marked {
            true => lock == Lock::Marked || within(marked_at, LOOK_GAP),
            false => within(checkpoint, LONGEST_EPOCH),
        };
        if lock == Lock::Free {
            self.free_at.get_or_insert(at);
        }
        if lock == Lock::Unmarked && (self.is_marked || self.free_at.is_some()) {
            self.doubt.get_or_insert((at, Doubt::Opened));
        } else if self.stamp.is_none_or(|earlier| is_of_primary && stamp.may_follow(earlier)) {
            let has_changed = self.stamp.replace(stamp).is_some_and(|earlier| earlier != stamp);
            if has_changed && !within(checkpoint, LONGEST_EPOCH) {
                (self.has_late_write, self.written_late_at) = (true, Some(at));
            }
        } else if self.stamp != Some(stamp) {
            self.doubt.get_or_insert((at, Doubt::Written));
        }
    }

    pub fn doubt(&self) -> Option<Doubt> {
        self.doubt.map(|(_, doubt)| doubt).filter(|_| !planted!(LaterWriterOverlooked))
    }

    /// Whether a program that takes no lock may have written the image. A primary that is cut off
    /// looks the same, and the mark of a dead host lasts until its lease ends. So the backup takes
    /// over, but the image is kept.
    pub fn may_be_ahead(&self) -> bool {
        self.has_late_write
    }
}

/// What a backup does about a block device, which shows neither locks nor times to other hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// The primary is taken to write still.
    Early,
    /// The backup reads the device, so that it can tell later whether that has changed.
    Due,
    Late,
}

impl Reading {
    /// `quiet` is the age of the checkpoint, and `ended` the time since the primary's stream ended.
    pub fn of(mode: ProtectionMode, quiet: Duration, ended: Option<Duration>) -> Self {
        let silence = match mode {
            ProtectionMode::Full => LONGEST_EPOCH,
            ProtectionMode::Standby => 2 * LONGEST_EPOCH,
        };
        if quiet > READ_WITHIN {
            Self::Late
        } else if quiet > silence || ended.is_some_and(|it| it > SETTLED_WITHIN) {
            Self::Due
        } else {
            Self::Early
        }
    }
}
