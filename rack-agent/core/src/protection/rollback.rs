//! How a backup takes shared block devices back to its checkpoint (decisions 98 and 103).
//!
//! **Invariant:** a backup writes to the devices only after ownership has passed from a primary
//! that is gone, and before any guest has used them again.
//!
//! **Invariant:** the VM's devices and files are of one moment, or the devices are *sealed*: their
//! first blocks are changed so that no guest boots from them.

use rackferry_model::protection::DeviceWriter;
use serde::{Deserialize, Serialize};

/// What a backup notes whose devices may be ahead of its checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RollbackStage {
    /// The backup has not written to the devices.
    Due,
    /// The devices may be rolled back in part.
    Writing,
}

/// Why a backup with block devices must not load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("its primary may still write to the block devices; update all coordinators")]
pub struct StillWritten;

/// The stage that a backup with block devices notes before it loads.
pub fn at_load(writer: Option<DeviceWriter>) -> Result<Option<RollbackStage>, StillWritten> {
    match writer {
        Some(DeviceWriter::Paused) => Ok(None),
        Some(DeviceWriter::Gone) => Ok(Some(RollbackStage::Due)),
        Some(DeviceWriter::Active) | None => Err(StillWritten),
    }
}

/// What a backup that owns its VM knows before it writes to the devices.
#[derive(Clone, Copy, Debug)]
pub struct Facts {
    pub stage: Option<RollbackStage>,
    pub files: Files,
    /// The backup's QEMU has the memory of the checkpoint.
    pub backup_lives: bool,
    /// An operator has ended the backup.
    pub is_destroyed: bool,
}

/// The VM's disks that are files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Files {
    /// All disks of the VM are block devices.
    None,
    /// The backup has its copies of the files, and they will replace the VM's images.
    Copied,
    /// The copy of the shared file with this number is gone, as after a boot from its image.
    Lost(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The devices stay as they are.
    Leave,
    RollBack,
    /// The backup must not run, because the copy of the shared file with this number is gone.
    Lost(usize),
}

/// Without the backup's memory, untouched devices are the better disks, unless the VM's files go
/// back to the checkpoint.
pub fn verdict(Facts { stage, files, backup_lives, is_destroyed }: Facts) -> Verdict {
    match (stage, files) {
        (None, _) => Verdict::Leave,
        (Some(RollbackStage::Writing), _) => Verdict::RollBack,
        (_, Files::Lost(_)) if is_destroyed => Verdict::Leave,
        (_, Files::Lost(file)) => Verdict::Lost(file),
        (_, Files::Copied) if !planted!(FilesRolledBackAlone) => Verdict::RollBack,
        _ if backup_lives => Verdict::RollBack,
        _ => Verdict::Leave,
    }
}

/// One durable step of a rollback. Numbers are those of devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    Seal(usize),
    /// Write all that differs from the copy, except for the sealed blocks.
    Restore(usize),
    /// Give the copies of shared files the names of their images.
    SwapFiles,
    Unseal(usize),
}

/// The steps that follow the note of [`RollbackStage::Writing`]. `differ`: any of the devices is
/// not equal to its copy. After an interruption the backup compares them again, and begins anew.
pub fn writes(devices: usize, differ: bool) -> Vec<Write> {
    let all = 0..if differ { devices } else { 0 };
    let mut writes = Vec::from_iter(all.clone().map(Write::Seal));
    writes.extend(all.clone().map(Write::Restore));
    let swap_at = writes.len();
    // The guest boots from the first device, so that one is sealed the longest.
    writes.extend(all.rev().map(Write::Unseal));
    writes
        .insert(if planted!(UnsealsBeforeSwap) { writes.len() } else { swap_at }, Write::SwapFiles);
    writes
}

/// What the devices of an interrupted rollback show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seals {
    All,
    Some,
    None,
    /// The seals cannot be read, or a guest could have run in spite of them.
    Unknown,
}

impl Seals {
    /// `sealed` has an entry for each device on which a seal would show.
    pub fn of(sealed: &[bool]) -> Self {
        match (sealed.contains(&true), sealed.contains(&false)) {
            (true, false) => Self::All,
            (true, true) => Self::Some,
            (false, true) => Self::None,
            (false, false) => Self::Unknown,
        }
    }

