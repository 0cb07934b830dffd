//! One VM moves between two agents with real QEMU; the coordinator is played by the test.

mod ahead;
mod checks;
mod disks;
mod foreign;
mod hooks;
mod hung;
mod local;
mod offline;
mod played;
mod stays;

use std::time::Duration;

use played::{Host, Stream};
use rackferry_agent::spec::{Qemu, VmSpec};
use rackferry_agent::vm::{LocalRole, VmState};
use rackferry_proto::v1;
use rackferry_proto::v1::connect_request::Message as Up;
use rackferry_proto::v1::connect_response::Message as Down;
use rustix::process::{Pid, Signal, kill_process};

use crate::qemus::qemus;

const ID: &str = "mig-7";

fn id() -> String {
    ID.to_owned()
}

fn prepare(spec: &str) -> Down {
    Down::PrepareTarget(v1::PrepareTarget {
        compress_always: false,
        migration_id: id(),
        session: 7,
        vm: "mover".to_owned(),
        generation: 2,
        spec_toml: spec.to_owned(),
        memory_bytes: 64 << 20,
        options: Some(options()),
        source_host: "source".to_owned(),
        cpu_properties: Vec::new(),
    })
}

fn options() -> v1::MigrationOptions {
    v1::MigrationOptions { verify: true, ..Default::default() }
}

fn start(target: &Host) -> Down {
    Down::StartSource(v1::StartSource {
        compress_always: false,
        hold: None,
        migration_id: id(),
        session: 7,
        vm: "mover".to_owned(),
        generation: 2,
        crossing: 1,
        target_host_id: 2,
        target_host: "target".to_owned(),
        target_page_addr: target.page_addr.clone(),
        options: Some(options()),
        bytes_per_second: 0,
    })
}

/// What there is on a host, by its own list.
async fn listed(host: &Host) -> Vec<(VmState, LocalRole)> {
    let vms = crate::answers::list_of(host.agent.vms()).await;
    vms.into_iter().map(|vm| (vm.run_state, vm.standing)).collect()
}

/// Two hosts with this QEMU.
async fn hosts(qemu: &Qemu) -> (Host, Host, Stream, Stream) {
    let (mut source, mut target) =
        (Host::start("source", qemu).await, Host::start("target", qemu).await);
    let (from, to) = (source.stream(1).await, target.stream(2).await);
    (source, target, from, to)
}

/// Two hosts; the VM runs on the first, and the second waits for it.
async fn prepared() -> Option<(Host, Host, Stream, Stream)> {
    // QEMU 7.2 stops a VM that does nothing by itself, without a slot.
    let (_, qemu) = qemus().into_iter().find(|(version, _)| *version == "10.0")?;
    let (source, target, from, mut to) = hosts(&qemu).await;
    let spec = VmSpec::parse("name = 'mover'\nmemory = '64MiB'\n").unwrap();
    let vm = source.agent.vms().start(spec, 1).await.unwrap();
    begin(&target, vm.spec(), &from, &mut to).await;
    Some((source, target, from, to))
}

/// Begins the move of a VM.
async fn begin(target: &Host, spec: &VmSpec, from: &Stream, to: &mut Stream) {
    to.order(prepare(spec.text())).await;
    to.hears(|up| matches!(up, Up::TargetReady(ready) if ready.migration_id == ID)).await;
    from.order(start(target)).await;
    // A session runs already.
    from.order(start(target)).await;
}

/// Grants what a move asks for, to its end.
async fn complete(from: &mut Stream, to: &mut Stream) -> v1::MigrationEnded {
    from.hears(|up| matches!(up, Up::SwitchoverRequest(asked) if asked.migration_id == ID)).await;
    from.order(Down::SwitchoverGrant(v1::SwitchoverGrant { migration_id: id() })).await;
    from.hears(|up| matches!(up, Up::CommitRequest(asked) if asked.generation == 2)).await;
    let granted = v1::CommitDecision {
        migration_id: id(),
        generation: 2,
        granted: true,
        reason: String::new(),
    };
    from.order(Down::CommitDecision(granted)).await;
    from.hears(|up| matches!(up, Up::SourceStopped(_))).await;
    to.hears(|up| matches!(up, Up::TargetRunning(_))).await;
    ended(from).await
}

async fn ended(from: &mut Stream) -> v1::MigrationEnded {
    let Up::Ended(end) = from.hears(|up| matches!(up, Up::Ended(_))).await else { unreachable!() };
    end
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_vm_that_dies_before_its_session_is_lost_not_rolled_back() {
    let Some((_, qemu)) = qemus().into_iter().next() else { return };
    let (source, target, mut from, mut to) = hosts(&qemu).await;
    let spec = VmSpec::parse("name = 'mover'\nmemory = '64MiB'\n").unwrap();
    let vm = source.agent.vms().start(spec, 1).await.unwrap();
    let pid = Pid::from_raw(vm.process().unwrap().id().pid.cast_signed()).unwrap();
    kill_process(pid, Signal::KILL).unwrap();
    vm.died().await;
    begin(&target, vm.spec(), &from, &mut to).await;
    let end = ended(&mut from).await;
    assert_eq!(end.outcome(), v1::Outcome::VmLost, "{end:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_vm_moves() {
    let Some((source, target, mut from, mut to)) = prepared().await else { return };
    let vm = source.agent.vms().get("mover").unwrap();
    std::fs::write(vm.dir().path().join("serial.log"), "it boots\n").unwrap();
    drop(vm);
    let end = complete(&mut from, &mut to).await;
    assert_eq!(end.outcome(), v1::Outcome::Moved, "{end:?}");
    assert!(end.counters.is_some_and(|counters| counters.logical_bytes >= 64 << 20));
    assert!(!end.memory_digest.is_empty());
    assert_eq!(listed(&source).await, []);
    let standing = LocalRole::owned(2);
    assert_eq!(listed(&target).await, [(VmState::Running, standing)]);
    let vm = target.agent.vms().get("mover").unwrap();
    let history = vm.dir().path().join("serial.log.1");
    let followed = async {
        while std::fs::read(&history).ok().as_deref() != Some(b"it boots\n") {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), followed)
        .await
        .expect("its console goes on where it was");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_move_that_is_cancelled_leaves_the_vm_where_it_is() {
    let Some((source, target, mut from, mut to)) = prepared().await else { return };
    from.hears(|up| matches!(up, Up::SwitchoverRequest(_))).await;
    let reason = "not today".to_owned();
    from.order(Down::Cancel(v1::CancelMigration { migration_id: id(), reason })).await;
    let end = ended(&mut from).await;
    assert_eq!(end.outcome(), v1::Outcome::RolledBack, "{end:?}");
    assert_eq!(end.reason, "not today");
    to.hears(|up| matches!(up, Up::TargetDiscarded(gone) if gone.migration_id == ID)).await;
    let discard = v1::DiscardTarget { migration_id: id(), reason: String::new() };
    to.order(Down::DiscardTarget(discard)).await;
    to.hears(|up| matches!(up, Up::TargetDiscarded(_))).await;
    assert_eq!(listed(&target).await, []);
    let standing = LocalRole::owned(1);
    assert_eq!(listed(&source).await, [(VmState::Running, standing)]);
}
