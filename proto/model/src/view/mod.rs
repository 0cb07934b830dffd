//! Views for clients; their serde form is the JSON of the command line.
//!
//! Every view has a `Default`, so that a program which builds one still compiles when the view gains
//! a field.

mod balance;
mod check;
mod event;
mod forecast;
mod migration;
mod preparation;
#[cfg(feature = "schema")]
mod schema;
mod site;

use std::fmt;

use serde::{Serialize, Serializer};

pub use balance::{Batch, BatchMove, HostLoad, LoadSpread, MoveRejection, Rebalance};
pub use check::{Finding, Plan, PlannedMove, TargetCheck, VmCheck};
pub use event::Event;
pub use forecast::{
    ContentForecast, Estimate, EvacuationForecast, FewerBytes, LinkForecast, MigrationForecast,
    PlannedFigures, PreparedForecast,
};
pub use migration::{
    AppliedPolicies, Evacuation, Migration, MovedDefinition, Staying, Totals, WaitReason,
};
pub use preparation::{Preparation, PreparationVm};
pub use site::{
    Card, Cluster, Cordon, EvacuationLimit, Host, Inventory, Lane, Limit, LimitInForce, Link, Node,
    Problem, Rack, RackDetail, ServedPart, Summary, Vm, VmCopy, VmDetail, VmMemory, VmSpecs,
};

/// A word as it was received: none if it is of a later version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received<T>(pub Option<T>);

impl<T> Default for Received<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: PartialEq> PartialEq<T> for Received<T> {
    fn eq(&self, word: &T) -> bool {
        self.0.as_ref() == Some(word)
    }
}

impl<T: fmt::Display> fmt::Display for Received<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some(word) => word.fmt(f),
            None => f.write_str("unspecified"),
        }
    }
}

impl<T: fmt::Display> Serialize for Received<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

/// The word of a value whose serde form is the log's.
fn word_or_none<T: fmt::Display, S: Serializer>(
    value: &Option<T>,
    to: S,
) -> Result<S::Ok, S::Error> {
    match value {
        Some(word) => to.collect_str(word),
        None => to.serialize_none(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Phase;

    #[test]
    fn a_word_of_a_later_version_is_unspecified() {
        let json = |phase| serde_json::to_string(&Received(phase)).unwrap();
        assert_eq!(json(Some(Phase::RolledBack)), "\"rolled_back\"");
        assert_eq!(json(None), "\"unspecified\"");
    }
}