    /// Whether a backup that owns its VM goes on with an interrupted rollback. Devices without any
    /// seal are whole, or somebody has unsealed them and may have started the VM.
    pub fn let_owner_go_on(self, backup_lives: bool) -> bool {
        backup_lives || self != Self::None
    }

    /// Whether a backup that is being removed first finishes an interrupted rollback. The VM may
    /// have booted elsewhere while the backup's host was off, unless its devices are still sealed.
    /// A QEMU that lives proves that the host was not off. `has_duty`: the log has ordered the
    /// removal, because the VM is elsewhere.
    pub fn let_leaver_finish(self, backup_lives: bool, has_duty: bool) -> bool {
        self == Self::All || backup_lives && !has_duty
    }
}

/// Somebody else has used the devices, so they must stay as they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Used {
    #[error("another host runs the VM")]
    RunsElsewhere,
    #[error("its block devices have changed during the failover, perhaps by another QEMU")]
    Written,
    #[error("its failover was given up while it waited for a silent host")]
    GivenUp,
}

/// Ends an attempt at a rollback. The next one compares the whole devices again, because they may
/// have been written during the wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a silent host may have run the VM, so its block devices are compared again")]
pub struct Unheard;

/// What a backup finds on one device just before the seal.
#[derive(Clone, Copy, Debug)]
pub struct Compared {
    pub differs_from_copy: bool,
    /// The plan of its rollback is not the first one of this failover.
    pub has_new_plan: bool,
    pub has_changed_since_plan: bool,
}

/// A backup's last look at its devices before it writes to them (decision 152).
#[derive(Clone, Debug)]
pub struct LastLook {
    /// [`Seals::None`] unless an earlier attempt may have written to the devices.
    pub seals: Seals,
    pub devices: Vec<Compared>,
}

impl LastLook {
    /// An error if the rollback must not begin. One that may have sealed a device goes on, because
    /// only its end makes the devices whole. `runs_elsewhere`: a third host reports the VM.
    pub fn verdict(&self, runs_elsewhere: bool) -> Result<(), Used> {
        // An earlier attempt may have made a device equal to its copy.
        let is_written =
            |it: &Compared| it.has_changed_since_plan || it.has_new_plan && it.differs_from_copy;
        match self.seals {
            _ if planted!(SealsUnderGuest) => Ok(()),
            Seals::None if self.devices.iter().any(is_written) => Err(Used::Written),
            Seals::None if runs_elsewhere => Err(Used::RunsElsewhere),
            _ => Ok(()),
        }
    }

    /// Whether a rollback that the devices allow must wait all the same, because they do not show a
    /// guest that has not written yet. `awaits_host`: a silent third host may run the VM.
    pub fn must_wait(&self, awaits_host: bool) -> bool {
        awaits_host && self.seals == Seals::None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_host_holds_a_rollback_up_only_before_its_first_seal() {
        for seals in [Seals::None, Seals::Some, Seals::All, Seals::Unknown] {
            let look = LastLook { seals, devices: Vec::new() };
            let waits = [false, true].map(|awaits_host| look.must_wait(awaits_host));
            assert_eq!(waits, [false, seals == Seals::None], "{seals:?}");
        }
    }

    #[test]
    fn a_rollback_begins_only_on_devices_that_nobody_has_used_and_goes_on_once_they_are_sealed() {
        let left = Compared {
            differs_from_copy: true,
            has_new_plan: false,
            has_changed_since_plan: false,
        };
        let replanned = Compared { has_new_plan: true, ..left };
        let restored = Compared { differs_from_copy: false, ..replanned };
        let changed = Compared { has_changed_since_plan: true, ..left };
        for (seals, second, runs_elsewhere, expected) in [
            (Seals::None, left, false, Ok(())),
            (Seals::None, restored, false, Ok(())),
            (Seals::None, left, true, Err(Used::RunsElsewhere)),
            (Seals::None, replanned, false, Err(Used::Written)),
            (Seals::None, changed, false, Err(Used::Written)),
            (Seals::Some, replanned, true, Ok(())),
            (Seals::All, changed, true, Ok(())),
            (Seals::Unknown, replanned, true, Ok(())),
        ] {
            let look = LastLook { seals, devices: vec![left, second] };
            assert_eq!(look.verdict(runs_elsewhere), expected, "{look:?} {runs_elsewhere}");
        }
    }
}
