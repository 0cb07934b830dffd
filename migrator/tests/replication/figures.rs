//! Times of epochs. They mean something in a release build on an idle machine.

use std::time::{Duration, Instant};

use crate::failures::idle;
use crate::pair::{Hosts, complete};
use crate::qemu::{MIB, Machine, PAGE};
use crate::runs_here;

const ROUNDS: u64 = 7;

/// Median pause, and time until the backup has the epoch, if every second page is written.
async fn epochs(mib: u64, copy_on_write: bool, written_mib: u64) -> [f64; 2] {
    let (machine, mut hosts) = (Machine { mib, ..Machine::default() }, Hosts::new());
    hosts.settings.copy_on_write = copy_on_write;
    let vm = idle(&machine).await;
    let (mut primary, _standby) = hosts.protect(&vm, &machine).await.unwrap();
    let (pages, mut pauses, mut times) = (written_mib * MIB / PAGE, Vec::new(), Vec::new());
    for round in 1..=ROUNDS {
        vm.write((0..pages).map(|page| 1024 + 2 * page), round).await;
        let began = Instant::now();
        let epoch = complete(primary.epoch(async {}).await);
        times.push(began.elapsed());
        pauses.push(epoch.pause);
        assert!((pages..pages + 64).contains(&epoch.pages), "only written pages: {epoch:?}");
        assert!(copy_on_write || epoch.copied as u64 == epoch.pages, "{epoch:?}");
    }
    [pauses, times].map(|mut all: Vec<Duration>| {
        all.sort();
        all[all.len() / 2].as_secs_f64() * 1e3
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn the_cost_of_an_epoch() {
    if !runs_here() {
        return;
    }
    for mib in [1, 8, 64] {
        let ([with, _], [without, _]) =
            (epochs(256, true, mib).await, epochs(256, false, mib).await);
        let ratio = with / without;
        println!(
            "{mib} MiB written: pause {with:.1} ms with copy-on-write, {without:.1} ms without: {ratio:.2}"
        );
    }
    for gib in [1, 16] {
        let [pause, time] = epochs(gib << 10, true, 0).await;
        println!("idle VM of {gib} GiB: pause {pause:.1} ms, epoch {time:.1} ms");
    }
}
