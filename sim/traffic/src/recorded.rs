//! VMs made of traces: statistics of real VMs from `rackferry trace record`.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_dedup_index::DirtyWindow;
use rackferry_forecast::Writes;
use rackferry_model::trace::{
    SharedContents, Trace, TracedContent, TracedDisks, TracedVm, VERSION,
};
use thiserror::Error;

use crate::content::{Memory, PAGE, PoolId, Zstd};
use crate::disks::Disks;

/// Why a text is no trace.
#[derive(Debug, Error)]
pub enum NoTrace {
    /// The trace is no JSON, or has other fields.
    #[error("it is not a trace: {0}")]
    Json(#[from] serde_json::Error),
    /// The trace is of a later program.
    #[error("the trace has version {0}, this program reads version {VERSION}")]
    Version(u32),
    /// The trace names VMs that it has not.
    #[error("entry {0} of `shared` names VMs that are not in the trace, or not in order")]
    Vms(usize),
    /// The trace has no VM.
    #[error("the trace contains no VMs")]
    Empty,
}

pub fn read(text: &str) -> Result<Trace, NoTrace> {
    let trace: Trace = serde_json::from_str(text)?;
    if trace.version != VERSION {
        return Err(NoTrace::Version(trace.version));
    }
    if trace.vms.is_empty() {
        return Err(NoTrace::Empty);
    }
    let known = |vms: &[u32]| {
        vms.is_sorted_by(|a, b| a < b)
            && vms.last().is_none_or(|last| (*last as usize) < trace.vms.len())
    };
    let is_right = |one: &SharedContents| known(&one.vms) && known(&one.disks) && is_held(one);
    match trace.shared.iter().position(|one| !is_right(one)) {
        Some(wrong) => Err(NoTrace::Vms(wrong)),
        None => Ok(trace),
    }
}

fn is_held(contents: &SharedContents) -> bool {
    !contents.vms.is_empty() || !contents.disks.is_empty()
}

const fn pages(bytes: u64) -> u64 {
    bytes / PAGE * PAGE
}

/// The same trace with the VMs that a plan moves, in its order, each with its target. VMs that are
/// not in the trace are left out.
pub fn planned<'a>(trace: &Trace, moves: impl IntoIterator<Item = (&'a str, &'a str)>) -> Trace {
    let places: BTreeMap<&str, usize> =
        trace.vms.iter().enumerate().map(|(n, vm)| (vm.name.as_str(), n)).collect();
    let mut new = vec![None; trace.vms.len()];
    let mut vms = Vec::new();
    for (vm, target) in moves {
        let Some(&old) = places.get(vm) else { continue };
        new[old] = Some(vms.len() as u32);
        vms.push(TracedVm { target: Some(target.to_owned()), ..trace.vms[old].clone() });
    }
    let renumbered = |old: &[u32]| -> Vec<u32> {
        let vms: BTreeSet<u32> = old.iter().filter_map(|vm| new[*vm as usize]).collect();
        vms.into_iter().collect()
    };
    let shared = trace.shared.iter().map(|one| SharedContents {
        vms: renumbered(&one.vms),
        disks: renumbered(&one.disks),
        ..one.clone()
    });
    Trace { version: trace.version, shared: shared.filter(is_held).collect(), vms }
}

/// A trace that VMs can be made of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recorded {
    /// What was recorded.
    pub trace: Trace,
    /// Shared contents of each VM, by their numbers.
    of_vm: Vec<Vec<u32>>,
    /// Those on its disks.
    of_disks: Vec<Vec<u32>>,
    /// VMs of each host.
    on_host: BTreeMap<String, Vec<usize>>,
}

impl Recorded {
    /// Takes a trace as [`read`] gives it.
    pub fn new(trace: Trace) -> Self {
        let mut of_vm = vec![Vec::new(); trace.vms.len()];
        let mut of_disks = of_vm.clone();
        for (one, number) in trace.shared.iter().zip(0..) {
            one.vms.iter().for_each(|vm| of_vm[*vm as usize].push(number));
            one.disks.iter().for_each(|vm| of_disks[*vm as usize].push(number));
        }
        let mut on_host: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (number, vm) in trace.vms.iter().enumerate() {
            on_host.entry(vm.host.clone()).or_default().push(number);
        }
        Self { trace, of_vm, of_disks, on_host }
    }

