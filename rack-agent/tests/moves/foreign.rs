//! A VM that others have started, as a user who passes no folder of the agent.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::time::Duration;

use rackferry_agent::daemon::local::{self, Answer, Order};
use rackferry_agent::spec::{Qemu, VmSpec};
use rackferry_agent::vm::VmState;
use rackferry_migrator::qmp::Qmp;
use rackferry_proto::v1;
use rackferry_proto::v1::connect_request::Message as Up;
use rackferry_proto::v1::connect_response::Message as Down;
use rackferry_test_support::Daemon;

use super::played::Host;
use super::stays::migrates;
use super::{begin, complete, ended, hosts, id, listed};
use crate::qemus::{qemus, start};

/// None of the agent's.
const USER: u32 = 65_000;

/// Has somebody start a QEMU with these devices; answers once its monitor does.
async fn foreign_qemu(qemu: &Qemu, monitor: &Path, devices: &[&str], user: u32) -> Daemon {
    let machine = ["-machine", "q35,accel=tcg", "-m", "64"];
    start(qemu, monitor, |command| command.args(machine).args(devices).uid(user).gid(user)).await.0
}

fn attached(monitor: &Path) -> VmSpec {
    let text = format!(
        "name = 'mover'\nmemory = '64MiB'\nserial = 'none'\nattach = {{ qmp = {monitor:?} }}"
    );
    VmSpec::parse(&text).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_vm_of_another_user_moves() {
    if !rustix::process::geteuid().is_root() {
        rackferry_test_support::skip("only root starts a QEMU as another user");
        return;
    }
    let Some((_, qemu)) = qemus().into_iter().find(|(version, _)| *version == "10.0") else {
        return;
    };
    let (source, target, mut from, mut to) = hosts(&qemu).await;
    let folder = tempfile::tempdir().unwrap();
    fs::set_permissions(folder.path(), Permissions::from_mode(0o777)).unwrap();
    let monitor = folder.path().join("qmp.sock");
    let mut started = foreign_qemu(&qemu, &monitor, &[], USER).await;
    let vm = source.agent.vms().start(attached(&monitor), 1).await.unwrap();
    begin(&target, vm.spec(), &from, &mut to).await;
    drop(vm);
    let end = complete(&mut from, &mut to).await;
    assert_eq!(end.outcome(), v1::Outcome::Moved, "{end:?}");
    assert_eq!(listed(&target).await[0].0, VmState::Running);
    // Its agent, in this process as well, may have taken its exit status.
    let _ = started.wait();
}

/// What a move that was undone has left in its QEMU would keep that from ever ending a migration.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_vm_that_is_given_back_migrates_by_other_means() {
    for (version, qemu) in qemus() {
        let (source, target, mut from, mut to) = hosts(&qemu).await;
        let folder = tempfile::tempdir().unwrap();
        let monitor = folder.path().join("qmp.sock");
        let user = rustix::process::geteuid().as_raw();
        let mut started = foreign_qemu(&qemu, &monitor, &[], user).await;
        let vms = source.agent.vms();
        let vm = vms.start(attached(&monitor), 1).await.unwrap();
        begin(&target, vm.spec(), &from, &mut to).await;
        drop(vm);
        from.hears(|up| matches!(up, Up::Progress(_) | Up::SwitchoverRequest(_))).await;
        let refused = vms.detach("mover").await.unwrap_err().to_string();
        assert!(refused.contains("is being moved by mig-7"), "{version}: {refused}");
        let reason = "not today".to_owned();
        from.order(Down::Cancel(v1::CancelMigration { migration_id: id(), reason })).await;
        assert_eq!(ended(&mut from).await.outcome(), v1::Outcome::RolledBack);

        vms.detach("mover").await.unwrap();
        // It has had an owner: a coordinator must not take it for lost.
        let (state, standing) = listed(&source).await[0];
        assert!(state == VmState::Dead && standing.destroyed, "{version}: {standing:?}");
        vms.forget("mover").await.unwrap();
        assert_eq!(listed(&source).await, []);
        // QEMU serves one at a time: the agent has let go of it.
        let qmp = Qmp::connect_within(&monitor, Duration::from_secs(30)).await.unwrap();
        assert!(started.try_wait().unwrap().is_none());
        migrates(&qmp).await;
    }
}

#[tokio::test]
async fn a_detached_domain_is_not_the_agents_to_destroy() {
    let Some((_, qemu)) = qemus().into_iter().next() else { return };
    let host = Host::start("source", &qemu).await;
    let state_dir = &host.agent.config().state_dir;
    fs::create_dir(state_dir.join("detached")).unwrap();
    fs::write(state_dir.join("detached/web"), "").unwrap();
    tokio::spawn(local::run(host.agent.clone(), local::listen(state_dir).unwrap()));
    let order = Order::Destroy { name: "web".to_owned(), force: true };
    match local::ask(state_dir, &order).await.unwrap() {
        Answer::Error(why) => assert!(why.ends_with("virsh destroy web"), "{why}"),
        other => panic!("{other:?}"),
    }
}

/// Its spec does not name its screen, so that the QEMU it moves to has none.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_state_that_the_target_refuses_is_explained_as_its_qemu_does() {
    for (version, qemu) in qemus() {
        let (source, target, mut from, mut to) = hosts(&qemu).await;
        let folder = tempfile::tempdir().unwrap();
        let monitor = folder.path().join("qmp.sock");
        let user = rustix::process::geteuid().as_raw();
        let mut started = foreign_qemu(&qemu, &monitor, &["-device", "VGA"], user).await;
        let vm = source.agent.vms().start(attached(&monitor), 1).await.unwrap();
        begin(&target, vm.spec(), &from, &mut to).await;
        let end = ended(&mut from).await;
        assert_eq!(end.outcome(), v1::Outcome::RolledBack, "{version}: {end:?}");
        assert!(end.reason.contains("vga.vram"), "{version}: {end:?}");
        started.crash();
    }
}
