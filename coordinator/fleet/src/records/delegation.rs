//! How far a migration is that a manager makes.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Delegation {
    /// The migration has its turn. The manager has not been asked.
    Due,
    /// The manager may have been asked, and is not asked again.
    Asked {
        /// The manager's migrations of this VM before that: its answer names none.
        known: Vec<String>,
        #[serde(default)]
        before: Before,
    },
    /// The manager began it by itself, and a carrier reports it under this session.
    Observed(u64),
}

/// How a VM was when its manager was asked. It must not arrive worse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Before {
    /// The VM was not paused.
    pub ran: bool,
    /// The source's agent saw its QEMU, so the target's can.
    pub had_qemu: bool,
}
