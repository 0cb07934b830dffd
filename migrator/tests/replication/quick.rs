//! Quick pauses, hot pages and patches.

use std::fs::{self, File, Permissions};
use std::future::pending;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use rackferry_migrator::qmp::RunState;
use rackferry_migrator::replication::{Outcome, Primary};
use rackferry_tests::image;
use rackferry_text::causes;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::failures::{assert_as_found, protected};
use crate::pair::{Hosts, Standby, checkpoint, complete};
use crate::qemu::{Contents, HugePages, LIMIT, Machine, PAGE, Qemu};
use crate::runs_here;

async fn quickened(machine: &Machine) -> (Qemu, Primary, Standby) {
    let (vm, mut primary, standby) = protected(&Hosts::new(), machine).await;
    assert!(primary.quicken().await.unwrap().is_none());
    checkpoint(&mut primary, &vm, &standby).await;
    (vm, primary, standby)
}

async fn patches(machine: Machine) {
    const VIDEO: u64 = 0xfd00_0000 / PAGE + 1024;
    let (vm, mut primary, standby) = Box::pin(quickened(&machine.with("-device VGA"))).await;
    let mut contents = Contents::default();
    let mut least = u64::MAX;
    // The rounds between let the pages turn cold.
    for round in 1..=30 {
        let writes = !(5..25).contains(&round);
        if writes {
            vm.write((1024..4024).step_by(3).chain([VIDEO]), round).await;
            vm.write_disk(&format!("-P {round} 0 4k")).await;
        }
        let before = primary.totals().wire_bytes;
        let epoch = complete(primary.quick_epoch(vm.copy(&mut contents)).await);
        assert_eq!(standby.qemu.differences(&contents).await, (0, 0), "{epoch:?}");
        if epoch.patched >= 1000 {
            least = least.min(primary.totals().wire_bytes - before);
        }
    }
    assert!(least < 1000 * PAGE / 30, "{least} bytes for 1,000 pages");
    let (backup, _) = standby.load().await.unwrap();
    let video = backup.qtest([format!("readq {}", VIDEO * PAGE)]).await;
    assert_eq!(video, format!("OK {:#018x}\n", 30 << 32 | VIDEO));
    primary.end().await.unwrap();
    assert_as_found(&vm).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_pages_and_devices_cross_as_patches() {
    if runs_here() {
        Box::pin(patches(Machine::default())).await;
        Box::pin(patches(Machine {
            qemu: image::Qemu::V7_2,
            backend: "memfd",
            ..Machine::default()
        }))
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "lets the host make huge pages"]
async fn huge_pages_cross_as_patches() {
    if runs_here() {
        let _allowed = HugePages::allow();
        for backend in ["memfd,hugetlb=on", "memfd,hugetlb=on,share=off,prealloc=on"] {
            Box::pin(patches(Machine { backend, ..Machine::default() })).await;
        }
        Box::pin(scattered_writes()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quick_pause_lasts_until_it_is_dropped_and_resumes_no_vm_of_others() {
    if !runs_here() {
        return;
    }
    let (vm, mut primary, _standby) = Box::pin(quickened(&Machine::default())).await;
    vm.qmp.stop().await.unwrap();
    complete(primary.quick_epoch(async {}).await);
    assert_eq!(vm.qmp.run_state().await.unwrap(), RunState::Paused);
    vm.qmp.cont().await.unwrap();
    let paused = Notify::new();
    let in_pause = async {
        assert!(vm.qmp.within(Duration::from_millis(300)).run_state().await.is_err());
        paused.notify_one();
        pending().await
    };
    tokio::select! {
        _ = primary.quick_epoch(in_pause) => panic!("the epoch has ended"),
        () = paused.notified() => {}
    }
    primary.end().await.unwrap();
    assert_as_found(&vm).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_quick_checkpoint_follows_a_change_of_hardware() {
    if !runs_here() {
        return;
    }
    let machine = Machine::default()
        .with("-device pcie-root-port,id=slot1,chassis=1 -m 64,slots=1,maxmem=1G");
    for (commands, words) in [
        ("device_add virtio-rng-pci,bus=slot1", "devices changed"),
        ("device_add nvme,serial=1,bus=slot1", "nvme"),
        ("object_add memory-backend-ram,id=m,size=128M\ndevice_add pc-dimm,memdev=m", "changed"),
    ] {
        let (vm, mut primary, _standby) = Box::pin(quickened(&machine)).await;
        for command in commands.lines() {
            assert_eq!(vm.human(command).await, "");
        }
        let why = causes(&primary.quick_epoch(async {}).await.unwrap_err());
        assert!(why.contains(words), "{why}");
    }
}

/// The guest keeps writing a word to each of more huge pages than may be copied.
async fn scattered_writes() {
    let mut hosts = Hosts::new();
    hosts.settings.copy_bytes = 32 << 20;
    let machine = Machine { backend: "memfd,hugetlb=on", mib: 224, ..Machine::default() };
    let (vm, mut primary, _standby) = protected(&hosts, &machine).await;
    let pages = (2..110_u64).rev().map(|huge| huge * 512);
    vm.write(pages.clone(), 1).await;
    for round in 2..22 {
        let paused = Notify::new();
        let writes = async {
            paused.notified().await;
            vm.qmp.wait_run_state(LIMIT, |state| *state == RunState::Running).await.unwrap();
            for page in pages.clone() {
                vm.write([page], round).await;
            }
            pending::<Outcome>().await
        };
        let outcome = tokio::select! {
            outcome = primary.epoch(async { paused.notify_one() }) => outcome.unwrap(),
            never = writes => never,
        };
        if round > 2 && matches!(outcome, Outcome::Checkpoint(_)) {
            return;
        }
    }
    panic!("every epoch was spoiled");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_that_suspends_before_a_quick_pause_can_wake() {
    if !runs_here() {
        return;
    }
    let (vm, mut primary, _standby) = Box::pin(quickened(&Machine::default())).await;
    // S3, by ACPI's control register.
    vm.qtest(["outw 0x604 0x2400".to_owned()]).await;
    vm.qmp.wait_run_state(LIMIT, |state| *state == RunState::Suspended).await.unwrap();
    complete(primary.quick_epoch(async {}).await);
    assert_eq!(primary.epoch(async {}).await.unwrap(), Outcome::NotRunning);
    assert_eq!(vm.qmp.run_state().await.unwrap(), RunState::Suspended);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quick_pause_spares_the_file_that_has_the_number_of_its_pipe() {
    if !runs_here() {
        return;
    }
    let (vm, mut primary, _standby) = Box::pin(quickened(&Machine::default())).await;
    let path = vm.path("image");
    fs::write(&path, "data").unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o666)).unwrap();
    vm.qmp.take_all_back().await.unwrap();
    for _ in 0..16 {
        vm.qmp.lend(File::open(&path).unwrap().into()).await.unwrap();
    }
    let why = causes(&primary.quick_epoch(async {}).await.unwrap_err());
    primary.end().await.unwrap();
    assert!(fs::read(&path).unwrap() == b"data");
    assert!(why.contains("closed its pipe"), "{why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_writes_wait_for_the_link_after_the_trial_of_a_quick_pause() {
    if !runs_here() {
        return;
    }
    let hosts = Hosts::new();
    let (vm, mut primary, standby) = protected(&hosts, &Machine::default()).await;
    assert!(primary.quicken().await.unwrap().is_none());
    hosts.pace.set(2_000_000);
    let writes = async {
        for _ in 0..16 {
            vm.write_disk("-P 1 0 4M").await;
        }
    };
    assert!(timeout(Duration::from_secs(1), writes).await.is_err());
    hosts.pace.set(0);
    checkpoint(&mut primary, &vm, &standby).await;
}
