//! The record of a suspended group.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rackferry_model::{
    MigrationId, VmName,
    control::{Step, Table},
};
use serde::{Deserialize, Serialize};

use super::name::Moment;

/// How far a suspension is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SuspensionStage {
    /// There is none.
    #[default]
    Over,
    /// Guests are ordered to do this step. During the first one the applications run, and targets
    /// are seeded.
    At(Step),
    /// All guests have closed their devices, and VMs move.
    Moving,
}

/// The suspension of a group; or its last one, while a guest is apart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuspensionRecord {
    pub group: String,
    /// Above that of every earlier suspension.
    pub number: u64,
    /// How far it is.
    pub stage: SuspensionStage,
    /// When that stage began.
    pub since: Moment,
    /// When the guests were ordered to suspend.
    pub suspended: Moment,
    /// Those guests.
    pub members: BTreeSet<VmName>,
    /// The migrations that they are suspended for.
    pub moves: BTreeSet<MigrationId>,
    /// Why those were given up, if they were.
    pub failure: Option<String>,
    /// The addresses that they resume with.
    pub table: Arc<Table>,
    /// Guests that have not confirmed that they work again, and why. Another suspension fetches
    /// them back.
    pub apart: BTreeMap<VmName, String>,
    /// Those of them that were not in the last table: the others are not connected to them.
    pub left_out: BTreeSet<VmName>,
    /// Attempts to fetch them back that ended before anything was suspended.
    pub asked: u32,
    /// Those that suspended the others.
    pub in_vain: u32,
    /// Nanoseconds from the end of the last attempt to the next.
    pub pause: u64,
}
