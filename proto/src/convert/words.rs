//! Conversion between enums of the model and of messages.

use rackferry_model as model;

use super::FromNumber;
use crate::v1;

macro_rules! words {
    ($($word:ty = $message:ty { $($name:ident)* })+) => {$(
        impl From<$word> for $message {
            fn from(word: $word) -> Self {
                match word { $(<$word>::$name => Self::$name,)* }
            }
        }

        impl FromNumber for $word {
            fn from_number(number: i32) -> Option<Self> {
                match <$message>::try_from(number) {
                    $(Ok(<$message>::$name) => Some(Self::$name),)*
                    _ => None,
                }
            }
        }
    )+};
}

words! {
    model::Dedup = v1::DedupMode { Off Host Rack }
    model::Compress = v1::CompressMode { Off Zstd Always }
    model::Disruption = v1::Disruption { None Brief Allow }
    model::Outcome = v1::Outcome { Moved RolledBack VmLost Stopped }
    model::End = v1::MigrationEnd { Moved RolledBack Cancelled Lost Ended }
    model::RunState = v1::RunState { Running Paused Incoming Loaded MovedOut Dead Unknown }
    model::Phase = v1::Phase {
        Queued Preparing Copying Verifying Switching Announcing Done Cancelling RolledBack Failed PausedRecoverable
        OwnerUnknown PostCopy PostCopyPaused
    }
    model::PostCopyPart = v1::PostCopyPart { Lends Pulls Waits }
    model::EvacuationState = v1::EvacuationState {
        Running Paused Cancelling Done Incomplete Cancelled
    }
    model::WaitCode = v1::WaitCode {
        FleetBusy SourceBusy TargetBusy SourceDisconnected TargetDisconnected SwitchoverSlot TargetDiscard NoRoom
        VmNotRunning LinkFull EvacuationPaused EvacuationOnHold TargetCordoned RetryBackoff AntiAffinity AfterMove
        JobBusy NoDevice GroupSuspension CardBusy Failover Manager
    }
    model::MoveVerdict = v1::MoveVerdict { Accepted AlreadyThere Merged Rejected }
    model::RejectionReason = v1::RejectionReason {
        UnknownVm UnknownPlace VmBusy VmNotMovable VmCooling PingPong OtherBalancer OriginBusy HostRate CoreBudget
        HostEvacuating HostCordoned HostDisconnected DoesNotFit KeptApart Cycle Predecessor BatchRefused
    }
    model::MoveOutcome = v1::MoveOutcome {
        Pending Moved Stayed Cancelled Superseded Skipped Expired Restored Ended Lost
    }
    model::BatchState = v1::BatchState { Running Cancelling Done Incomplete Cancelled }
    model::BatchAdmission = v1::BatchAdmission { Each AllOrNone }
    model::OnFailure = v1::OnFailure { Continue Stop Restore }
    model::BatchPriority = v1::BatchPriority { Balance Operator }
    model::Ownership = v1::Ownership { Stable Moving Committed }
    model::Condition = v1::VmCondition { Running Paused Switching Dead Unknown }
    model::Listed = v1::Listed { Yes No Elsewhere }
    model::CopyRole = v1::CopyRole { Owner Source Target Other }
    model::EventOutcome = v1::EventOutcome { Accepted Refused Happened }
    model::NodeRole = v1::NodeRole { Leader Follower Learner }
    model::Severity = v1::Severity { Blocks Warns }
    model::FindingCode = v1::FindingCode {
        VmState QemuBlocks NameTaken Memory HugePages QemuMissing MachineType QemuOlder Kvm CpuFeatures File Network
        Clock Protocol Silent Spec DirtyTracking Policy Device NeedsSource
    }
    model::ProblemCode = v1::ProblemCode {
        OwnerUncertain Astray Halted QemuSilent Leftover AgentAway AgentVersion HostMissing HostUnlisted HostElsewhere
        Clock Certificate HostDuplicate VmSpecChanged VmDown CoordinatorAway JobDrained GroupApart
        DeviceMissing NameShared JobProgram Unprotected Manager Carrier ReserveShort DedupDomain
        Disk Libvirt NoEffect
    }
    model::preparation::PreparedKind = v1::PreparedKind { Live ShutOff Managed }
    model::preparation::PreparedState = v1::PreparedState { Waiting Sending Ready Failed }
    model::protection::ProtectionMode = v1::ProtectionMode { Standby Full }
    model::protection::ProtectionState = v1::ProtectionState { Unprotected Seeding Protected FailingOver Unknown }
    model::protection::RestartState = v1::RestartState { Waiting Starting Started Failed }
    model::protection::DeviceWriter = v1::DeviceWriter { Active Paused Gone }
    model::protection::ReplicaCause = v1::ReplicaCause { Other DiskError BackupRefuses }
    model::protection::ReplicaRole = v1::ReplicaRole { Primary Backup Successor }
    model::protection::ReplicaTask = v1::ReplicaTask { Replicate HandOver Remove StandBy Load Run }
    model::protection::ReplicaState = v1::ReplicaState { Seeding Ready HandedOver Hung Died Loaded Failed Done }
    model::control::Step = v1::SuspensionStep { Prepare Suspend Close Reopen Resume Cancel }
}
