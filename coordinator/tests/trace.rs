//! Traces show shared content without any digest of it.

use std::time::Duration;

use rackferry_proto::{
    Reason, reason_of,
    v1::{
        ContentSketch, DirtyWindow, GetTraceRequest, GetTraceResponse, HostReport, RunState,
        Samples, SharedContents, VmContent, VmState, connect_request::Message,
        trace_service_client::TraceServiceClient,
    },
};
use tokio::time::timeout;

use crate::common::{Agent, Coordinator, LIMIT, free_port, vm};

/// A sketch of every content.
fn sketch(tokens: &[u8]) -> Option<ContentSketch> {
    let differences = tokens.iter().scan(0, |last, token| {
        let difference = token - *last;
        *last = *token;
        Some(difference)
    });
    let size_classes = vec![99; tokens.len()];
    Some(ContentSketch { tokens: differences.collect(), size_classes, ..Default::default() })
}

fn content(vm: &str, tokens: &[u8]) -> Message {
    Message::VmContent(VmContent {
        vm: vm.to_owned(),
        pages: 262_144,
        zero_pages: 262_000,
        distinct_pages: tokens.len() as u64,
        sketch: sketch(tokens),
        dirty_windows: vec![DirtyWindow { milliseconds: 1000, pages: 7 }],
        ..Default::default()
    })
}

#[tokio::test]
async fn a_trace_tells_what_vms_share() {
    let dir = tempfile::tempdir().unwrap();
    let coordinator = Coordinator::start(dir.path(), free_port()).await;
    let vms = ["one", "three", "two"].map(|name| vm(name, RunState::Running, ""));
    let source = Agent::connect(&coordinator, "a1", "a", vms.to_vec()).await;
    let there = vec![vm("there", RunState::Running, "")];
    let target = Agent::connect(&coordinator, "b1", "b", there).await;
    target.say(content("there", &[4])).await;
    source.say(content("one", &[1, 2, 3, 4])).await;
    source.say(content("two", &[2, 3, 4, 5])).await;

    let mut client = TraceServiceClient::new(coordinator.channel().await);
    let places = |places: &[&str]| places.iter().map(ToString::to_string).collect();
    let all =
        GetTraceRequest { places: places(&["a"]), targets: places(&["b"]), with_disks: false };
    let heard = async {
        loop {
            let trace = client.get_trace(all.clone()).await.unwrap().into_inner();
            let is_served = trace.shared.iter().any(|one| !one.racks.is_empty());
            if is_served && trace.vms.iter().filter(|vm| vm.known).count() == 2 {
                return trace;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let GetTraceResponse { vms, shared, limits } = timeout(LIMIT, heard).await.unwrap();
    let names: Vec<_> = vms.iter().map(|vm| (vm.vm.as_str(), vm.known)).collect();
    assert_eq!(names, [("one", true), ("three", false), ("two", true)]);
    assert_eq!((vms[0].zero_bytes, vms[0].distinct_bytes), (262_000 << 12, 4 << 12));
    assert_eq!((vms[0].compressed_bytes, vms[0].dirty_windows[0].pages), (4 * 1600, 7));
    let common = |pages: u64, racks: &[&str]| SharedContents {
        bytes: pages << 12,
        compressed_bytes: pages * 1600,
        vms: vec![0, 2],
        disks: Vec::new(),
        racks: places(racks),
    };
    assert_eq!(shared, [common(2, &[]), common(1, &["b"])]);
    assert_eq!(limits.unwrap().moves_total, 64);

    let nowhere = GetTraceRequest { places: places(&["r9"]), ..Default::default() };
    let refused = client.get_trace(nowhere).await.unwrap_err();
    assert_eq!(reason_of(&refused), Some(Reason::UnknownPlace));
}

#[tokio::test]
async fn a_trace_has_disks_for_callers_that_know_them() {
    let dir = tempfile::tempdir().unwrap();
    let coordinator = Coordinator::start(dir.path(), free_port()).await;
    let vms = vec![VmState { copied_disk_bytes: 2 << 30, ..vm("one", RunState::Running, "") }];
    let source = Agent::connect(&coordinator, "a1", "a", vms.clone()).await;
    source.say(content("one", &[1, 2])).await;
    let Message::VmContent(disks) = content("one", &[2, 3, 4]) else { unreachable!() };
    let samples = Some(Samples { disks: vec![disks], ..Default::default() });
    source.say(Message::HostReport(HostReport { vms, samples, ..Default::default() })).await;

    let mut client = TraceServiceClient::new(coordinator.channel().await);
    let mut trace = async |with_disks| {
        let request = GetTraceRequest { places: vec!["a".into()], targets: vec![], with_disks };
        client.get_trace(request).await.unwrap().into_inner()
    };
    let heard = async {
        while trace(true).await.shared.is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(LIMIT, heard).await.unwrap();
    let GetTraceResponse { vms, shared, .. } = trace(true).await;
    let disks = vms[0].disks.unwrap();
    assert_eq!((disks.bytes, disks.read_bytes, disks.distinct_bytes), (2 << 30, 1 << 30, 3 << 12));
    assert!(shared[0].vms == [0] && shared[0].disks == [0], "its page cache");
    let GetTraceResponse { vms, shared, .. } = trace(false).await;
    assert!(vms[0].disks.is_none() && shared.is_empty());
}
