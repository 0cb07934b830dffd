//! What QEMU adds to the proof that a disk continues a left image. A disk is named by its node.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use async_trait::async_trait;
use rackferry_migrator::qmp::{Qmp, QmpError};

use crate::disks::unfinished;
use crate::host::files::unless_missing;
use crate::host::storage::Storage;
use crate::spec::VmSpec;
use crate::vm::left_images::LOOKED_AT_WITHIN;
use crate::vm::left_images::lineage::{Drive, Drives, Guest};
use crate::vm::{Vm, VmManager};

impl VmManager {
    /// For a VM without libvirt.
    pub(crate) fn guest(&self, vm: &Vm) -> Option<Guest<'_>> {
        // Before its monitor is opened.
        vm.process()?;
        let nodes = Nodes { qmp: vm.monitor(), spec: vm.spec().clone(), storage: self.storage() };
        Guest::new(self, vm, nodes)
    }
}

struct Nodes<'a> {
    qmp: Qmp,
    spec: VmSpec,
    storage: &'a Storage,
}

#[async_trait]
impl Drives for Nodes<'_> {
    async fn find(&self, node: &str) -> Result<Option<Drive>> {
        let attached = match self.qmp.writable_disks().await {
            // Its QEMU is ending.
            Err(QmpError::Closed { .. }) => return Ok(None),
            all => all?.into_iter().find(|it| it.node == node),
        };
        let Some((attached, disk)) = attached.zip(self.spec.disk_of_node(node)) else {
            return Ok(None);
        };
        // In this order, so that a copy is found while it gets its name. A discarded one is gone.
        let look = |path: &Path| {
            unless_missing(fs::metadata(unfinished(path)).or_else(|_| fs::metadata(path)))
        };
        let about = self.storage.ask_within(LOOKED_AT_WITHIN, &disk.path, look).await;
        let about = about.with_context(|| disk.path.display().to_string())?;
        Ok(about.map(|about| Drive { index: attached.device, path: disk.path.clone(), about }))
    }
}
