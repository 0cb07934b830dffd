//! Memory statistics of VMs for the traffic simulator.

use std::collections::BTreeMap;

use rackferry_dedup_index::{PAGE_SIZE, VmContent};
use rackferry_fleet::{Limits, Refusal, VmView};
use rackferry_forecast::common;
use rackferry_proto::v1::{
    DirtyWindow, GetTraceRequest, GetTraceResponse, MoveLimits, SharedContents, TracedVm,
    trace_service_server::TraceService,
};
use tonic::{Request, Response, Status};

use super::{Reply, Services, answer};
use crate::convert;

#[tonic::async_trait]
impl TraceService for Services {
    async fn get_trace(&self, request: Request<GetTraceRequest>) -> Reply<GetTraceResponse> {
        let GetTraceRequest { places, targets } = request.into_inner();
        let targets = convert::places_or_none(targets, "targets")?;
        let places = convert::places(places, "places")?;
        let look = self.handle.ask(move |fleet, _| -> Result<_, Refusal> {
            let names = fleet.candidate_names(&places)?;
            let vms: Vec<VmView> = names.iter().filter_map(|name| fleet.vm(name)).collect();
            let hosts = fleet.places(&targets)?.into_iter().map(|(host, _)| fleet.rack_of(&host));
            let mut racks: BTreeMap<_, Vec<_>> = hosts.map(|rack| (rack, Vec::new())).collect();
            for vm in fleet.candidate_names(&targets)?.iter().filter_map(|name| fleet.vm(name)) {
                racks.entry(vm.rack).or_default().push(vm.name);
            }
            Ok((vms, racks, *fleet.limits()))
        });
        let (vms, racks, limits) = answer(look.await?)?;
        let contents = self.forecaster.contents().clone();
        // Thousands of sketches take a second.
        let compare = tokio::task::spawn_blocking(move || {
            let known: Vec<_> = vms.iter().map(|vm| contents.vm(&vm.name)).collect();
            let there = racks.values();
            let served: Vec<Vec<_>> =
                there.map(|vms| vms.iter().filter_map(|vm| contents.vm(vm)).collect()).collect();
            let names: Vec<String> = racks.keys().map(ToString::to_string).collect();
            let shared = common(&known, &served).into_iter().map(|one| SharedContents {
                bytes: one.bytes,
                compressed_bytes: one.compressed_bytes,
                vms: one.vms,
                racks: one.racks.iter().map(|&rack| names[rack as usize].clone()).collect(),
            });
            let vms = vms.iter().zip(&known).map(|(vm, content)| traced(vm, content.as_deref()));
            GetTraceResponse {
                vms: vms.collect(),
                shared: shared.collect(),
                limits: Some(shown(&limits)),
            }
        });
        let trace = compare.await.map_err(|error| Status::internal(format!("a trace: {error}")))?;
        Ok(Response::new(trace))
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
