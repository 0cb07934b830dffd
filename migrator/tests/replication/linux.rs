//! A Linux guest that writes at random, with disk and network traffic and a balloon at work.

use std::time::{Duration, Instant};

use rackferry_migrator::replication::Outcome;
use rackferry_tests::image;
use rackferry_tests::lab_b::{self, Job, Options};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::gate::sh;
use crate::pair::Hosts;
use crate::qemu::{Contents, LIMIT, Machine, Qemu};
use crate::runs_here;

/// Set in the emulated machine, to the number of checkpoints.
pub const INSIDE: &str = "RACKFERRY_REPLICATION_INSIDE";

pub fn linux(machine: Machine, cpus: u32) -> Machine {
    let [kernel, initrd, base] = [image::kernel(), image::initrd(), image::disk(0)];
    let netdev = match machine.accel {
        "kvm" => "tap,vhost=on,script=no,downscript=no",
        _ => "hubport,hubid=0",
    };
    let mut machine = Machine { mib: 128, ..machine }.with(&format!(
        "-smp {cpus} -kernel {} -initrd {}
         -blockdev raw,node-name=base,read-only=on,file.driver=file,file.filename={}
         -device virtio-blk-pci,drive=base,addr=5 -device virtio-balloon-pci,free-page-reporting=on
         -netdev {netdev},id=a -device virtio-net-pci,netdev=a
         -netdev {netdev},id=b -device virtio-net-pci,netdev=b -append",
        kernel.display(),
        initrd.display(),
        base.display(),
    ));
    let workload = "rf.profile=busy rf.fill=4 rf.wss=4 rf.hb=1000 rf.io=1";
    machine.more.push(format!("console=ttyS0 quiet no_timer_check mitigations=off {workload}"));
    machine
}