    /// VMs that were on a host.
    pub fn on(&self, host: &str) -> impl Iterator<Item = usize> {
        self.on_host.get(host).into_iter().flatten().copied()
    }

    /// Guest memory of a VM, on average.
    pub fn mean_bytes(&self) -> u64 {
        let all = &self.trace.vms;
        all.iter().map(|vm| vm.memory_bytes).sum::<u64>() / all.len().max(1) as u64
    }

    /// The memory of a VM; none if it was not looked at. `pool` gives the number of a class of
    /// contents that others have too.
    pub fn memory(&self, vm: usize, pool: impl FnMut(u32, u64) -> PoolId) -> Option<Memory> {
        let whole = &self.trace.vms[vm];
        Some(self.divide(whole.memory_bytes, whole.content.as_ref()?, &self.of_vm[vm], pool))
    }

    /// The local disks of a VM; none if it has none.
    pub fn disks(&self, vm: usize, pool: impl FnMut(u32, u64) -> PoolId) -> Option<Disks> {
        let TracedDisks { bytes, read_bytes, zero_bytes, distinct_bytes, compressed_bytes } =
            self.trace.vms[vm].disks?;
        let content =
            TracedContent { zero_bytes, distinct_bytes, compressed_bytes, written: Vec::new() };
        let classes = &self.of_disks[vm];
        let read = Disks {
            blocks: self.divide(read_bytes, &content, classes, pool),
            zstd: self.ratios(&content, classes).unwrap_or(Zstd::even(100)),
        };
        Some(read.with_unread(pages(bytes.saturating_sub(read_bytes))))
    }

    /// Whether a class is on the disks of one VM, and in no other VM.
    pub fn is_private(&self, class: u32) -> bool {
        let SharedContents { vms, disks, .. } = &self.trace.shared[class as usize];
        disks.len() == 1 && (vms.is_empty() || vms == disks)
    }

    fn divide(
        &self,
        bytes: u64,
        content: &TracedContent,
        classes: &[u32],
        mut pool: impl FnMut(u32, u64) -> PoolId,
    ) -> Memory {
        let total = pages(bytes);
        let zero = pages(content.zero_bytes).min(total);
        let distinct = pages(content.distinct_bytes).min(total - zero);
        let mut unique = distinct;
        let mut held = Vec::new();
        for &number in classes {
            let all = pages(self.trace.shared[number as usize].bytes);
            // Shared contents are an estimate: together they may be more than the VM has.
            let of_it = all.min(unique);
            unique -= of_it;
            if of_it > 0 {
                held.push((pool(number, all), of_it));
            }
        }
        Memory { zero, unique, repeated: total - zero - distinct, held }
    }

    /// What zstd leaves of a VM's contents; none if that is not known.
    pub fn zstd(&self, vm: usize) -> Option<Zstd> {
        self.ratios(self.trace.vms[vm].content.as_ref()?, &self.of_vm[vm])
    }

    fn ratios(&self, content: &TracedContent, classes: &[u32]) -> Option<Zstd> {
        if content.distinct_bytes == 0 {
            return None;
        }
        let percent = |compressed: u64, bytes: u64| {
            ((100.0 * compressed as f64 / bytes as f64).round() as u64).clamp(1, 100)
        };
        let all = percent(content.compressed_bytes, content.distinct_bytes);
        let shared = classes.iter().map(|number| &self.trace.shared[*number as usize]);
        let sizes = shared.map(|one| Some((one.compressed_bytes?, one.bytes)));
        let sum = |sum: (u64, u64), one: (u64, u64)| (sum.0 + one.0, sum.1 + one.1);
        let shared = sizes.reduce(|a, b| Some(sum(a?, b?))).flatten();
        let Some((compressed, bytes)) = shared.filter(|(_, bytes)| *bytes > 0) else {
            return Some(Zstd::even(all));
        };
        let own = content.distinct_bytes.saturating_sub(bytes);
        let own_compressed = content.compressed_bytes.saturating_sub(compressed);
        let own = if own > 0 { percent(own_compressed, own) } else { all };
        Some(Zstd { own, common: percent(compressed, bytes) })
    }

