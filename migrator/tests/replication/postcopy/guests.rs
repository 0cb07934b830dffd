//! Guests that work during their post-copy.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rackferry_migrator::pace::Pace;
use rackferry_migrator::source::Notice;
use rackferry_migrator_protocol::session::source::Outcome;
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

use super::Pair;
use crate::linux::{Console, INSIDE, connect_taps, in_lab_b, linux};
use crate::qemu::{LIMIT, MIB, Machine, PAGE};

/// Prints the downtime. `RACKFERRY_SPINS` slows the guest down, from 1 to 65,535.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs 6 GiB of memory"]
async fn writes_all_over_a_large_memory_are_not_lost() {
    let spins = std::env::var("RACKFERRY_SPINS").map_or(20_000_u16, |it| it.parse().unwrap());
    let [low, high] = spins.to_le_bytes();
    // An emulated CPU has no segment limits in real mode.
    let code: [&[u8]; 6] = [
        &[0x66, 0x69, 0xc0, 0x0d, 0x66, 0x19, 0x00], // imul eax, 1664525
        &[0x66, 0x05, 0x5f, 0xf3, 0x6e, 0x3c],       // add eax, 1013904223
        &[0x66, 0x89, 0xc3, 0x66, 0xd1, 0xeb],       // ebx = eax / 2
        &[0x67, 0x88, 0x03],                         // mov [ebx], al
        &[0xb9, low, high, 0xe2, 0xfe],              // spin
        &[0xeb, 0xe3],                               // again
    ];
    // Faults for new memory would slow it down.
    let machine = Machine { mib: 2048, backend: "ram,prealloc=on", ..Machine::default() };
    let pair = Pair::with_firmware(machine, &code.concat(), true).await;
    let mut looks = 0;
    let on = async |notice: &Notice| match notice {
        // Else it may be stopped before it has written much.
        Notice::Postcopy => sleep(Duration::from_secs(3)).await,
        Notice::Progress(it) => {
            looks += 1;
            if looks % 32 == 0 {
                println!(
                    "pass {}: {} bytes left, forecast {} ms, limit {} ms",
                    it.round, it.remaining_bytes, it.predicted_stop_ms, it.limit_ms
                );
            }
        }
        _ => {}
    };
    assert_eq!(pair.migrate(Arc::default(), on).await, Outcome::Moved);
    assert!(pair.complete().await.missing_pages > 1000);
}

/// Memory that Linux is told to leave alone. It keeps the post-copy from ending.
fn ballast() -> std::ops::Range<u64> {
    128 * MIB / PAGE..240 * MIB / PAGE
}

/// The guest boots while its pages are dropped, so nearly all are missing.
async fn arrive(machine: Machine) -> (Pair, Console) {
    // The emulated machine's tmpfs has no `O_DIRECT`.
    let is_direct = machine.accel != "kvm";
    let mut machine = Machine { mib: 256, is_direct, ..linux(machine, 1) };
    machine.more.last_mut().unwrap().push_str(" memmap=112M$128M");
    let pair = Pair::of(machine.clone(), true).await;
    let mut console = Console::of(&pair.source.qemu).await;
    connect_taps(&machine);
    pair.pace.set(if machine.accel == "kvm" { MIB / 2 } else { 2 * MIB });
    // With any limit, nothing is compressed.
    let pace = Arc::<Pace>::default();
    pace.set(1000 * MIB);
    let on = async |notice: &Notice| match notice {
        Notice::Postcopy => {
            console.expect("RF IO", 1).await;
            pair.source.qemu.write(ballast(), 2).await;
        }
        Notice::NoPostcopy(why) => panic!("{why}"),
        _ => {}
    };
    assert_eq!(pair.migrate(pace, on).await, Outcome::Moved);
    std::fs::copy(pair.source.qemu.path("disk"), pair.target.qemu.path("disk")).unwrap();
    let console = Console::of(&pair.target.qemu).await;
    (pair, console)
}

async fn check(pair: &Pair, console: &mut Console) {
    assert!(pair.lender.lends(), "the post-copy was over too soon");
    console.0.write_all(b"check\n").await.unwrap();
    pair.pace.set(0);
    println!("{:?}", timeout(LIMIT, pair.lender.complete()).await.unwrap());
    console.expect("RF CHECKED 0", 1).await;
    console.0.write_all(b"check\n").await.unwrap();
    console.expect("RF CHECKED 0", 2).await;
    console.expect("RF IO", 2).await;
}

/// Its balloon inflates, deflates and reports free pages, while the target's agent comes and goes.
async fn works(machine: Machine) {
    // Under KVM in an emulated machine, the balloon takes about 10 s for each MiB.
    let inflated = if machine.accel == "kvm" { 248 } else { 216 };
    let (pair, mut console) = arrive(machine).await;
    let (vm, began) = (&pair.target.qemu, Instant::now());
    let work = async {
        vm.qmp.cont().await.unwrap();
        for mib in [inflated, 256] {
            vm.human(&format!("balloon {mib}")).await;
            while !vm.human("info balloon").await.contains(&format!("actual={mib}")) {
                sleep(Duration::from_millis(50)).await;
            }
            let left = pair.lender.totals().1;
            println!("{:.0?}: the guest has {mib} MiB, and lacks {left} bytes", began.elapsed());
        }
        // Linux reports free pages after 2 s.
        sleep(Duration::from_secs(3)).await;
        console.expect("RF IO", 1).await;
    };
    let mut work = Box::pin(timeout(LIMIT, work));
    while timeout(Duration::from_millis(700), &mut work).await.map(Result::unwrap).is_err() {
        pair.puller.lock().take();
        sleep(Duration::from_millis(500)).await;
        pair.puller.lock().insert(pair.target.puller()).resume().unwrap();
    }
    drop(work);
    check(&pair, &mut console).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "boots a guest"]
async fn a_balloon_and_direct_io_work_on_private_memory() {
    works(Machine::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "boots a guest"]
async fn a_balloon_and_direct_io_work_on_shared_memory() {
    works(Machine { backend: "memfd", ..Machine::default() }).await;
}

/// With asynchronous page faults and vhost-net, on Linux 6.1.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs `cargo xtask setup --lab-b`"]
async fn missing_pages_are_waited_for_under_kvm() {
    match std::env::var(INSIDE) {
        Ok(_) => works(Machine { accel: "kvm", ..Machine::default() }).await,
        Err(_) => in_lab_b("missing_pages_are_waited_for_under_kvm"),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "boots a guest twice"]
async fn a_guest_reboots_while_it_lacks_pages() {
    let (pair, mut console) = arrive(Machine::default()).await;
    let vm = &pair.target.qemu;
    // A new guest expects an empty disk.
    std::fs::write(vm.path("disk"), vec![0; 4 << 20]).unwrap();
    vm.human("system_reset").await;
    vm.qmp.cont().await.unwrap();
    console.expect("RF READY", 1).await;
    check(&pair, &mut console).await;
}
