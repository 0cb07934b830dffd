//! Sketches local disks, and then images on shared storage and on the network, in the time that the
//! memories have left.

use std::collections::HashSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use rackferry_agent_core::scan::Share;
use rackferry_dedup_index::{
    DomainKey, PAGE_SIZE, PageHasher, SAMPLES_MAX, Sketch, SketchBuilder, SketchKey,
    THRESHOLD_BITS, VmContent, disks, threshold_bits,
};
use rackferry_libvirt::disks::Remote;
use rackferry_migrator::stats::CpuMoment;
use rackferry_model::sample::VmSample;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::memories::{Reader, encoded, hasher_of};
use crate::host::storage::Storage;
use crate::host::storage::network::{Layer, Login};
use crate::libvirt::assess::{Images, warning};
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
    pub async fn read(
        &self,
        vms: &mut [VmSample],
        mut images: Vec<Images>,
        warnings: &mut Vec<String>,
    ) {
        count_bases(vms, &mut images);
        let mut vms: Vec<_> = vms.iter_mut().zip(images).collect();
        vms.sort_by_key(|(vm, _)| vm.local_disk_bytes);
        for (vm, images) in &mut vms {
            let hasher = Arc::new(hasher_of(&self.secret, vm));
            let mut contents = Vec::new();
            for (path, bytes) in images.disks.iter().chain(&images.bases) {
                match self.scan(&hasher, path, *bytes).await {
                    Ok((collector, is_whole)) => contents.push(collector.finish_image(is_whole)),
                    Err(error) => {
                        let cause = format!("{} could not be read: {error:#}", path.display());
                        vm.findings.push(warning(cause, "assess again when its storage answers"));
                    }
                }
            }
            vm.disk_scan = disks::united(&contents).map(|all| (all.pages, encoded(&all)));
        }
        let mut seen = HashSet::new();
        let mut snapshots = HashSet::new();
        let mut unread = 0;
        for (vm, mut images) in vms {
            // What one VM's image holds, the target rack has for all VMs of that dedup domain.
            images.shared.retain(|(path, _)| seen.insert((path.clone(), vm.dedup_domain.clone())));
            let layers = self.layers(vm, &images.network, &mut snapshots, warnings).await;
            unread += self.read_shared(vm, &images.shared, &layers, warnings).await;
        }
        if unread > 0 {
            warnings.push(format!(
                "storage beside the core may save more than is shown: raise --max-time or --cpu; \
                 images on shared storage that were not read in full: {unread}"
            ));
        }
    }

    /// The parts of a VM's network disks, without the snapshots that were `seen` in its dedup
    /// domain.
    async fn layers(
        &self,
        vm: &VmSample,
        images: &[(Remote, Login)],
        seen: &mut HashSet<(String, Option<String>)>,
        warnings: &mut Vec<String>,
    ) -> Vec<(Layer, Login)> {
        let mut all = Vec::new();
        for (image, login) in images {
            let layers = match self.start.elapsed() < self.max_time {
                true => Layer::all_of(image, login).await,
                false => Err(anyhow!("no time is left; raise --max-time or --cpu")),
            };
            let layers = layers.inspect_err(|error| warnings.push(not_counted(image, error)));
            for layer in layers.unwrap_or_default().into_iter().filter(|it| !it.is_empty()) {
                let id = layer.snapshot_id.clone();
                if id.is_none_or(|id| seen.insert((id, vm.dedup_domain.clone()))) {
                    all.push((layer, login.clone()));
                }
            }
        }
        all
    }

    /// Returns for how many of the images there was not enough time.
    async fn read_shared(
        &self,
        vm: &mut VmSample,
        images: &[(PathBuf, u64)],
        layers: &[(Layer, Login)],
        warnings: &mut Vec<String>,
    ) -> usize {
        let hasher = Arc::new(hasher_of(&self.secret, vm));
        let mut scans = Vec::new();
        for (path, bytes) in images {
            scans.push((path.display().to_string(), self.scan(&hasher, path, *bytes).await));
        }
        let memory = vm.memory.as_ref().map_or(0, |it| it.pages * PAGE_SIZE as u64);
        for (layer, login) in layers {
            let scan = self.scan_layer(&hasher, layer, login, memory).await;
            scans.push((layer.image.to_string(), scan));
        }
        let mut all = None;
        let mut unread = 0;
        for (name, scan) in scans {
            let added = scan.and_then(|(collector, is_whole)| {
                with_image(all.as_ref(), collector.into_sketch())
                    .inspect(|_| unread += usize::from(!is_whole))
            });
            match added {
                Ok(more) => all = Some(more),
                Err(error) => warnings.push(not_counted(name, &error)),
            }
        }
        vm.storage_scan = all.filter(|sketch| !sketch.is_empty()).map(|sketch| {
            let pages = sketch.contents().expected as u64;
            (pages, encoded(&VmContent { pages, sketch, ..VmContent::default() }))
        });
        unread
    }

    /// What an image of so many bytes holds, and whether there was time for all of it.
    async fn scan(
        &self,
        hasher: &Arc<PageHasher>,
        path: &Path,
        bytes: u64,
    ) -> Result<(Collector, bool)> {
        let mut collector = self.collector(bytes.div_ceil(PAGE_SIZE as u64))?;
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
        Ok((collector, next.is_none()))
    }

    /// Like [`Self::scan`], for as much of a network disk as a target would read.
    async fn scan_layer(
        &self,
        hasher: &Arc<PageHasher>,
        layer: &Layer,
        login: &Login,
        memory: u64,
    ) -> Result<(Collector, bool)> {
        let mut reader = layer.open(login).await?;
        let pieces = layer.pieces(login, reader.bytes(), memory).await?;
        let mut collector = self.collector(pieces.iter().map(|it| it.len() as u64).sum())?;
        let mut pieces = pieces.into_iter();
        while self.start.elapsed() < self.max_time
            && let Some(piece) = pieces.next()
        {
            let start = Instant::now();
            let numbers = Vec::from_iter(piece);
            let mut blocks = vec![[0; PAGE_SIZE]; numbers.len()];
            timeout(READ_WITHIN, reader.read(&numbers, &mut blocks)).await??;
            let hasher = hasher.clone();
            let hash = move || {
                Hashed::default().take_blocks(blocks, &hasher, &mut collector);
                collector
            };
            collector = spawn_blocking(hash).await?;
            // The reader is another process, so all of this time counts as CPU time.
            sleep(self.share.rest_after(start.elapsed())).await;
        }
        reader.close().await;
        Ok((collector, pieces.next().is_none()))
    }

    fn collector(&self, pages: u64) -> Result<Collector> {
        Ok(Collector::new(SketchBuilder::new(self.key.clone(), threshold_bits(pages)), pages)?)
    }
}

