//! Reads and checks the sample of a host.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use rackferry_dedup_index::{EncodedSketch, PAGE_SIZE, Sketch, VmContent, threshold_bits};
use rackferry_forecast::windows;
use rackferry_model::sample::{HostSample, MemorySample, Scan, VERSION, VmSample};
use serde::Deserialize;
use thiserror::Error;

/// What every such file begins with, white space left out.
pub const BEGINNING: &str = "{\"rackferry_sample\":";
/// A host with 1,000 VMs of 8 GiB has a third of it.
pub const SAMPLE_BYTES: u64 = 64 << 20;
/// No VM has larger disks: 1 PiB.
const DISK_BYTES: u64 = 1 << 50;

#[derive(Debug, Error)]
pub enum SampleError {
    #[error("it is not the sample of a host ({0}): make one with rackferry assess --out FILE")]
    Syntax(serde_json::Error),
    #[error(
        "its format has version {0}, and this program reads {VERSION}: use the same version on all hosts"
    )]
    Version(u32),
    #[error("the figures of {0:?} are damaged: sample the host again")]
    Damaged(String),
    #[error("an earlier file is of the same host, {0:?}: name each host once")]
    SameHost(String),
    #[error(
        "it was made with another RACKFERRY_ASSESS_SECRET than the first file: use the same on all hosts"
    )]
    OtherSecret,
}

/// A sample whose figures are possible.
pub struct Host {
    pub sample: HostSample,
    /// The contents of each VM's memory, if they are known.
    pub contents: Vec<Option<Arc<VmContent>>>,
    pub disks: Vec<Option<Arc<VmContent>>>,
    /// The contents of its VMs' images on shared storage.
    pub storage: Vec<Arc<VmContent>>,
}

impl Host {
    /// Reads a sample that is to be combined with `others`.
    pub fn read(text: &str, others: &[Self]) -> Result<Self, SampleError> {
        #[derive(Deserialize)]
        struct Head {
            rackferry_sample: u32,
        }
        let Head { rackferry_sample } = serde_json::from_str(text).map_err(SampleError::Syntax)?;
        if rackferry_sample != VERSION {
            return Err(SampleError::Version(rackferry_sample));
        }
        let mut sample: HostSample = serde_json::from_str(text).map_err(SampleError::Syntax)?;
        if !sample.cpus.is_valid() {
            return Err(SampleError::Damaged(sample.host));
        }
        for Self { sample: other, .. } in others {
            if other.key_id != sample.key_id {
                return Err(SampleError::OtherSecret);
            }
            // Hosts may have one name, and containers one kernel.
            let is_there = |vm: &VmSample| other.vms.iter().any(|one| one.name == vm.name);
            if other.host == sample.host
                && other.cpus.kernel == sample.cpus.kernel
                && sample.vms.iter().any(is_there)
            {
                return Err(SampleError::SameHost(sample.host));
            }
        }
        let off = sample.vms.iter_mut().filter(|vm| vm.is_shut_off && vm.local_disk_bytes > 0);
        off.for_each(give_empty_memory);
        let contents = sample.vms.iter().map(|vm| content(vm, sample.key_id));
        let disks = sample.vms.iter().map(|vm| images(vm, &vm.disk_scan, sample.key_id));
        let storage = sample.vms.iter().map(|vm| images(vm, &vm.storage_scan, sample.key_id));
        Ok(Self {
            contents: contents.collect::<Result<_, _>>()?,
            disks: disks.collect::<Result<_, _>>()?,
            storage: storage.filter_map(Result::transpose).collect::<Result<_, _>>()?,
            sample,
        })
    }
}

/// Forecasts know only migrations, so a shut-off domain counts as one with next to no memory.
fn give_empty_memory(vm: &mut VmSample) {
    const PAGES: u64 = 16;
    vm.memory = Some(MemorySample { pages: PAGES, zero_pages: PAGES, ..MemorySample::default() });
    let threshold_bits = threshold_bits(PAGES).into();
    vm.scan = Some(Scan { zero_pages: PAGES, threshold_bits, ..Scan::default() });
}

fn content(vm: &VmSample, epoch: u32) -> Result<Option<Arc<VmContent>>, SampleError> {
    let damaged = || SampleError::Damaged(vm.name.clone());
    if vm.local_disk_bytes > DISK_BYTES || vm.memory.as_ref().is_some_and(|it| !it.is_valid()) {
        return Err(damaged());
    }
    let Some((memory, scan)) = vm.memory.as_ref().zip(vm.scan.as_ref()) else { return Ok(None) };
    let content = decode(memory.pages, scan, epoch).ok_or_else(damaged)?;
    Ok(Some(Arc::new(VmContent { dirty_windows: windows(memory), ..content })))
}

fn images(
    vm: &VmSample,
    read: &Option<(u64, Scan)>,
    epoch: u32,
) -> Result<Option<Arc<VmContent>>, SampleError> {
    let Some((pages, scan)) = read else { return Ok(None) };
    let content = decode(*pages, scan, epoch).filter(|_| *pages <= DISK_BYTES / PAGE_SIZE as u64);
    Ok(Some(Arc::new(content.ok_or_else(|| SampleError::Damaged(vm.name.clone()))?)))
}

/// None if it is damaged.
fn decode(pages: u64, scan: &Scan, epoch: u32) -> Option<VmContent> {
    let Scan { zero_pages, distinct_pages, threshold_bits, .. } = *scan;
    let tokens = BASE64_STANDARD.decode(&scan.tokens).ok()?;
    let sizes = BASE64_STANDARD.decode(&scan.sizes).ok()?;
    let sketch = Sketch::decode(EncodedSketch { epoch, threshold_bits, tokens, sizes }).ok()?;
    let content = VmContent { pages, zero_pages, distinct_pages, sketch, ..VmContent::default() };
    (zero_pages.saturating_add(distinct_pages) <= pages).then_some(content)
}
