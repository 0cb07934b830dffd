//! State of a VM, as its host knows it.

use serde::{Deserialize, Serialize};

use crate::{MigrationId, PostCopyPart, Side, VmState};

/// Which of its lives a VM has on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The VM belongs here, as far as this host knows.
    Run,
    /// The VM arrives.
    Incoming,
}

/// The migration a VM takes part in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    #[serde(rename = "id", with = "as_text")]
    pub migration: MigrationId,
    /// Generation of the ownership if it is committed.
    pub generation: u64,
    /// What this host is in it.
    pub side: Side,
}

/// What is written down about a VM: it outlives the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalRole {
    /// Whether the VM belongs here.
    pub role: Role,
    /// A lower bound of the generation with which this host owns it; 0: no other host has ever had
    /// a copy.
    pub generation: u64,
    /// Migration under way.
    #[serde(rename = "migration")]
    pub mark: Option<Mark>,
    /// The VM arrived, and was about to be let run: written down before it is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub about_to_run: bool,
    /// The operator of this host has ended it. The coordinator must hear of that: a copy elsewhere
    /// is older.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub destroyed: bool,
}

impl LocalRole {
    /// The role of a VM that belongs here and takes part in no migration.
    #[must_use]
    pub const fn owned(generation: u64) -> Self {
        Self { role: Role::Run, generation, mark: None, about_to_run: false, destroyed: false }
    }

    /// The role of a VM that arrives.
    #[must_use]
    pub fn incoming(mark: Mark) -> Self {
        Self { role: Role::Incoming, mark: Some(mark), ..Self::owned(0) }
    }

    /// The role of the backup of a protected VM: it arrives, but by no migration.
    pub const BACKUP: Self = Self { role: Role::Incoming, ..Self::owned(0) };

    #[must_use]
    pub fn is_backup(&self) -> bool {
        self.role == Role::Incoming && self.mark.is_none()
    }

    /// Its guest may have run on this host: whatever another host has of it may be older.
    /// `let_run`: this agent has let it run, or cannot know, because an earlier one prepared it.
    #[must_use]
    pub fn may_have_run(&self, let_run: bool) -> bool {
        self.role == Role::Run || (self.about_to_run && let_run && !planted!(NeverRan))
    }
}

/// A VM at the moment something is to be done to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Facts {
    pub name: String,
    /// What is written down.
    pub standing: LocalRole,
    /// What it does; unknown if its QEMU does not answer.
    pub state: VmState,
    /// Its guest may have run on this host.
    pub may_have_run: bool,
    /// Known without an answer of its QEMU.
    pub post_copy: Option<PostCopyPart>,
}

/// A migration is written down as the coordinator names it, `mig-7`.
mod as_text {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::MigrationId;

    pub fn serialize<S: Serializer>(id: &MigrationId, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(id)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<MigrationId, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}
