//! VMs that stay where they are: QEMU gives up, others stop the VM, or the move is taken back.

use std::time::Duration;

use rackferry_agent::spec::VmSpec;
use rackferry_agent::vm::VmState;
use rackferry_migrator::qmp::{MigrationStatus, Qmp, RunState};
use rackferry_proto::v1;
use rackferry_proto::v1::connect_request::Message as Up;
use rackferry_proto::v1::connect_response::Message as Down;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{copy, sink};

use super::{begin, ended, hosts, id, listed, prepare, prepared, start};
use crate::qemus::qemus;

const LIMIT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_qemu_that_gives_up_ends_its_move() {
    let Some((source, _target, mut from, _to)) = prepared().await else { return };
    from.hears(|up| matches!(up, Up::SwitchoverRequest(_))).await;
    source.agent.vms().get("mover").unwrap().monitor().cancel().await.unwrap();
    let end = ended(&mut from).await;
    assert_eq!(end.outcome(), v1::Outcome::RolledBack, "{end:?}");
    // A QEMU whose copy fails before it is marked as cancelled tells of its connection.
    let reasons = ["it was cancelled, but not by Rackferry", "Channel error: Input/output error"];
    let said = end.reason.strip_prefix("QEMU's migration failed: ").unwrap_or_default();
    assert!(reasons.contains(&said), "{end:?}");
    assert_eq!(listed(&source).await[0].0, VmState::Running);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_vm_that_others_stop_does_not_move_and_stays_stopped() {
    for in_mid_copy in [true, false] {
        let Some((source, _target, mut from, _to)) = prepared().await else { return };
        let is_time = |up: &Up| match up {
            Up::Progress(_) => in_mid_copy,
            // QEMU knows of nothing more to send: it ends its copy as soon as the VM is stopped.
            Up::SwitchoverRequest(_) => true,
            _ => false,
        };
        from.hears(is_time).await;
        let qmp = source.agent.vms().get("mover").unwrap().monitor();
        qmp.stop().await.unwrap();
        let end = ended(&mut from).await;
        assert_eq!(end.outcome(), v1::Outcome::RolledBack, "{end:?}");
        assert!(end.reason.contains("stopped, not by its migration"), "{end:?}");
        assert_eq!(qmp.run_state().await.unwrap(), RunState::Paused);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_vm_whose_load_fails_after_its_commit_runs_on() {
    let Some((_, qemu)) = qemus().into_iter().find(|(it, _)| *it == "10.0") else { return };
    let (source, target, mut from, mut to) = hosts(&qemu).await;
    let spec = VmSpec::parse("name = 'mover'\nmemory = '64MiB'\n").unwrap();
    let vm = source.agent.vms().start(spec, 1).await.unwrap();
    let unverified = |mut order| {
        if let Down::PrepareTarget(v1::PrepareTarget { options, .. })
        | Down::StartSource(v1::StartSource { options, .. }) = &mut order
        {
            *options = Some(v1::MigrationOptions::default());
        }
        order
    };
    to.order(unverified(prepare(vm.spec().text()))).await;
    to.hears(|up| matches!(up, Up::TargetReady(_))).await;
    from.order(unverified(start(&target))).await;
    from.hears(|up| matches!(up, Up::SwitchoverRequest(_))).await;

    let copy = target.agent.vms().get("mover").unwrap();
    let pid = Pid::from_raw(copy.process().unwrap().id().pid.cast_signed()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    from.order(Down::SwitchoverGrant(v1::SwitchoverGrant { migration_id: id() })).await;
    from.hears(|up| matches!(up, Up::CommitRequest(_))).await;
    let granted = v1::CommitDecision {
        migration_id: id(),
        generation: 2,
        granted: true,
        ..Default::default()
    };
    from.order(Down::CommitDecision(granted)).await;
    kill_process(pid, Signal::KILL).unwrap();
    assert_eq!(ended(&mut from).await.outcome(), v1::Outcome::RolledBack);
    assert_eq!(vm.monitor().run_state().await.unwrap(), RunState::Running);
}

/// Also when its move is taken back after its last pass.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_vm_that_is_paused_moves_and_stays_paused() {
    let both =
        |(version, qemu): (_, super::Qemu)| [(version, qemu.clone(), false), (version, qemu, true)];
    for (version, qemu, granted) in qemus().into_iter().flat_map(both) {
        let (source, target, mut from, mut to) = hosts(&qemu).await;
        let spec = VmSpec::parse("name = 'mover'\nmemory = '64MiB'\n").unwrap();
        let vm = source.agent.vms().start(spec, 1).await.unwrap();
        vm.monitor().stop().await.unwrap();
        assert!(vm.summary().await.moves_paused, "{version}");
        begin(&target, vm.spec(), &from, &mut to).await;
        let asked = from.hears(|up| matches!(up, Up::SwitchoverRequest(_) | Up::CommitRequest(_)));
        if matches!(asked.await, Up::SwitchoverRequest(_)) {
            from.order(Down::SwitchoverGrant(v1::SwitchoverGrant { migration_id: id() })).await;
            from.hears(|up| matches!(up, Up::CommitRequest(_))).await;
        }
        let decision =
            v1::CommitDecision { migration_id: id(), generation: 2, granted, ..Default::default() };
        from.order(Down::CommitDecision(decision)).await;
        if !granted {
            assert_eq!(ended(&mut from).await.outcome(), v1::Outcome::RolledBack, "{version}");
            assert!(vm.moves_paused().await, "{version}: {:?}", vm.monitor().run_state().await);
            continue;
        }
        to.hears(|up| matches!(up, Up::TargetRunning(_))).await;
        assert_eq!(ended(&mut from).await.outcome(), v1::Outcome::Moved, "{version}");
        let arrived = target.agent.vms().get("mover").unwrap();
        assert_eq!(arrived.monitor().run_state().await.unwrap(), RunState::Paused, "{version}");
        assert_eq!(arrived.moves_paused().await, version == "10.0", "older ones would crash");
    }
}

/// Its operator migrates it by other means afterwards, into a file, say.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_qemu_that_stays_migrates_as_its_operator_has_set_it() {
    for (version, qemu) in qemus() {
        let (source, target, mut from, mut to) = hosts(&qemu).await;
        let spec = VmSpec::parse("name = 'mover'\nmemory = '64MiB'\n").unwrap();
        let vm = source.agent.vms().start(spec, 1).await.unwrap();
        let qmp = vm.monitor();
        qmp.slow_guest_down().await.unwrap();
        let found = qmp.migration_settings().await.unwrap();
        begin(&target, vm.spec(), &from, &mut to).await;
        from.hears(|up| matches!(up, Up::Progress(_) | Up::SwitchoverRequest(_))).await;
        assert_ne!(
            qmp.migration_settings().await.unwrap(),
            found,
            "{version}: a move sets its own"
        );
        let reason = "not today".to_owned();
        from.order(Down::Cancel(v1::CancelMigration { migration_id: id(), reason })).await;
        assert_eq!(ended(&mut from).await.outcome(), v1::Outcome::RolledBack);
        assert_eq!(qmp.migration_settings().await.unwrap(), found, "{version}");
        migrates(&qmp).await;
    }
}

/// A migration as anybody may start it, whose stream nobody answers.
pub async fn migrates(qmp: &Qmp) {
    let mut stream = qmp.migrate_to_connection().await.unwrap();
    let read = tokio::spawn(async move { copy(&mut stream, &mut sink()).await });
    let status = qmp.wait_migration(LIMIT, MigrationStatus::is_final).await.unwrap();
    assert_eq!(status, MigrationStatus::Completed);
    assert!(read.await.unwrap().unwrap() > 0);
}
