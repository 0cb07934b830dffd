//! Failures and refusals. The VM runs on, and the backup has a whole checkpoint or none.

use std::cell::Cell;
use std::fs::{self, File, Permissions};
use std::future::pending;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt;
use rackferry_migrator::limits::WRITE_STALL;
use rackferry_migrator::qmp::RunState;
use rackferry_migrator::replication::{FirstCopy, Outcome, Primary, Spoiled};
use rackferry_tests::image;
use rackferry_text::causes;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::process::Signal;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::pair::{Hosts, Standby, checkpoint, complete};
use crate::qemu::{Contents, LIMIT, MIB, Machine, Qemu};
use crate::runs_here;

/// More than the sender reads ahead. The firmware uses none of them.
const PAGES: Range<u64> = 1024..12_288;
/// Bytes per second at which they take a minute and more.
const SLOW: u64 = 500_000;
const POLL: Duration = Duration::from_millis(20);

/// Starts a VM, and waits until its firmware has found nothing to boot.
pub async fn idle(machine: &Machine) -> Qemu {
    let log = "-chardev file,id=log,path=firmware -device isa-debugcon,iobase=0x402,chardev=log";
    let vm = machine.clone().with(log).start().await;
    while !fs::read_to_string(vm.path("firmware")).unwrap().contains("No bootable device") {
        sleep(POLL).await;
    }
    vm
}

pub async fn protected(hosts: &Hosts, machine: &Machine) -> (Qemu, Primary, Standby) {
    let vm = idle(machine).await;
    vm.write_disk("-P 9 1M 3M").await;
    let (mut primary, standby) = hosts.protect(&vm, machine).await.unwrap();
    checkpoint(&mut primary, &vm, &standby).await;
    (vm, primary, standby)
}

pub async fn failure(primary: &mut Primary) -> String {
    causes(&primary.epoch(async {}).await.unwrap_err())
}

fn descriptors(vm: &Qemu, part: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(vm.proc("fd")).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|fd| fs::read_link(fd).is_ok_and(|to| to.to_string_lossy().contains(part))).collect()
}