/// Under KVM, in the emulated machine, vhost-net writes packets into the guest's memory.
pub fn connect_taps(machine: &Machine) {
    if machine.accel == "kvm" {
        sh("cd /sys/class/net; [ -e hub ] || ip link add hub up type bridge mcast_snooping 0
            for tap in tap*; do ip link set $tap master hub up; done");
    }
}

/// The guest's serial line, and all that it has written there.
pub struct Console(pub OwnedWriteHalf, watch::Receiver<String>);

impl Console {
    pub async fn of(vm: &Qemu) -> Self {
        let (read, write) = UnixStream::connect(vm.path("serial")).await.unwrap().into_split();
        let (text, written) = watch::channel(String::new());
        tokio::spawn(async move {
            let mut lines = BufReader::new(read).split(b'\n');
            while let Ok(Some(line)) = lines.next_segment().await {
                text.send_modify(|text| text.extend([&*String::from_utf8_lossy(&line), "\n"]));
            }
        });
        Self(write, written)
    }

    pub async fn expect(&mut self, words: &str, times: usize) {
        let is_bad =
            |text: &str| ["RF BAD", "RF FAIL", "panic"].iter().any(|bad| text.contains(bad));
        let seen = self.1.wait_for(|text| text.matches(words).count() >= times || is_bad(text));
        let seen = timeout(LIMIT, seen).await.is_ok_and(|seen| seen.is_ok());
        assert!(seen && !is_bad(&self.1.borrow()), "no {words}: {}", *self.1.borrow());
    }
}

/// Rarely, a second emulated CPU gets no timer interrupts from early in the boot. That is before
/// any replication, so such a guest is started once more.
async fn boot(machine: &Machine) -> (Qemu, Console) {
    const STALLED: &str = "detected stalls";
    for _ in 0..2 {
        let vm = machine.start().await;
        let mut console = Console::of(&vm).await;
        let has_ended = |text: &String| text.contains("RF ") || text.contains(STALLED);
        let is_late = timeout(LIMIT, console.1.wait_for(has_ended)).await.is_err();
        let text = console.1.borrow().clone();
        assert!(!is_late, "the guest does not boot: {text}");
        if !text.contains(STALLED) {
            console.expect("RF READY", 1).await;
            return (vm, console);
        }
        eprintln!("the guest's kernel has stalled: {text}");
    }
    panic!("the guest's kernel has stalled twice");
}

/// Compares both sides at each checkpoint. Then kills the VM, and has the guest check its memory,
/// disk and network on the backup.
async fn replicate(machine: Machine, cpus: u32, wanted: u32) {
    if !runs_here() {
        return;
    }
    let (machine, began) = (linux(machine, cpus), Instant::now());
    let (vm, mut console) = boot(&machine).await;
    connect_taps(&machine);
    console.expect("RF IO", 1).await;
    let (mut primary, standby) = Hosts::new().protect(&vm, &machine).await.unwrap();
    let (mut contents, mut balloons) = (Contents::default(), Vec::new());
    let (mut checkpoints, mut spoiled, mut pages, mut copied) = (0, 0, 0, 0);
    // On a busy machine, the guest may need more epochs to do its work.
    while checkpoints < wanted || (!has_worked(copied, &balloons) && checkpoints < 4 * wanted) {
        primary.wait(Duration::from_millis(20)).await;
        let in_pause = async {
            vm.copy(&mut contents).await;
            // So the balloon moves while this epoch is being sent.
            balloons.push(vm.human("info balloon").await);
            vm.human(["balloon 124", "balloon 128"][balloons.len() / 3 % 2]).await;
        };
        // The second half has hot pages, and a quick pause after each ordinary one.
        let outcome = if checkpoints > wanted / 2 && checkpoints % 2 == 1 {
            drop(in_pause);
            primary.quick_epoch(vm.copy(&mut contents)).await
        } else {
            primary.epoch(in_pause).await
        };
        match outcome.unwrap() {
            Outcome::Checkpoint(epoch) => {
                if checkpoints == wanted / 2 {
                    assert!(primary.quicken().await.unwrap().is_none());
                }
                assert_eq!(standby.qemu.differences(&contents).await, (0, 0), "{epoch:?}");
                if checkpoints % wanted.div_ceil(10) == 0 {
                    println!("{:.0?}: {epoch:?}", began.elapsed());
                }
                (checkpoints, pages, copied) =
                    (checkpoints + 1, pages + epoch.pages, copied + epoch.copied);
            }
            _ => spoiled += 1,
        }
        assert!(spoiled <= checkpoints + 1, "no two epochs in a row are spoiled");
    }
    let Machine { qemu, accel, backend, .. } = machine;
    println!(
        "QEMU {qemu}, {accel}, {backend}, {cpus} CPUs: {checkpoints} checkpoints equal, {spoiled} epochs spoiled, {pages} pages, {copied} copied"
    );
    assert!(has_worked(copied, &balloons), "the guest was at work: {balloons:?}");
    // These writes are lost.
    sleep(Duration::from_millis(500)).await;
    console.expect("RF IO", 1).await;
    drop(vm);
    let (backup, epoch) = standby.load().await.unwrap();
    assert_eq!(epoch, u64::from(checkpoints + spoiled));
    let mut console = Console::of(&backup).await;
    connect_taps(&machine);
    backup.qmp.cont().await.unwrap();
    console.0.write_all(b"check\n").await.unwrap();
    console.expect("RF CHECKED 0", 1).await;
    console.expect("RF IO", 2).await;
}

/// The guest has written while an epoch was sent, and its balloon has moved twice.
fn has_worked(copied: usize, balloons: &[String]) -> bool {
    copied > 0 && balloons.windows(2).filter(|two| two[0] != two[1]).count() >= 2
}

fn old_with_memfd() -> Machine {
    Machine { qemu: image::Qemu::V7_2, backend: "memfd", ..Machine::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_goes_on_from_its_last_checkpoint() {
    replicate(Machine::default(), 2, 30).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_of_qemu_7_2_with_shared_memory_goes_on() {
    replicate(old_with_memfd(), 1, 30).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten minutes"]
async fn a_thousand_checkpoints_are_equal() {
    for (machine, cpus) in [(old_with_memfd(), 1), (Machine::default(), 2), (Machine::default(), 4)]
    {
        replicate(machine, cpus, 1000).await;
    }
}

/// Its Linux 6.1 also cannot protect untouched pages. A checkpoint takes seconds there:
/// `RACKFERRY_EPOCHS` asks for more than ten.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs `cargo xtask setup --lab-b`"]
async fn checkpoints_are_equal_under_kvm() {
    if let Ok(wanted) = std::env::var(INSIDE) {
        replicate(Machine { accel: "kvm", ..Machine::default() }, 1, wanted.parse().unwrap()).await;
        return Box::pin(crate::ksm::stays_away(Machine { accel: "kvm", ..Machine::default() }))
            .await;
    }
    in_lab_b("checkpoints_are_equal_under_kvm");
}

/// Runs a test of this program in the emulated machine.
pub fn in_lab_b(test: &str) {
    if !lab_b::is_set_up() {
        return rackferry_test_support::skip("run `cargo xtask setup --lab-b` first");
    }
    let results = tempfile::tempdir().unwrap();
    let modules = vec!["vhost_net".into()];
    let options = Options { modules, ..Options::of(results.path().to_path_buf(), LIMIT * 6) };
    let wanted = std::env::var("RACKFERRY_EPOCHS").unwrap_or_else(|_| "10".into());
    let job = Job::own_tests(&[test, "--ignored"])
        .unwrap()
        .variable(INSIDE, wanted)
        .variable("CI", "true");
    assert_eq!(lab_b::run(&options, &job).unwrap(), 0, "the test inside has failed");
}
