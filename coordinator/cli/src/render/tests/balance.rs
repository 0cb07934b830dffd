//! Batches of moves, and plans that even out loads.

use insta::assert_snapshot;
use rackferry_proto::v1;

use super::{GIB, NOW, moved, queued, view, views};
use crate::{
    exit::Code,
    render::{balance, json},
};

fn of(one: v1::Migration, outcome: v1::MoveOutcome) -> v1::BatchMove {
    v1::BatchMove {
        vm: one.vm.clone(),
        verdict: v1::MoveVerdict::Accepted.into(),
        source_host: one.source_host.clone(),
        target_host: one.target_host.clone(),
        memory_bytes: one.memory_bytes,
        outcome: outcome.into(),
        migration: Some(v1::Migration {
            evacuation_id: String::new(),
            batch_id: "batch-7".to_owned(),
            ..one
        }),
        ..v1::BatchMove::default()
    }
}

fn cooling() -> v1::MoveRejection {
    v1::MoveRejection {
        reason: v1::RejectionReason::VmCooling.into(),
        detail: "spread-cpu moved it from r1-h1 to r1-h2".to_owned(),
        until_unix_ms: NOW + 125_000,
        blocked_by: "batch-5".to_owned(),
    }
}

fn batch() -> v1::MoveBatch {
    let rejected = v1::BatchMove {
        vm: "db-3".to_owned(),
        verdict: v1::MoveVerdict::Rejected.into(),
        rejection: Some(v1::MoveRejection { until_unix_ms: 0, ..cooling() }),
        ..v1::BatchMove::default()
    };
    let waits =
        v1::BatchMove { via_host: "r1-h3".to_owned(), ..of(queued(), v1::MoveOutcome::Pending) };
    v1::MoveBatch {
        id: "batch-7".to_owned(),
        origin: "spread-cpu".to_owned(),
        state: v1::BatchState::Running.into(),
        moves: vec![of(moved(), v1::MoveOutcome::Moved), waits, rejected],
        created_unix_ms: 1_000_000,
        ..v1::MoveBatch::default()
    }
}

#[test]
fn batches() {
    assert_snapshot!("batch", balance::detail(&view(&batch()), NOW));
    assert_snapshot!("batch_list", balance::list(&views(&[batch()])));
    assert_snapshot!("json_batch", json::batch(&view(&batch()), Code::StillRunning));
    assert_eq!(balance::list(&[]), "No batches of moves.");
    let nothing = v1::MoveBatch { id: String::new(), ..batch() };
    assert!(balance::started(&view(&nothing), NOW).ends_with("Nothing was started."));
}

#[test]
fn a_rejection_says_for_how_long() {
    let text = balance::rejection(&view(&cooling()), NOW);
    assert_eq!(text, "vm_cooling: spread-cpu moved it from r1-h1 to r1-h2; for 2:05 more");
}

#[test]
fn rebalance() {
    let load = |host: &str, before: f64, after: f64| v1::HostLoad {
        host: host.to_owned(),
        memory_before: before,
        memory_after: after,
        cpus_before: Some(before / 2.0),
        cpus_after: Some(after / 2.0),
    };
    let gib = GIB as f64;
    let planned = v1::BatchMove {
        vm: "web-1".to_owned(),
        verdict: v1::MoveVerdict::Accepted.into(),
        source_host: "r1-h1".to_owned(),
        target_host: "r1-h2".to_owned(),
        memory_bytes: 8 * GIB,
        forecast: Some(v1::MigrationForecast {
            core_bytes: Some(v1::Estimate { expected: gib, low: gib / 2.0, high: gib * 2.0 }),
            ..v1::MigrationForecast::default()
        }),
        ..v1::BatchMove::default()
    };
    let plan = v1::PlanRebalanceResponse {
        batch: Some(v1::MoveBatch { moves: vec![planned], ..v1::MoveBatch::default() }),
        hosts: vec![load("r1-h1", 0.8, 0.6), load("r1-h2", 0.3, 0.5)],
        before: Some(v1::LoadSpread { memory: 0.25, cpus: Some(0.125) }),
        after: Some(v1::LoadSpread { memory: 0.05, cpus: Some(0.025) }),
        ..v1::PlanRebalanceResponse::default()
    };
    assert_snapshot!("rebalance", balance::plan(&view(&plan)));
    assert_snapshot!(
        "json_rebalance",
        json::done::<rackferry_model::view::Rebalance>(&view(&plan))
    );
    let assumed = v1::PlanRebalanceResponse { cpus_assumed: true, ..plan.clone() };
    assert!(balance::plan(&view(&assumed)).ends_with("cpus not known"));
    assert_eq!(
        json::done::<rackferry_model::view::Rebalance>(&view(&assumed)),
        json::done::<rackferry_model::view::Rebalance>(&view(&plan))
    );
    let host = v1::HostLoad { cpus_before: None, cpus_after: None, ..load("r1-h1", 0.8, 0.6) };
    let spread = |memory| Some(v1::LoadSpread { memory, cpus: None });
    let hosts = vec![host];
    let before = spread(0.25);
    let after = spread(0.05);
    let text = balance::plan(&view(&v1::PlanRebalanceResponse { hosts, before, after, ..plan }));
    assert!(text.ends_with("memory 25 % -> 5 %, cpus not known"), "{text}");
}
