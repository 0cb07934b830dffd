//! The role and the stage in the note that a copy of a pair leaves to the next agent.
//!
//! Both are stored as the flags that released agents read and write.

use serde::{Deserialize, Serialize};

/// Which copy of its pair a note is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "RoleFlags", into = "RoleFlags")]
pub enum Role {
    Primary(Pauser),
    Backup,
}

impl Default for Role {
    fn default() -> Self {
        Self::Primary(Pauser::Others)
    }
}

/// Who has paused a primary, if it is found paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pauser {
    /// The agent does not pause the VM, and so never resumes it.
    Others,
    /// The agent pauses the VM for checkpoints.
    Checkpoints,
    /// The agent has handed the VM over, and it must stay paused until the log decides.
    HandOver,
}

/// How far a copy has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StageFlags", into = "StageFlags")]
pub enum Stage {
    /// The copy has no whole disks of its own.
    #[default]
    Incomplete,
    /// The images of the copy have held whole disks.
    Complete,
    /// An operator has ended the copy, which is no reason for a failover.
    Destroyed { was_complete: bool },
}

impl Stage {
    pub fn is_complete(self) -> bool {
        matches!(self, Self::Complete | Self::Destroyed { was_complete: true })
    }

    pub fn is_destroyed(self) -> bool {
        matches!(self, Self::Destroyed { .. })
    }

    /// A destroyed copy stays destroyed.
    pub fn set_complete(&mut self, is_complete: bool) {
        *self = StageFlags { is_complete, is_destroyed: self.is_destroyed() }.into();
    }

    pub fn destroy(&mut self) {
        *self = Self::Destroyed { was_complete: self.is_complete() };
    }
}

#[derive(Serialize, Deserialize)]
struct RoleFlags {
    is_backup: bool,
    is_pausing: bool,
    is_handed_over: bool,
}

impl From<RoleFlags> for Role {
    fn from(flags: RoleFlags) -> Self {
        match flags {
            RoleFlags { is_backup: true, .. } => Self::Backup,
            // Released agents leave `is_handed_over` set after they have resumed the VM.
            RoleFlags { is_pausing: false, .. } => Self::Primary(Pauser::Others),
            RoleFlags { is_handed_over: true, .. } => Self::Primary(Pauser::HandOver),
            RoleFlags { .. } => Self::Primary(Pauser::Checkpoints),
        }
    }
}

impl From<Role> for RoleFlags {
    fn from(role: Role) -> Self {
        Self {
            is_backup: role == Role::Backup,
            is_pausing: matches!(role, Role::Primary(Pauser::Checkpoints | Pauser::HandOver)),
            is_handed_over: role == Role::Primary(Pauser::HandOver),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct StageFlags {
    is_complete: bool,
    is_destroyed: bool,
}

impl From<StageFlags> for Stage {
    fn from(StageFlags { is_complete, is_destroyed }: StageFlags) -> Self {
        match (is_destroyed, is_complete) {
            (true, was_complete) => Self::Destroyed { was_complete },
            (false, true) => Self::Complete,
            (false, false) => Self::Incomplete,
        }
    }
}

impl From<Stage> for StageFlags {
    fn from(stage: Stage) -> Self {
        Self { is_complete: stage.is_complete(), is_destroyed: stage.is_destroyed() }
    }
}
