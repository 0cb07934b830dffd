//! How a lower concern lets higher ones know of a change without naming them.

use rackferry_model::{End, HostName, MigrationId, VmName};

use super::Setback;
use crate::records::MigrationRecord;

/// Something has happened in this turn. More may have happened by the time it is heard.
#[derive(Debug)]
pub(crate) enum Signal {
    /// A host may take what it did not take before.
    RoomFreed(HostName),
    /// A host may take less than before.
    RoomTaken(HostName),
    /// A VM is new, has another owner or spec, or is gone.
    VmChanged(VmName),
    /// An agent has listed its VMs; `hello`: as the first message of a stream.
    Listed {
        host: HostName,
        hello: bool,
    },
    /// An agent lists a VM for the first time, or with another spec or state.
    VmReported(VmName),
    AgentLeft(HostName),
    /// The rack of this host needs a new view.
    RackChanged(HostName),
    /// An operator has declared it dead.
    HostDied(HostName),
    /// A target has removed what was to arrive.
    CopyDiscarded(HostName),
    /// The ownership table has nothing against the start of the source, once the target waits.
    SourceMayStart(MigrationId),
    /// The source of this VM was told to start.
    SourceStarted(VmName),
    /// A source may have a use for another rate.
    ActivityChanged,
    /// A source asks for a switchover slot.
    SlotAsked(HostName, MigrationId),
    /// A source reports that it switches over.
    Switching(MigrationId),
    /// Ownership has passed; the VM is paused.
    Committed(MigrationId),
    /// The VM runs at its target. Raised again when its post-copy is complete.
    Settled(Box<MigrationRecord>),
    Ended {
        migration: Box<MigrationRecord>,
        end: End,
        not_converged: bool,
        setback: Setback,
    },
}
