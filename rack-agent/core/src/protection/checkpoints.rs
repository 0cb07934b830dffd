//! The order of a primary's checkpoints, from the end of seeding to a hand-over.
//!
//! **Invariant:** in full mode a primary is ready only after a checkpoint with its packets held.

use rackferry_model::protection::{ProtectionMode, ReplicaState, ReplicaTask};

use super::Report;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Effect {
    /// A checkpoint with what the guest wrote during seeding, before any packet has to wait.
    #[default]
    CatchUp,
    HoldPackets,
    /// Once the backup confirms it, the packets of its epoch leave.
    Checkpoint,
    /// Let the guest run for an [epoch](crate::epochs).
    RunEpoch,
    /// A last checkpoint, and a durable note that the VM stays paused.
    HandOver,
    StayPaused,
}

impl Effect {
    /// Moves on from an effect that has succeeded. A failure ends the replication.
    #[must_use]
    pub fn advance(&mut self, mode: ProtectionMode, task: Option<ReplicaTask>) -> Option<Report> {
        let state = match self {
            Self::CatchUp if planted!(ReadyBeforeHeld) => Some(ReplicaState::Ready),
            Self::Checkpoint => Some(ReplicaState::Ready),
            Self::HandOver => Some(ReplicaState::HandedOver),
            _ => None,
        };
        *self = match self {
            Self::CatchUp if mode == ProtectionMode::Full => Self::HoldPackets,
            Self::CatchUp | Self::HoldPackets | Self::RunEpoch => Self::Checkpoint,
            // Right after a checkpoint, a hand-over has little to send.
            Self::Checkpoint if task == Some(ReplicaTask::HandOver) => Self::HandOver,
            Self::Checkpoint => Self::RunEpoch,
            Self::HandOver | Self::StayPaused => Self::StayPaused,
        };
        state.map(|state| Report::new(state, ""))
    }
}