/// Not thinned as a disk's sketch is: plans leave out images that are coarser than memories.
fn with_image(others: Option<&Sketch>, image: Sketch) -> Result<Sketch> {
    let all = others.map(|it| it.union(&image)).transpose()?.unwrap_or(image);
    let fits = all.len() <= SAMPLES_MAX && all.threshold_bits() <= THRESHOLD_BITS;
    ensure!(fits, "at most 1 TiB of distinct content is counted for one VM");
    Ok(all)
}

fn not_counted(image: impl Display, error: &anyhow::Error) -> String {
    format!("{image} is not counted as storage beside the core: {error:#}")
}

/// A base is copied once, so only the first of its VMs that can move keeps it.
fn count_bases(vms: &mut [VmSample], images: &mut [Images]) {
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
    use rackferry_dedup_index::Digest;
    use rackferry_model::sample::{Finding, MemorySample};

    use super::*;

    #[test]
    fn an_image_is_left_out_if_it_would_spoil_the_sketch_of_the_others() {
        let image = |numbers: std::ops::Range<usize>, bits| {
            let mut builder = SketchBuilder::new(SketchKey::new(&DomainKey([1; 32]), 1), bits);
            for number in numbers {
                builder.insert(&Digest(((u128::MAX >> bits) - number as u128).to_be_bytes()), 1024);
            }
            builder.finish()
        };
        let base = image(0..9000, THRESHOLD_BITS);
        let fits = |image| with_image(Some(&base), image).is_ok();
        assert!(fits(image(10..20, THRESHOLD_BITS)));
        assert!(!fits(image(10..20, THRESHOLD_BITS + 1)));
        assert!(!fits(image(9000..9000 + SAMPLES_MAX, THRESHOLD_BITS)));
    }

    #[test]
    fn a_base_counts_for_its_first_vm_that_can_move() {
        let mut vms = [true, false, false].map(|blocks| VmSample {
            memory: Some(MemorySample::default()),
            findings: vec![Finding { blocks, ..warning("", "") }],
            ..VmSample::default()
        });
        let mut images =
            [(); 3].map(|()| Images { bases: vec![("/base".into(), 7)], ..Images::default() });
        count_bases(&mut vms, &mut images);
        assert_eq!(vms.map(|vm| vm.local_disk_bytes), [0, 7, 0]);
        assert_eq!(images.map(|it| it.bases.len()), [0, 1, 0]);
    }
}
