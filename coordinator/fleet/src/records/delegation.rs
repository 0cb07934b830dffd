//! How far a migration is that a manager makes.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Delegation {
    /// It has its turn. The manager has not been asked.
    Due,
    /// The manager may have been asked, and is not asked again.
    Asked {
        /// The manager's migrations of this VM before that: its answer names none.
        known: Vec<String>,
    },
    /// The manager began it by itself, and a carrier reports it under this session.
    Observed(u64),
}
