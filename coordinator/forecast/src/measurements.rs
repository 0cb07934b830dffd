//! What agents have measured, as forecasts ask for it.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_dedup_index::{DirtyWindow, VmContent};
use rackferry_model::{
    HostName, VmName,
    sample::{Cpus, MemorySample},
};
use rackferry_planner::Memories;

use crate::Rung;

/// A base image that crosses if a target rack lacks it, and that the sketches of these VMs omit.
#[derive(Clone, Debug)]
pub struct UnreadBase {
    pub bytes: u64,
    pub vms: Vec<VmName>,
}

/// Beside scans. Older agents and simulated ones have none of it.
pub trait Measurements: Memories {
    fn sample(&self, _vm: &VmName) -> Option<MemorySample> {
        None
    }

    /// The pages that changed between a VM's last two scans, which are minutes to hours apart.
    fn between_scans(&self, _vm: &VmName) -> Option<DirtyWindow> {
        None
    }

    fn unread_bases(&self, _host: &HostName) -> Arc<[UnreadBase]> {
        Arc::default()
    }

    fn cpus(&self, _host: &HostName) -> Option<Cpus> {
        None
    }

    /// See [`crate::Guest::only_rung`].
    fn only_rung(&self) -> Option<Rung> {
        None
    }
}

impl Measurements for BTreeMap<VmName, Arc<VmContent>> {}

/// The windows of a sample. They are about as long as a migration's passes; those of scans last up
/// to hours.
pub fn windows(sample: &MemorySample) -> Vec<DirtyWindow> {
    sample
        .written
        .iter()
        .map(|&(milliseconds, pages)| DirtyWindow { milliseconds, pages })
        .collect()
}
