//! Statistics of VMs' memories and disks for the traffic simulator.

use std::collections::BTreeMap;

use rackferry_dedup_index::{PAGE_SIZE, THRESHOLD_BITS, VmContent};
use rackferry_fleet::{HostName, Limits, RackName, Refusal, VmName, VmView};
use rackferry_forecast::common;
use rackferry_planner::Memories;
use rackferry_proto::v1::{
    DirtyWindow, GetTraceRequest, GetTraceResponse, MoveLimits, SharedContents, TracedDisks,
    TracedVm, trace_service_server::TraceService,
};
use tonic::{Request, Response, Status};

use super::{Reply, Services, answer};
use crate::convert;

#[tonic::async_trait]
impl TraceService for Services {
    async fn get_trace(&self, request: Request<GetTraceRequest>) -> Reply<GetTraceResponse> {
        let GetTraceRequest { places, targets, with_disks } = request.into_inner();
        let targets = convert::places_or_none(targets, "targets")?;
        let places = convert::places(places, "places")?;
        let look = self.handle.ask(move |fleet, _| -> Result<_, Refusal> {
            let names = fleet.candidate_names(&places)?;
            let vms: Vec<VmView> = names.iter().filter_map(|name| fleet.vm(name)).collect();
            let disks = vms.iter().filter(|_| with_disks);
            let disk_bytes = disks.map(|vm| fleet.copied_disk_bytes(&vm.owner, &vm.name)).collect();
            let mut racks: BTreeMap<_, Target> = BTreeMap::new();
            for (host, _) in fleet.places(&targets)? {
                let rack = racks.entry(fleet.rack_of(&host)).or_default();
                rack.hosts.extend(with_disks.then_some(host));
            }
            for vm in fleet.candidate_names(&targets)?.iter().filter_map(|name| fleet.vm(name)) {
                racks.entry(vm.rack).or_default().vms.push(vm.name);
            }
            Ok(Site { vms, disk_bytes, racks, limits: *fleet.limits() })
        });
        let site = answer(look.await?)?;
        let contents = self.forecaster.contents().clone();
        // Thousands of sketches take a second.
        let compare = tokio::task::spawn_blocking(move || site.trace(&contents));
        let trace = compare.await.map_err(|error| Status::internal(format!("a trace: {error}")))?;
        Ok(Response::new(trace))
    }
}

/// What a trace needs of the fleet.
struct Site {
    vms: Vec<VmView>,
    /// The size of each VM's disks; empty if the caller knows no disks.
    disk_bytes: Vec<u64>,
    racks: BTreeMap<RackName, Target>,
    limits: Limits,
}

/// The VMs whose memories a rack serves, and the hosts whose images it serves.
#[derive(Default)]
struct Target {
    vms: Vec<VmName>,
    hosts: Vec<HostName>,
}

impl Site {
    fn trace(&self, contents: &impl Memories) -> GetTraceResponse {
        // All memories, then all disks.
        let mut known: Vec<_> = self.vms.iter().map(|vm| contents.vm(&vm.name)).collect();
        let memories = self.vms.iter().zip(&known);
        let mut vms: Vec<_> =
            memories.map(|(vm, content)| traced(vm, content.as_deref())).collect();
        for ((traced, vm), &bytes) in vms.iter_mut().zip(&self.vms).zip(&self.disk_bytes) {
            let content = contents.disks(&vm.name).filter(|_| bytes > 0);
            traced.disks = (bytes > 0).then(|| traced_disks(bytes, content.as_deref()));
            known.push(content);
        }
        // As in a plan, a huge image must not blur small VMs.
        let bits = known.iter().flatten().map(|it| it.sketch.threshold_bits());
        let bits = bits.fold(THRESHOLD_BITS, u8::max);
        let served = self.racks.values().map(|rack| {
            let images = rack.hosts.iter().flat_map(|host| contents.images(host));
            let images = images.filter(|image| image.sketch.threshold_bits() <= bits);
            rack.vms.iter().filter_map(|vm| contents.vm(vm)).chain(images).collect()
        });
        let names: Vec<String> = self.racks.keys().map(ToString::to_string).collect();
        let count = vms.len() as u32;
        let shared =
            common(&known, &served.collect::<Vec<_>>()).into_iter().map(|one| SharedContents {
                bytes: one.bytes,
                compressed_bytes: one.compressed_bytes,
                vms: one.vms.iter().copied().filter(|at| *at < count).collect(),
                disks: one.vms.iter().filter_map(|at| at.checked_sub(count)).collect(),
                racks: one.racks.iter().map(|&rack| names[rack as usize].clone()).collect(),
            });
        GetTraceResponse { vms, shared: shared.collect(), limits: Some(shown(&self.limits)) }
    }
}

fn traced_disks(bytes: u64, content: Option<&VmContent>) -> TracedDisks {
    let Some(content) = content else { return TracedDisks { bytes, ..TracedDisks::default() } };
    let size = |blocks: u64| blocks.saturating_mul(PAGE_SIZE as u64);
    TracedDisks {
        bytes,
        read_bytes: size(content.pages),
        zero_bytes: size(content.zero_pages),
        distinct_bytes: size(content.distinct_pages),
        compressed_bytes: content.sketch.bytes().expected as u64,
    }
}

/// A VM, and what its memory holds. What was not looked at is taken to be like the rest.
fn traced(vm: &VmView, content: Option<&VmContent>) -> TracedVm {
    let traced = TracedVm {
        vm: vm.name.to_string(),
        host: vm.owner.to_string(),
        memory_bytes: vm.memory_bytes,
        ..TracedVm::default()
    };
    let Some(content) = content.filter(|content| content.pages > 0) else { return traced };
    let whole = vm.memory_bytes as f64 / content.pages as f64;
    let window = |window: &rackferry_dedup_index::DirtyWindow| DirtyWindow {
        milliseconds: window.milliseconds,
        pages: window.pages,
    };
    TracedVm {
        known: true,
        zero_bytes: (content.zero_pages as f64 * whole) as u64,
        distinct_bytes: (content.distinct_pages as f64 * whole) as u64,
        compressed_bytes: (content.sketch.bytes().expected * whole / PAGE_SIZE as f64) as u64,
        dirty_windows: content.dirty_windows.iter().map(window).collect(),
        ..traced
    }
}

fn shown(limits: &Limits) -> MoveLimits {
    MoveLimits {
        moves_total: limits.moves_total,
        outgoing_per_host: limits.outgoing_per_host,
        incoming_per_host: limits.incoming_per_host,
        switchovers_total: limits.switchovers_total,
        switchovers_per_host: limits.switchovers_per_host,
    }
}
