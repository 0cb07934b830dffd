//! Steps that take a second-best way. Undisturbed migrations take none.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub(super) const FALLBACKS: &str = "rackferry_fallbacks_total";

macro_rules! kinds {
    ($($kind:ident = $label:literal,)*) => {
        /// docs/codes.md explains each kind.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Fallback { $($kind,)* }
        const LABELS: &[&str] = &[$($label,)*];
    };
}

kinds! {
    AddressesOmitted = "addresses_omitted",
    ArrivalUnknown = "arrival_unknown",
    BitmapsUnknown = "bitmaps_unknown",
    CarriedDiskUnchecked = "carried_disk_unchecked",
    CarriedDiskUnmeasured = "carried_disk_unmeasured",
    CarriedEncrypted = "carried_encrypted",
    CarriedLongQueue = "carried_long_queue",
    CarriedMemoryUnread = "carried_memory_unread",
    CarriedUnmeasured = "carried_unmeasured",
    CarriedUnparsed = "carried_unparsed",
    CarriedWithoutLimit = "carried_without_limit",
    ChangeNotMarked = "change_not_marked",
    CheckpointNotCompleted = "checkpoint_not_completed",
    Confirm = "confirm",
    CopyNotNoted = "copy_not_noted",
    CpuPriority = "cpu_priority",
    CpusUnmeasured = "cpus_unmeasured",
    DefinitionChanged = "definition_changed",
    DefinitionNotCompared = "definition_not_compared",
    DefinitionStays = "definition_stays",
    DiskNotMeasured = "disk_not_measured",
    DisksNotCompared = "disks_not_compared",
    DisksRaw = "disks_raw",
    DisplayOnLoopback = "display_on_loopback",
    DomainDescription = "domain_description",
    DowntimeLimit = "downtime_limit",
    EpochRepeated = "epoch_repeated",
    FileOwner = "file_owner",
    GuardMissing = "guard_missing",
    ImageDefaults = "image_defaults",
    ImageNotIndexed = "image_not_indexed",
    ImageNotPublic = "image_not_public",
    InClear = "in_clear",
    InClearUnknown = "in_clear_unknown",
    InClearWithinRack = "in_clear_within_rack",
    JobFreed = "job_freed",
    JournalStays = "journal_stays",
    KsmNotRestored = "ksm_not_restored",
    LastCookie = "last_cookie",
    LateDefinition = "late_definition",
    LateLatch = "late_latch",
    LeftImageStays = "left_image_stays",
    LockNotKept = "lock_not_kept",
    MemoryAsRecords = "memory_as_records",
    MemoryNotKept = "memory_not_kept",
    MemoryUnreachable = "memory_unreachable",
    MonitorNotKept = "monitor_not_kept",
    NamesNotKept = "names_not_kept",
    NoDedupDomain = "no_dedup_domain",
    NoPostCopy = "no_post_copy",
    NoScope = "no_scope",
    NotBarred = "not_barred",
    NotCarried = "not_carried",
    NotDiverting = "not_diverting",
    NotLatched = "not_latched",
    NotSampled = "not_sampled",
    NoteUnread = "note_unread",
    OneConnection = "one_connection",
    OomScore = "oom_score",
    OpenFilesUnknown = "open_files_unknown",
    OwnerNotChecked = "owner_not_checked",
    OwnerNotNoted = "owner_not_noted",
    PacketsDropped = "packets_dropped",
    PreparedBlocksStay = "prepared_blocks_stay",
    PreparedMemoryGivenUp = "prepared_memory_given_up",
    QemuUnread = "qemu_unread",
    RanTwice = "ran_twice",
    ReplicaStepRepeated = "replica_step_repeated",
    SharedCopyStays = "shared_copy_stays",
    SharingNotNoted = "sharing_not_noted",
    SlowPauses = "slow_pauses",
    SlowPostCopy = "slow_post_copy",
    SocketLabel = "socket_label",
    SourceUnproven = "source_unproven",
    StatusNotKept = "status_not_kept",
    StorageNotListed = "storage_not_listed",
    TapsNotEmptied = "taps_not_emptied",
    Throttle = "throttle",
    TpmNotKept = "tpm_not_kept",
    UnnamedThreads = "unnamed_threads",
    VerifyStreamOnly = "verify_stream_only",
}

/// Fallbacks since the start, by kind.
static TAKEN: [AtomicU64; LABELS.len()] = [const { AtomicU64::new(0) }; _];

impl Fallback {
    /// Logs a warning, and counts it.
    pub fn report(self, vm: &str, why: impl Display) {
        let kind = LABELS[self as usize];
        tracing::warn!(target: "rackferry_agent::metrics", kind, vm, %why, "fallback");
        let count = TAKEN[self as usize].fetch_add(1, Relaxed) + 1;
        ::metrics::counter!(FALLBACKS, "kind" => kind).absolute(count);
    }
}

/// VMs are adopted before the network is there, and so before metrics are recorded.
pub fn count_earlier_fallbacks() {
    for (&kind, count) in LABELS.iter().zip(&TAKEN) {
        if let count @ 1.. = count.load(Relaxed) {
            ::metrics::counter!(FALLBACKS, "kind" => kind).absolute(count);
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_manual_lists_exactly_these_kinds() {
        let (_, table) = include_str!("../../../docs/codes.md").split_once("## Fallbacks").unwrap();
        let cells = table.lines().filter_map(|row| row.split('|').nth(1));
        let mut listed: Vec<_> =
            cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
        listed.sort_unstable();
        assert_eq!(listed, super::LABELS);
    }
}