    /// How a VM's guest writes; none if that was not counted.
    pub fn writes(&self, vm: usize) -> Option<Writes> {
        let written = &self.trace.vms[vm].content.as_ref()?.written;
        let window = |&(milliseconds, pages): &(u32, u64)| DirtyWindow { milliseconds, pages };
        Writes::fit(&written.iter().map(window).collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn trace() -> Trace {
        let content = |zero, distinct| TracedContent {
            zero_bytes: zero * MIB,
            distinct_bytes: distinct * MIB,
            compressed_bytes: distinct * MIB / 4,
            written: vec![(1000, 100), (10_000, 300)],
        };
        let vm = |name: &str, content| TracedVm {
            name: name.to_owned(),
            host: "h1".to_owned(),
            target: None,
            disks: None,
            memory_bytes: 64 * MIB,
            content,
        };
        let shared = |bytes, vms: &[u32], racks: &[&str]| SharedContents {
            bytes: bytes * MIB,
            compressed_bytes: Some(bytes * MIB / 2),
            vms: vms.to_vec(),
            disks: Vec::new(),
            racks: racks.iter().map(ToString::to_string).collect(),
        };
        Trace {
            version: VERSION,
            vms: vec![vm("a", Some(content(30, 20))), vm("b", Some(content(60, 4))), vm("c", None)],
            shared: vec![shared(8, &[0, 1], &[]), shared(1, &[0], &["r2"])],
        }
    }

    #[test]
    fn a_trace_is_read_as_it_was_written() {
        let write = |trace: &Trace| serde_json::to_string(trace).unwrap();
        assert_eq!(read(&write(&trace())).unwrap(), trace());
        let refused = |change: fn(&mut Trace)| {
            let mut bad = trace();
            change(&mut bad);
            read(&write(&bad)).unwrap_err().to_string()
        };
        assert!(refused(|bad| bad.version = 9).contains("version 9"));
        assert!(refused(|bad| bad.vms.clear()).contains("no VM"));
        assert!(refused(|bad| bad.shared[1].vms = vec![3]).contains("entry 1"));
        assert!(refused(|bad| bad.shared[0].vms = vec![1, 0]).contains("entry 0"));
        assert!(refused(|bad| bad.shared[0].disks = vec![3]).contains("entry 0"));
        assert!(read("{}").unwrap_err().to_string().contains("not a trace"));
    }

    #[test]
    fn memories_are_whole_whatever_estimates_say() {
        let recorded = Recorded::new(trace());
        let memory = |vm| recorded.memory(vm, |number, _| number);
        let a = memory(0).unwrap();
        assert_eq!((a.zero, a.unique, a.repeated), (30 * MIB, 11 * MIB, 14 * MIB));
        assert_eq!(a.held, [(0, 8 * MIB), (1, MIB)]);
        let b = memory(1).unwrap();
        assert_eq!((b.total(), b.unique, b.held), (64 * MIB, 0, vec![(0, 4 * MIB)]));
        assert_eq!((memory(2), recorded.zstd(2)), (None, None));
        // A quarter of 20 MiB, of which half of 9 MiB is common.
        assert_eq!(recorded.zstd(0), Some(Zstd { own: 5, common: 50 }));
        let mut older = trace();
        older.shared[1].compressed_bytes = None;
        assert_eq!(Recorded::new(older).zstd(0), Some(Zstd::even(25)));
        assert!((recorded.writes(0).unwrap().within(1.0) - 100.0).abs() < 6.0);
    }

    #[test]
    fn a_plan_has_its_own_order() {
        let planned = planned(&trace(), [("b", "t1"), ("gone", "t1"), ("a", "t2")]);
        let order: Vec<_> =
            planned.vms.iter().map(|vm| (vm.name.as_str(), vm.target.as_deref())).collect();
        assert_eq!(order, [("b", Some("t1")), ("a", Some("t2"))]);
        let shared: Vec<_> = planned.shared.iter().map(|one| one.vms.clone()).collect();
        assert_eq!(shared, [vec![0, 1], vec![1]]);
    }
}
