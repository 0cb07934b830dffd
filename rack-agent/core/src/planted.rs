//! Bugs made on purpose: the simulation must find each of them. Only with the feature
//! `planted-bugs`.

use std::cell::Cell;

/// A bug made on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// A word that did not fit into the outbox is lost without a new stream.
    LossUnnoticed,
    /// A VM that arrived is let run before it is written down that it may run.
    RunsUnwritten,
    /// A target told twice to prepare expects a source that has called already.
    ExpectsTheCalled,
    /// A VM that is being prepared is said to be gone before it is there.
    DiscardedInPrepare,
    /// The VM of a source session whose task was lost is taken for stopped.
    LostIsStopped,
    /// A QEMU that does not answer is said to do what it did when it last answered.
    SilentIsAsBefore,
    /// An order is carried out though the VM's QEMU does not answer.
    UnknownObeyed,
    /// What is left of a source is removed though it may be the only copy.
    ReleasesAnything,
    /// A VM that an earlier move has stopped begins to leave once more.
    StoppedLeaves,
    /// A VM that died where it arrived makes room for itself, and with it goes the word that it may
    /// have run.
    EvidenceReplaced,
    /// An agent adopts a VM whose migration goes on without a session.
    AdoptsMoving,
    /// An unused image keeps its dedup domain although somebody has written to it since.
    ModifiedKeepsDomain,
    /// An image that is declared public stays so although a VM could write to it.
    WrittenIsPublic,
    /// What a VM has left behind stays in the site's one domain after the site has separated VMs.
    RemainsStayInSite,
    /// A VM that was let run where it arrived is said never to have run.
    NeverRan,
    /// A source keeps a domain's autostart while it migrates.
    AutostartInMoves,
    /// A source that is released keeps the domain's definition.
    DefinitionStays,
    /// A definition goes whenever an operator ends its domain.
    DestroyUndefines,
    /// A copy that `doctor` has called dead is removed, although it runs again.
    OldAdviceObeyed,
    /// The file at the name of a copy is deleted, although a domain may run from it.
    DeletesUnproven,
    /// A copy takes the name of its placeholder, although somebody may have filled that.
    ReplacesUnproven,
    /// A whole copy gets the name of its disk while its source may still go on.
    NamesBeforeCommit,
    /// A left image is deleted before its VM is known to run from a copy of it.
    DeletesUnsettled,
    /// A domain that is paused for its last pass is reported as moved out.
    LastPassIsSent,
    /// A domain that `virsh migrate` has left paused counts as stopped by our own migration.
    ForeignPauseIsOurs,
    /// A source whose agent has died is barred no sooner than any other.
    OrphanNotBarred,
    /// A guest counts as never run as long as libvirt's status file has its incoming migration.
    ArrivingNeverRan,
    /// A lender counts the pause of its last pass as running, and ends its loan.
    PauseEndsLoan,
    /// A shutdown waits for a post-copy no longer than for any handover.
    LenderShutsDown,
    /// A shutdown does not wait for a handover.
    HandoverNotAwaited,
    /// A pause counts as that of our own migration, although no guard has watched the domain.
    UnguardedIsProven,
    /// A primary whose QEMU does not answer is reported as dead.
    HungIsDead,
    /// A primary that has handed over is resumed by the next agent.
    HandedOverResumes,
    /// A primary whose replication fails continues alone without the log's word.
    FailureReleases,
    /// A primary in full mode is ready before it holds its packets.
    ReadyBeforeHeld,
    /// A backup runs before ownership has passed.
    RunsOnceLoaded,
    /// A restarted agent ends its pairs before it has a list of duties.
    NoListIsEmpty,
    /// A backup runs while shared images are still those of its primary.
    RunsUnswapped,
    /// Nothing shows that only some copies have replaced their shared images.
    SwapUnmarked,
    /// A VM boots from shared images that a backup can still replace.
    CopyNotRevoked,
    /// A copy takes its image's name while another disk of the primary still has its own.
    PlacedBesideImage,
    /// Any file under the stale name passes for the second name of the image that is replaced.
    AnyLinkCounts,
    /// A backup whose QEMU has died swaps the VM's files, and leaves its block devices.
    FilesRolledBackAlone,
    /// Block devices are unsealed before the VM's files have gone back to the same checkpoint.
    UnsealsBeforeSwap,
    /// Block devices are rolled back although another guest has written them during the failover.
    SealsUnderGuest,
    /// A primary that was started anew does not tell its backup.
    RestartNotRevoked,
    /// A primary that is cut off is not barred, because its agent lives.
    OverdueNotBarred,
    /// The first checkpoint after an overdue one lifts the bar, although a failover may be under way.
    BarLiftedAtOnce,
    /// A QEMU that was started before its bar is not suspended.
    NewcomerRuns,
    /// A primary may migrate while its backup may take over.
    SilentPrimaryMigrates,
    /// A QEMU that the guard has suspended may migrate, which resumes it.
    NewcomerMigrates,
    /// A suspension that libvirt has ended after a cancelled migration counts as overruled.
    RollbackOverrules,
    /// A suspended QEMU is resumed when the coordinators release its primary.
    ReleaseResumes,
    /// A backup confirms a revocation after its failover is over.
    SuccessorConfirms,
    /// A primary that has gone on without its agent and then ended is replaced by its old checkpoint.
    OutrunOverlooked,
    /// A backup takes over although another QEMU has had the shared images.
    LaterWriterOverlooked,
    /// A commit counts as unfinished although the VM has left its overlay.
    PivotOverlooked,
    /// A snapshot counts as merged because its base was written after it.
    OlderOverlayIsSpare,
    /// A version of a definition that was replaced before it was read is not missed.
    LateLookTrusted,
}

thread_local! {
    static PLANTED: Cell<Option<PlantedBug>> = const { Cell::new(None) };
}

/// Puts a bug into every agent of this thread, or takes it out.
pub fn plant(bug: Option<PlantedBug>) {
    PLANTED.set(bug);
}

pub(crate) fn is(bug: PlantedBug) -> bool {
    PLANTED.get() == Some(bug)
}