/// The VM runs and writes, and QEMU has nothing of the replication.
pub async fn assert_as_found(vm: &Qemu) {
    vm.qmp.wait_run_state(LIMIT, |state| *state == RunState::Running).await.unwrap();
    vm.write(PAGES.take(10), 99).await;
    vm.write_disk("-P 99 0 4k").await;
    assert_eq!(fs::read(vm.path("disk")).unwrap()[0], 99);
    let nodes = vm.human("info block -n").await;
    assert!(!nodes.contains("mirror"), "{nodes}");
    assert!(!fs::read_to_string(vm.proc("smaps")).unwrap().contains(" uw "));
    assert_eq!(["userfaultfd", "rackferry.devices"].map(|it| descriptors(vm, it).len()), [0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn half_an_epoch_is_undone_in_memory_video_memory_and_disk() {
    if !runs_here() {
        return;
    }
    const VIDEO: u64 = 0xfd00_0000 / 4096 + 1024;
    for qemu in [image::Qemu::V10_0, image::Qemu::V7_2] {
        let (hosts, machine) =
            (Hosts::new(), Machine { qemu, ..Machine::default() }.with("-device VGA"));
        let (vm, mut primary, standby) = protected(&hosts, &machine).await;
        vm.write(PAGES.take(50).chain([VIDEO]), 1).await;
        vm.write_disk("-P 1 0 2M").await;
        vm.write_disk("-z 1M 2M").await;
        let (last, contents) = checkpoint(&mut primary, &vm, &standby).await;
        vm.write(PAGES.take(100).chain([VIDEO]), 2).await;
        vm.write_disk("-P 2 4k 64k").await;
        // All pages arrive, and then the epoch fails.
        let cancel = async { drop(vm.human("block_job_cancel -f rackferry-mirror-0").await) };
        primary.epoch(cancel).await.unwrap_err();
        assert!(matches!(standby.qemu.differences(&contents).await, (100.., 0)));
        let (backup, epoch) = standby.load().await.unwrap();
        assert_eq!((epoch, backup.differences(&contents).await), (last.number, (0, 0)));
        let video = backup.qtest([format!("readq {}", VIDEO * 4096)]).await;
        assert_eq!(video, format!("OK {:#018x}\n", 1 << 32 | VIDEO));
        primary.end().await.unwrap();
        assert_as_found(&vm).await;
        // The backup is an ordinary VM now.
        backup.qmp.cont().await.unwrap();
        let (mut primary, standby) = hosts.protect(&backup, &machine).await.unwrap();
        checkpoint(&mut primary, &backup, &standby).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_keep_their_order_across_the_end_of_the_first_copy() {
    if !runs_here() {
        return;
    }
    let machine = Machine::default();
    let vm = idle(&machine).await;
    vm.write_disk("-P 9 1M 3M").await;
    for first_copy in [FirstCopy::Carried, FirstCopy::Raw] {
        let mut hosts = Hosts::new();
        hosts.settings.first_copy = first_copy;
        hosts.pace.set(20 * SLOW);
        let is_copied = Cell::new(false);
        let writes = async {
            // Each overwrites a part of the one before.
            for round in (0..2000).take_while(|_| !is_copied.get()) {
                vm.write_disk(&format!("-P {} {} 9k", round % 251, MIB + round * 1024)).await;
                sleep(POLL).await;
            }
        };
        let protect = hosts.protect(&vm, &machine).inspect(|_| is_copied.set(true));
        let (mut primary, standby) = tokio::join!(protect, writes).0.unwrap();
        checkpoint(&mut primary, &vm, &standby).await;
        let is_carried = primary.totals().disk_data_bytes >= 3 * MIB;
        assert_eq!(is_carried, first_copy == FirstCopy::Carried);
        primary.end().await.unwrap();
    }
}

/// QEMU's heap does not survive a mirror that ends during such writes (decision 95).
#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_that_fails_under_writes_ends_only_in_a_pause() {
    if !runs_here() {
        return;
    }
    for qemu in [image::Qemu::V10_0, image::Qemu::V7_2] {
        let hosts = Hosts::new();
        let (vm, primary, standby) =
            protected(&hosts, &Machine { qemu, ..Machine::default() }).await;
        drop((primary, standby));
        while !vm.qmp.mirrors_ready().await.unwrap().is_empty() {
            vm.write_disk("-P 1 0 64k").await;
        }
        sleep(POLL * 15).await;
        assert!(vm.human("info block-jobs").await.contains("rackferry-mirror"));
        let mut events = vm.qmp.events();
        Primary::clean_up(&vm.qmp).await.unwrap();
        let events = format!("{:?}", Vec::from_iter(std::iter::from_fn(|| events.try_recv().ok())));
        assert!(events.to_lowercase().contains("stop"), "{events}");
        assert_as_found(&vm).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_ends_although_qemu_could_not_open_its_image_again() {
    if !runs_here() {
        return;
    }
    let threaded = "-object iothread,id=io -device virtio-scsi-pci,iothread=io
        -blockdev null-co,node-name=more,size=1048576,read-zeroes=on -device scsi-hd,drive=more";
    for (qemu, devices, is_kept_open) in [
        (image::Qemu::V10_0, threaded, true),
        (image::Qemu::V7_2, "", true),
        // The filter would crash this one.
        (image::Qemu::V7_2, threaded, false),
    ] {
        let machine = Machine { qemu, ..Machine::default() }.with(devices);
        let (vm, primary, _standby) = protected(&Hosts::new(), &machine).await;
        if is_kept_open {
            fs::set_permissions(vm.path("disk"), Permissions::from_mode(0o644)).unwrap();
        }
        primary.end().await.unwrap();
        assert_as_found(&vm).await;
    }
}

/// The control of all comparisons.
#[tokio::test(flavor = "multi_thread")]
async fn writes_that_bypass_qemu_are_found_by_the_comparison() {
    if !runs_here() {
        return;
    }
    let machine = Machine { backend: "memfd", ..Machine::default() };
    let vm = idle(&machine).await;
    let (mut primary, standby) = Hosts::new().protect(&vm, &machine).await.unwrap();
    let memory = descriptors(&vm, "memory-backend-memfd").remove(0);
    assert!(fs::metadata(&memory).unwrap().blocks() * 512 < vm.bytes / 2, "holes stay holes");
    for file in [memory, vm.path("disk")] {
        File::options().write(true).open(file).unwrap().write_all_at(b"lost", 3 * MIB).unwrap();
    }
    let mut contents = Contents::default();
    complete(primary.epoch(vm.copy(&mut contents)).await);
    assert_eq!(standby.qemu.differences(&contents).await, (1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_that_are_written_before_they_leave_are_copied_up_to_a_limit() {
    if !runs_here() {
        return;
    }
    let mut hosts = Hosts::new();
    hosts.settings.copy_bytes = 4 << 20;
    let (vm, mut primary, standby) = protected(&hosts, &Machine::default()).await;
    for (rewritten, fits) in [(500, true), (1500, false)] {
        vm.write(PAGES, rewritten).await;
        hosts.pace.set(SLOW);
        let (mut contents, copied) = (Contents::default(), Notify::new());
        let in_pause = async {
            vm.copy(&mut contents).await;
            copied.notify_one();
        };
        let (outcome, ()) = tokio::join!(primary.epoch(in_pause), async {
            copied.notified().await;
            vm.write(PAGES.end - rewritten..PAGES.end, rewritten + 1).await;
            hosts.pace.set(0);
        });
        assert_eq!(standby.qemu.differences(&contents).await == (0, 0), fits);
        match outcome.unwrap() {
            Outcome::Checkpoint(epoch) => assert!(fits && epoch.copied >= 500, "{epoch:?}"),
            other => assert!(!fits && matches!(other, Outcome::Spoiled(_, Spoiled::TooManyCopies))),
        }
    }
    checkpoint(&mut primary, &vm, &standby).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_backup_ends_the_replication_and_the_vm_can_migrate() {
    if !runs_here() {
        return;
    }
    let (vm, mut primary, standby) = protected(&Hosts::new(), &Machine::default()).await;
    standby.qemu.signal(Signal::KILL);
    let why = failure(&mut primary).await;
    assert!(why.starts_with("the backup failed"), "{why}");
    assert!(failure(&mut primary).await.contains("has failed before"));
    primary.end().await.unwrap();
    assert_as_found(&vm).await;
    let mut stream = vm.qmp.migrate_to_connection().await.unwrap();
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.unwrap();
    vm.qmp.wait_moved_out(LIMIT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_does_not_read_cannot_block_the_guests_disk() {
    if !runs_here() {
        return;
    }
    let (vm, mut primary, standby) = protected(&Hosts::new(), &Machine::default()).await;
    let (last, contents) = checkpoint(&mut primary, &vm, &standby).await;
    let (qemu, backup) = standby.freeze().await;
    for round in 0..30 {
        vm.write_disk(&format!("-P {round} 0 4M")).await;
    }
    let why = failure(&mut primary).await;
    assert!(why.contains("does not keep up"), "{why}");
    primary.end().await.unwrap();
    assert_as_found(&vm).await;
    assert_eq!(
        (backup.load().await.unwrap(), qemu.differences(&contents).await),
        (last.number, (0, 0))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_link_slows_the_guests_disk_and_ends_nothing() {
    if !runs_here() {
        return;
    }
    let hosts = Hosts::new();
    let (vm, mut primary, standby) = protected(&hosts, &Machine::default()).await;
    hosts.pace.set(SLOW);
    // More than the queues hold.
    let writes = async {
        for round in 0..8 {
            vm.write_disk(&format!("-P {round} 0 4M")).await;
        }
    };
    tokio::join!(writes, async {
        sleep(2 * WRITE_STALL).await;
        hosts.pace.set(0);
    });
    checkpoint(&mut primary, &vm, &standby).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_is_braked_while_a_slow_link_carries_its_epoch() {
    if !runs_here() {
        return;
    }
    let hosts = Hosts::new();
    let (vm, mut primary, standby) = protected(&hosts, &Machine::default()).await;
    vm.write(PAGES, 1).await;
    hosts.pace.set(SLOW);
    let (outcome, ()) = tokio::join!(primary.epoch(async {}), async {
        sleep(Duration::from_secs(3)).await;
        // Under the brake these take half a minute, and without it far less than a second.
        let mut writes = pin!(vm.write(PAGES, 2));
        assert!(timeout(Duration::from_secs(2), &mut writes).await.is_err());
        hosts.pace.set(0);
        writes.await;
    });
    complete(outcome);
    checkpoint(&mut primary, &vm, &standby).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_disk_writes_end_their_epoch_early() {
    if !runs_here() {
        return;
    }
    let (vm, mut primary, standby) = protected(&Hosts::new(), &Machine::default()).await;
    // Together more than the backup keeps.
    for _ in 0..3 {
        for round in 0..32 {
            vm.write_disk(&format!("-P {round} 0 4M")).await;
        }
        primary.wait(Duration::MAX).await;
        checkpoint(&mut primary, &vm, &standby).await;
    }
}

/// One thread, so that the epoch is dropped before its `cont` is sent.
#[tokio::test]
async fn a_vm_resumes_if_its_epoch_is_dropped_but_not_if_others_paused_it() {
    if !runs_here() {
        return;
    }
    let (vm, mut primary, _standby) = protected(&Hosts::new(), &Machine::default()).await;
    vm.qmp.stop().await.unwrap();
    assert_eq!(primary.epoch(pending()).await.unwrap(), Outcome::NotRunning);
    assert_eq!(vm.qmp.run_state().await.unwrap(), RunState::Paused);
    vm.qmp.cont().await.unwrap();
    let paused = Notify::new();
    tokio::select! {
        biased;
        _ = primary.epoch(async { paused.notify_one() }) => panic!("the epoch has ended"),
        () = paused.notified() => {}
    }
    primary.end().await.unwrap();
    assert_as_found(&vm).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_is_plugged_in_ends_the_replication() {
    if !runs_here() {
        return;
    }
    let machine = Machine::default().with("-device pcie-root-port,id=slot1,chassis=1");
    // Saving the state of the second would crash QEMU.
    for (device, words) in [("virtio-rng-pci", "devices changed"), ("nvme,serial=1", "nvme")] {
        let (vm, mut primary, standby) = protected(&Hosts::new(), &machine).await;
        assert_eq!(vm.human(&format!("device_add {device},bus=slot1")).await, "");
        let why = failure(&mut primary).await;
        assert!(why.contains(words), "{why}");
        primary.end().await.unwrap();
        assert_as_found(&vm).await;
        assert_eq!(standby.load().await.unwrap().1, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_protected_is_refused() {
    if !runs_here() {
        return;
    }
    let plain = Machine::default;
    let shared =
        "-object memory-backend-memfd,id=m,size=1M -device ivshmem-plain,memdev=m,master=on";
    for (machine, backup, words) in [
        (plain().with("-device nvme,serial=1"), plain(), "nvme"),
        (plain().with(shared), plain(), "its ivshmem-plain"),
        (plain(), Machine { disk_mib: 8, ..plain() }, "[8388608] bytes, the primary's [4194304]"),
        (plain().with("-device VGA"), plain(), "the backup failed"),
    ] {
        let vm = idle(&machine).await;
        let why = Hosts::new().protect(&vm, &backup).await.err().unwrap();
        assert!(why.contains(words), "{why}");
        assert_as_found(&vm).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_has_one_primary_and_the_next_removes_what_a_lost_one_left() {
    if !runs_here() {
        return;
    }
    let (hosts, machine) = (Hosts::new(), Machine::default());
    let (vm, mut primary, standby) = protected(&hosts, &machine).await;
    let why = hosts.protect(&vm, &machine).await.err().unwrap();
    assert!(why.contains("tracks its memory already"), "{why}");
    checkpoint(&mut primary, &vm, &standby).await;
    drop(primary);
    let (primary, standby) = hosts.protect(&vm, &machine).await.unwrap();
    assert!(causes(&standby.load().await.err().unwrap()).contains("no checkpoint"));
    primary.end().await.unwrap();
    assert_as_found(&vm).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_two_vms_write_alike_crosses_once() {
    if !runs_here() {
        return;
    }
    let (hosts, mut kept, mut crossed) = (Hosts::new(), Vec::new(), Vec::new());
    for _ in 0..2 {
        let (vm, mut primary, standby) = protected(&hosts, &Machine::default()).await;
        let before = primary.totals().wire_bytes;
        vm.write(PAGES, 1).await;
        checkpoint(&mut primary, &vm, &standby).await;
        crossed.push(primary.totals().wire_bytes - before);
        kept.push((vm, primary, standby));
    }
    assert!(crossed[1] < crossed[0] / 20, "{crossed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_that_the_backup_has_paged_out_is_restored() {
    if !runs_here() {
        return;
    }
    let machine = Machine { backend: "memfd", ..Machine::default() };
    let (vm, mut primary, standby) = protected(&Hosts::new(), &machine).await;
    vm.write(PAGES.take(1), 1).await;
    let (_, contents) = checkpoint(&mut primary, &vm, &standby).await;
    // The page keeps its content, but leaves QEMU's page tables.
    let path = descriptors(&standby.qemu, "memory-backend-memfd").remove(0);
    let file = File::options().read(true).write(true).open(path).unwrap();
    let (mut page, at) = ([0; 4096], PAGES.start * 4096);
    file.read_exact_at(&mut page, at).unwrap();
    fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, 4096).unwrap();
    file.write_all_at(&page, at).unwrap();
    vm.write(PAGES.take(1), 2).await;
    let cancel = async { drop(vm.human("block_job_cancel -f rackferry-mirror-0").await) };
    primary.epoch(cancel).await.unwrap_err();
    assert_eq!(standby.load().await.unwrap().0.differences(&contents).await, (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_of_the_vm_is_replicated() {
    if !runs_here() {
        return;
    }
    let (vm, mut primary, standby) = protected(&Hosts::new(), &Machine::default()).await;
    vm.human("system_reset").await;
    for _ in 0..5 {
        sleep(POLL).await;
        checkpoint(&mut primary, &vm, &standby).await;
    }
    standby.load().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_that_somebody_else_ends_gives_no_checkpoint() {
    if !runs_here() {
        return;
    }
    let (vm, mut primary, standby) = protected(&Hosts::new(), &Machine::default()).await;
    let outcome = primary.epoch(async { vm.qmp.cont().await.unwrap() }).await.unwrap();
    assert!(matches!(outcome, Outcome::Spoiled(_, Spoiled::Resumed)), "{outcome:?}");
    checkpoint(&mut primary, &vm, &standby).await;
}
