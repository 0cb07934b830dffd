//! Bugs made on purpose: the simulation must find each of them. Only with the feature
//! `planted-bugs`.

/// A bug made on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// The target is told to run as soon as the commit is made, though the source may still run.
    ResumesBeforeStopped,
    /// A commit is answered before it is written: its record comes with the next turn.
    CommitWrittenLate,
    /// A commit is undone without a new generation.
    AbortKeepsGeneration,
    /// After the commit a silent source is taken for stopped once its silence time-out is over.
    SilenceIsEvidence,
    /// A commit that is asked for again is refused, though it stands.
    AskedAgainRefused,
    /// Every migration that asks gets a slot.
    SlotsForAll,
    /// What is left at a target after a move was undone is not removed.
    LeavesCopies,
    /// Every move gets the whole budget of what it crosses.
    WholeBudgetForAll,
    /// A queued move starts though its target is cordoned.
    CordonOverlooked,
    /// A move starts though its evacuation is paused.
    PauseOverlooked,
    /// The VMs of a job move though it is busy.
    JobOverlooked,
    /// A job is not resumed.
    JobForgotten,
    /// The VMs of a group move as soon as one guest has closed its devices.
    MovesBeforeClosed,
    /// A guest that was left out of its group is not fetched back.
    ApartForgotten,
    /// Another attempt begins without a pause.
    RetriesAtOnce,
    /// After a deadline VMs are stopped though their stops have a limit.
    ForcesDespiteLimit,
    /// VMs of one anti-affinity group come to share a host.
    AntiAffinityOverlooked,
    /// Orders and answers leave before the write they depend on is committed.
    SaysBeforeDurable,
    /// A leader does not ask whether it still leads before it gives an order without a write.
    NoBarrier,
    /// A copy that died after it may have run is taken for one that is gone: its source goes on
    /// with old memory.
    DiedIsGone,
    /// Another installation may speak for a host.
    ClonesAdmitted,
    /// What arrived at a host that was declared dead is taken for a copy that never ran.
    DeadIsGone,
    /// A stopped copy is left as it is if its move is no longer remembered, though there is no
    /// other.
    OnlyCopyStranded,
    /// The end of a move releases nothing that waited for it.
    ForgetsWaiting,
    /// Targets get the spec that the source's agent reports.
    PassesReportedSpec,
    /// What a VM's owner reports is registered each time.
    RegistersEachReport,
    /// What is accepted is what the agent reports by then, not what the operator has seen.
    AcceptsUnseen,
    /// Time is what the leader's wall clock shows.
    TimeByWallClock,
    /// A request id that another client has used gets that one's evacuation, whatever is asked for.
    IdsSuffice,
    /// A move of a batch does not wait for those that come first.
    TurnsOverlooked,
    /// A batch whose VM is moved by other work never ends.
    MergedForgotten,
    /// A host comes to own a VM by listing it, once the owner's copy is dead.
    StraysInherit,
    /// A copy is resumed beside another one that runs, or may.
    ResumesBeside,
    /// A list from before the order to start a session means that the session is over.
    EarlyListsCount,
    /// A stopped copy goes on though its VM was lost after it had run elsewhere.
    LostGoesOn,
    /// A commit is granted though its move is cancelled, or its target has no copy.
    CommitsInDoubt,
    /// A committed copy is waited for, although nothing can complete its load.
    UnloadedAwaited,
    /// A QEMU that no agent manages counts as no copy of the VM whose name it has.
    StrangersOverlooked,
    /// The source of a lost domain gets it back, though its target may start it, too.
    LostSourceKept,
    /// A backup in standby mode takes over from a primary that is only silent.
    StandbyTrustsSilence,
    /// A backup takes shared block devices from a primary that is only silent.
    DeviceTrustsSilence,
    /// Block devices are not rolled back if the primary dies during a planned failover.
    RollbackSkipped,
    /// A pair ends with its backup's host, although that was rolling block devices back.
    RollbackGivenUp,
    /// A backup takes over from a silent host, however long nobody has seen its primary run.
    OldCheckpointTrusted,
    /// A backup takes over before its primary has begun to hold back packets.
    FailsOverUnseeded,
    /// A primary that was replaced continues alone.
    PrimaryNotFenced,
    /// A planned failover does not wait for the last checkpoint.
    LoadsBeforeHandOver,
    /// A backup that is given up counts for nothing, though it may be the last copy.
    BackupDiscarded,
    /// A VM that loses its label loses its backup, although its host is silent.
    BackupGoesWithLabel,
    /// A backup without a checkpoint takes the place of the newest usable copy.
    KeepsUnseededCopy,
    /// A host whose VM has booted from a kept copy continues it when it returns.
    OwnerOfCopyNotFenced,
    /// A VM boots from shared images that its replaced primary still writes.
    BootsBesidePrimary,
    /// Restored coordinators release a primary without its backup's report.
    OrphanReleased,
    /// Restored coordinators let a VM start while its backup takes over.
    StartsBesideOrphan,
    /// A host is declared dead although its fence program has failed.
    FailedFenceCounts,
    /// A restart that gets no answer is tried on another host.
    SilenceIsRefusal,
    /// A manager is asked to start again if its answer was lost.
    AsksManagerAgain,
    /// An earlier migration of the manager counts as the one that was asked for.
    OldManagerRecordCounts,
    /// A manager's word that a VM has moved is enough.
    ManagerBelieved,
    /// A manager is asked for more migrations than it makes at a time.
    ManagerLimitOverlooked,
    /// A post-copy whose connection has ended counts as complete.
    PauseIsEnd,
    /// A post-copy is given up because its source is silent.
    SilentLenderIsGone,
    /// A post-copy ends by the time-outs of other migrations.
    PostCopyTimesOut,
    /// A host counts as empty although a migration still needs it, or brings a VM to it.
    ObligationsOverlooked,
    /// A connected source counts as empty by its last list, without a roll call.
    LastListTrusted,
    /// A domain is restarted as it was saved, although its host has outlived its agent.
    AgentEndForgotten,
    /// A domain is restarted although a silent host may run it.
    UnheardHostIgnored,
    /// A round of a preparation goes on beside a migration of its hosts.
    RoundsGoOn,
    /// `doctor` says to remove the target of a dead source, although that target may run.
    AdviceEndsUnknown,
    /// `doctor` says to undefine a domain where it runs, instead of where it was left.
    AdviceUndefinesRunner,
}
