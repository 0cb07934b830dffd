//! What a QEMU has after a move that did not come to its end, with agents that are killed and
//! storage that refuses.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use rackferry_agent::vm::{Vm, VmState, Writing};
use rackferry_migrator::qmp::{Qmp, Rest, RunState, SourceCaps, Valve};
use rustix::fs::{FlockOperation, fcntl_lock};
use tokio::io::{AsyncReadExt, copy, sink};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::disk::Image;
use super::host::{Host, spec, state_of};
use super::{LIMIT, leaves};
use crate::qemus::qemus;

/// Begins a move as a session does; gives its QEMU's connection.
async fn begins_to_leave(vm: &Arc<Vm>) -> UnixStream {
    vm.write(Writing::Marked(leaves(4, 2))).await.unwrap();
    vm.keep_settings().await.unwrap();
    let qmp = vm.monitor();
    let (valve, rest) = (Valve::DowntimeLimit, Rest::Millis(1));
    let caps = SourceCaps { valve, rest, auto_converge: true };
    qmp.prepare_source(caps).await.unwrap();
    qmp.migrate_to_connection().await.unwrap()
}

#[tokio::test]
async fn the_next_agent_gives_a_qemu_its_settings_back() {
    for (version, qemu) in qemus() {
        let mut host = Host::open(&qemu, 1 << 30).await;
        let socket = host.path().join("other.sock");
        host.foreign_qemu(&qemu, &socket).await;
        let attached = spec("attached", &format!("attach = {{ qmp = {socket:?} }}"));
        for vm in [spec("own", ""), attached] {
            let vm = host.vms.start(vm, 1).await.unwrap();
            let name = vm.name().to_owned();
            vm.monitor().slow_guest_down().await.unwrap();
            let found = vm.monitor().migration_settings().await.unwrap();
            let stream = begins_to_leave(&vm).await;
            assert_ne!(vm.monitor().migration_settings().await.unwrap(), found);
            drop(vm);
            // As the agent's end closes it.
            drop(stream);
            host.close().await;
            host.reopen().await;
            let vm = host.vms.get(&name).unwrap();
            assert_eq!(vm.monitor().migration_settings().await.unwrap(), found, "{version} {name}");
            assert_eq!(state_of(&vm).await, VmState::Running);
        }
    }
}

/// Reads QEMU's stream until the VM is stopped and everything was sent.
async fn stops(qmp: &Qmp, stream: &mut UnixStream) {
    qmp.allow_rest(Rest::Millis(2000)).await.unwrap();
    let mut bytes = vec![0; 1 << 20];
    let mut silence = async || {
        while let Ok(Ok(1..)) = timeout(Duration::from_secs(1), stream.read(&mut bytes)).await {}
    };
    // A QEMU that flushes its disks is silent, too.
    let stopped = async {
        loop {
            silence().await;
            if let Ok(RunState::FinishMigrate) = qmp.run_state().await {
                return silence().await;
            }
        }
    };
    timeout(LIMIT, stopped).await.expect("the VM is stopped");
}

/// From 10.2 on QEMU leaves such a VM stopped, and takes no order to let it run.
#[tokio::test]
async fn a_vm_whose_disk_is_refused_for_a_while_runs_on() {
    for (version, qemu) in qemus() {
        for agent_ends in [false, true] {
            let mut host = Host::open(&qemu, 1 << 30).await;
            let [image, _] = Image::all(host.path(), &[]);
            let vm = host.vms.start(spec("stays", &image.spec()), 1).await.unwrap();
            let mut stream = begins_to_leave(&vm).await;
            let qmp = vm.monitor();
            stops(&qmp, &mut stream).await;
            // Another one has the disk for a moment.
            let disk = std::fs::File::options().read(true).write(true).open(&image.path).unwrap();
            fcntl_lock(&disk, FlockOperation::NonBlockingLockExclusive).unwrap();
            drop(stream);
            qmp.end_migration(LIMIT).await.unwrap();
            drop(disk);
            if agent_ends {
                drop((vm, qmp));
                host.close().await;
                let adoption = host.reopen().await;
                assert_eq!(adoption.adopted, ["stays"], "{version}: {:?}", adoption.unreachable);
            } else {
                qmp.let_run().await.unwrap();
            }
            let vm = host.vms.get("stays").unwrap();
            assert_eq!(state_of(&vm).await, VmState::Running, "{version}");
            vm.monitor().check_can_migrate().await.unwrap();
        }
    }
}

/// Freeing such a QEMU leaves it in `postmigrate`, as a migration does that has succeeded.
#[tokio::test]
async fn a_vm_whose_rollback_waits_for_its_disk_is_not_listed_as_moved_out() {
    for (version, qemu) in qemus() {
        let host = Host::open(&qemu, 1 << 30).await;
        let [image, _] = Image::all(host.path(), &[]);
        let vm = host.vms.start(spec("stays", &image.spec()), 1).await.unwrap();
        let qmp = vm.monitor();
        let mut stream = qmp.migrate_to_connection().await.unwrap();
        copy(&mut stream, &mut sink()).await.unwrap();
        qmp.wait_moved_out(LIMIT).await.unwrap();
        assert_eq!(state_of(&vm).await, VmState::MovedOut, "{version}");

        let disk = std::fs::File::options().read(true).write(true).open(&image.path).unwrap();
        fcntl_lock(&disk, FlockOperation::NonBlockingLockExclusive).unwrap();
        let (leaving, by_others) = (vm.leaving().unwrap(), AtomicBool::new(false));
        let (resumed, ()) = tokio::join!(biased; leaving.stays(&by_others), async {
            assert_eq!(state_of(&vm).await, VmState::Paused, "{version}");
            assert_eq!(qmp.run_state().await.unwrap(), RunState::PostMigrate, "{version}");
            drop(disk);
        });
        resumed.unwrap();
        assert_eq!(state_of(&vm).await, VmState::Running, "{version}");
    }
}
