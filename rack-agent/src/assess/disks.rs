//! Sketches local disks in the time that the memories have left.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use rackferry_agent_core::scan::Share;
use rackferry_dedup_index::{
    DomainKey, PAGE_SIZE, PageHasher, SketchBuilder, SketchKey, VmContent, disks, threshold_bits,
};
use rackferry_migrator::stats::CpuMoment;
use rackferry_model::sample::VmSample;
use tokio::time::sleep;

use super::memories::{Reader, encoded, hasher_of};
use crate::host::storage::Storage;
use crate::libvirt::assess::{LocalImages, warning};
use crate::rack::contents::{Collector, Hashed};
use crate::rack::scan::lower_priority;

/// A segment is read within this, or its storage counts as hung.
const READ_WITHIN: Duration = Duration::from_secs(20);

pub struct DiskReader {
    secret: DomainKey,
    key: SketchKey,
    share: Share,
    storage: Storage,
    start: Instant,
    max_time: Duration,
}

impl DiskReader {
    /// `max_time` counts from now.
    pub fn new(memories: &Reader, max_time: Duration) -> Self {
        Self {
            secret: DomainKey(memories.key.0),
            key: SketchKey::new(&memories.key, memories.key_id()),
            share: memories.share,
            storage: Storage::default(),
            start: Instant::now(),
            max_time,
        }
    }

    /// Adds its images to each VM, small VMs first.
    pub async fn read(&self, vms: &mut [VmSample], mut images: Vec<LocalImages>) {
        count_bases(vms, &mut images);
        let mut vms: Vec<_> = vms.iter_mut().zip(images).collect();
        vms.sort_by_key(|(vm, _)| vm.local_disk_bytes);
        for (vm, images) in vms {
            let hasher = Arc::new(hasher_of(&self.secret, vm));
            let mut contents = Vec::new();
            for (path, bytes) in images.disks.into_iter().chain(images.bases) {
                match self.scan(&hasher, &path, bytes.div_ceil(PAGE_SIZE as u64)).await {
                    Ok(content) => contents.push(content),
                    Err(error) => {
                        let cause = format!("{} could not be read: {error:#}", path.display());
                        vm.findings.push(warning(cause, "assess again when its storage answers"));
                    }
                }
            }
            vm.disk_scan = disks::united(&contents).map(|all| (all.pages, encoded(&all)));
        }
    }

    async fn scan(&self, hasher: &Arc<PageHasher>, path: &Path, pages: u64) -> Result<VmContent> {
        let sketch = SketchBuilder::new(self.key.clone(), threshold_bits(pages));
        let mut collector = Collector::new(sketch, pages)?;
        let mut next = Some(0);
        while let Some(first) = next.filter(|_| self.start.elapsed() < self.max_time) {
            let hasher = hasher.clone();
            let share = self.share;
            let step = move |path: &Path| {
                lower_priority();
                let start = CpuMoment::now();
                let next = Hashed::default().read_image(path, first, &hasher, &mut collector)?;
                Ok((collector, next, share.rest_after(start.elapsed())))
            };
            let rest;
            (collector, next, rest) = self.storage.ask_within(READ_WITHIN, path, step).await?;
            sleep(rest).await;
        }
        Ok(collector.finish_image(next.is_none()))
    }
}

/// A base is copied once, so only the first of its VMs that can move keeps it.
fn count_bases(vms: &mut [VmSample], images: &mut [LocalImages]) {
    let mut counted = HashSet::new();
    for (vm, images) in vms.iter_mut().zip(images) {
        let is_counted = vm.memory.is_some() || vm.is_shut_off;
        let moves = is_counted && !vm.findings.iter().any(|finding| finding.blocks);
        images.bases.retain(|(path, _)| moves && counted.insert(path.clone()));
        vm.local_disk_bytes += images.bases.iter().map(|(_, bytes)| bytes).sum::<u64>();
    }
}

#[cfg(test)]
mod tests {
    use rackferry_model::sample::{Finding, MemorySample};

    use super::*;

    #[test]
    fn a_base_counts_for_its_first_vm_that_can_move() {
        let mut vms = [true, false, false].map(|blocks| VmSample {
            memory: Some(MemorySample::default()),
            findings: vec![Finding { blocks, ..warning("", "") }],
            ..VmSample::default()
        });
        let mut images =
            [(); 3].map(|()| LocalImages { disks: Vec::new(), bases: vec![("/base".into(), 7)] });
        count_bases(&mut vms, &mut images);
        assert_eq!(vms.map(|vm| vm.local_disk_bytes), [0, 7, 0]);
        assert_eq!(images.map(|it| it.bases.len()), [0, 1, 0]);
    }
}
