//! The list of all hold points.

/// The part that a daemon has when it comes to a point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Source,
    Target,
    Primary,
    Backup,
    Coordinator,
}

/// The work in which a daemon comes to a point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// Any live migration.
    Migration,
    /// A live migration of a libvirt domain.
    DomainMigration,
    /// A live migration that copies local disks.
    DiskCopy,
    /// A live migration that copies local disks of a libvirt domain.
    DomainDiskCopy,
    /// A base, or a disk of a domain that is shut off, is sent as a file.
    FileCopy,
    /// A live migration that turns to post-copy.
    PostCopy,
    /// Each checkpoint of a protected VM.
    Checkpoint,
    /// Any failover.
    Failover,
    /// A failover from a primary that still works.
    PlannedFailover,
    /// A failover with images on shared storage.
    Swap,
    /// A failover after a crash, with shared block devices.
    DeviceRollback,
    /// Each change of the coordinators' log.
    LogWrite,
}

macro_rules! points {
    ($($(#[$doc:meta])* $point:ident: $role:ident in $occasion:ident,)*) => {
        /// A step at which a test can stop a daemon.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Point {
            $($(#[$doc])* $point,)*
        }

        impl Point {
            pub const ALL: &[Self] = &[$(Self::$point),*];

            pub fn role(self) -> Role {
                match self {
                    $(Self::$point => Role::$role,)*
                }
            }

            pub fn occasion(self) -> Occasion {
                match self {
                    $(Self::$point => Occasion::$occasion,)*
                }
            }
        }
    };
}

points! {
    /// A copy has lost the name of its disk, and its placeholder does not have that yet.
    CopyHidden: Target in DomainDiskCopy,
    /// The copies are equal to the disks. The session for the memory has not begun.
    DisksCopied: Source in DiskCopy,
    /// QEMU has begun to send memory.
    Copying: Source in Migration,
    /// The target has loaded the VM, and has not said so.
    Loaded: Target in Migration,
    /// The guest is paused, and the commit is about to be requested.
    CommitDue: Source in Migration,
    /// The source has the commit. Its QEMU does not know, and can still go back.
    Committed: Source in Migration,
    /// libvirt has stopped the domain for good. No note or guard guards it yet.
    Performed: Source in DomainMigration,
    /// The VM is stopped for good, and the source has not said so.
    SourceStopped: Source in Migration,
    /// The source has told the target to resume the guest.
    GoSent: Source in Migration,
    /// The target may resume the guest, and has not begun to.
    ResumeDue: Target in Migration,
    /// The copies are committed, and are about to get the names of their disks.
    NamingDue: Target in DiskCopy,
    /// All copies have the names of their disks. The guest has not run on them.
    CopiesNamed: Target in DiskCopy,
    /// The receipt for libvirt's Finish is ready, and the call is not sent.
    FinishDue: Target in DomainMigration,
    /// Finish is sent. Its answer is still read, so a test freezes libvirt before it.
    FinishSent: Target in DomainMigration,
    /// Finish is over, and the domain's note does not show its outcome.
    Finished: Target in DomainMigration,
    /// The guest runs on the target, and the session has not said so.
    Resumed: Target in Migration,
    /// The source's QEMU is about to be ended.
    ReleaseDue: Source in Migration,
    /// The domain is locked, and libvirt's Confirm is about to end it as migrated.
    ConfirmDue: Source in DomainMigration,
    /// Confirm is over. The agent has not cleaned up.
    Confirmed: Source in DomainMigration,
    /// The source's QEMU is gone. Its images and its folder are as they were.
    SourceEnded: Source in Migration,

    /// A file is whole, and has no name.
    LinkDue: Target in FileCopy,

    /// The source has noted that it lends pages, and has left none out yet.
    LoanNoted: Source in PostCopy,
    /// The target has noted which pages it lacks. The source serves none yet.
    Sealed: Source in PostCopy,
    /// The last missing pages are about to be placed.
    LastPagesDue: Target in PostCopy,
    /// All pages are placed, and the note still says that some are missing.
    Pulled: Target in PostCopy,
    /// The note of missing pages is gone, and the source does not know.
    PullEnded: Target in PostCopy,
    /// The source knows that the target has all pages, and still has the note of its loan.
    LoanEnds: Source in PostCopy,

    /// The pages of an epoch are sent, and the frame that makes it a checkpoint is not.
    CheckpointDue: Primary in Checkpoint,
    /// The journal has the disk writes of a checkpoint, and the disks do not.
    CheckpointJournaled: Backup in Checkpoint,
    /// Memory and disks have the checkpoint, and the primary does not know.
    CheckpointApplied: Backup in Checkpoint,
    /// The backup has confirmed the checkpoint, and the primary still holds its packets.
    CheckpointConfirmed: Primary in Checkpoint,

    /// The primary is paused after its last checkpoint, and has not said so.
    HandedOver: Primary in PlannedFailover,
    /// The backup has checked the shared disks, and is about to load its checkpoint.
    LoadDue: Backup in Failover,
    /// The backup has loaded, and the coordinator does not know.
    BackupLoaded: Backup in Failover,
    /// The backup owns the VM, and has not checked or touched the shared disks since.
    TakeOverDue: Backup in Failover,
    /// The note says that the rollback writes, and no device is changed yet.
    RollbackNoted: Backup in DeviceRollback,
    /// The devices are sealed, and still have the writes that no checkpoint has.
    DevicesSealed: Backup in DeviceRollback,
    /// The devices are rolled back and sealed. The VM's files are not swapped.
    DevicesWritten: Backup in DeviceRollback,
    /// The image has its second name, and the backup's copy does not have the first.
    ImageLinked: Backup in Swap,
    /// One copy is marked, or has its image's name.
    SwapStepped: Backup in Swap,
    /// The seals are gone, and the note still says that the rollback writes.
    DevicesUnsealed: Backup in DeviceRollback,
    /// The guest runs on the backup's host, and the backup's session has not said so.
    TakenOver: Backup in Failover,

    /// The leader has decided a change, and has not written it.
    WriteDue: Coordinator in LogWrite,
    /// A change is committed, and no agent or client has heard of it.
    Written: Coordinator in LogWrite,
}
