//! The tests that run in the emulated machine. The number in a name is its place: what breaks the
//! device comes last.

use std::ops::Range;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream;

use crate::rig::{BATCH, Host, counter, is_inside, page, rack_of};

/// Pages of the holder's guest: 8 MiB.
const PAGES: u32 = 2048;
/// Requests of a session at a time.
const AT_ONCE: usize = 8;
/// For all pages of a holder; a neighbour that could not be read is left alone for up to a minute.
const PATIENCE: Duration = Duration::from_secs(180);

/// Reads all pages of a holder, several requests at a time; how many were read, in what time.
async fn read_all(waiter: &Host, holder: &Host) -> (u32, Duration) {
    let begun = Instant::now();
    let parts = (0..PAGES).step_by(BATCH as usize).map(|first| first..first + BATCH);
    let reads = stream::iter(parts.map(|part| read_whole(waiter, holder, part)));
    let read = reads.buffer_unordered(AT_ONCE).fold(0, async |sum, read| sum + read);
    let read = tokio::time::timeout(PATIENCE, read).await.expect("the holder cannot be read");
    (read, begun.elapsed())
}

/// Reads a part until all of it came by RDMA: a busy emulated machine misses deadlines of requests.
async fn read_whole(waiter: &Host, holder: &Host, part: Range<u32>) -> u32 {
    loop {
        let read = waiter.read(holder, part.clone()).await;
        if read == BATCH {
            return read;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn shown(what: &str, (pages, time): (u32, Duration)) {
    let rate = f64::from(pages) / time.as_secs_f64();
    println!("{what}: {pages} pages in {} ms, {rate:.0} pages/s", time.as_millis());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn t1_a_running_guests_contents_are_read_and_its_memory_is_not() {
    if !is_inside() {
        return;
    }
    let (holder, waiter) = (Host::start(1, true).await, Host::start(2, true).await);
    rack_of(&[&holder, &waiter]);
    let guest = holder.guest(0..PAGES);
    waiter.connect(&holder, 0..BATCH).await;
    let (packets, sends) = (counter("rcvd_pkts"), counter("rdma_sends"));
    let first = read_all(&waiter, &holder).await;
    shown("copied into the arena and read", first);
    assert_eq!(first.0, PAGES, "all of them by RDMA");
    let (packets, sends) = (counter("rcvd_pkts") - packets, counter("rdma_sends") - sends);
    println!("the device received {packets} packets, and was given {sends} sends");
    // A page fills a packet, at the MTU of Lab B's link.
    assert!(packets >= u64::from(PAGES), "{packets} packets are too few");
    assert_eq!(sends, 0, "the holder's program took part");
    // The guest writes everywhere: what is leased already is read all the same, nothing else is.
    for at in 0..PAGES {
        guest.write_page(at.into(), &page(PAGES + at)).unwrap();
    }
    let again = read_all(&waiter, &holder).await;
    shown("read out of the arena", again);
    assert_eq!(again.0, PAGES);
    assert_eq!(waiter.read(&holder, PAGES..PAGES + BATCH).await, 0, "nothing was noted of these");
    println!("the arena: {:?}", holder.rack.store.arena_use());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn t2_a_damaged_slot_is_found_and_its_content_comes_another_way() {
    if !is_inside() {
        return;
    }
    let (holder, waiter) = (Host::start(1, true).await, Host::start(2, true).await);
    rack_of(&[&holder, &waiter]);
    let _guest = holder.guest(0..BATCH);
    waiter.connect(&holder, 0..BATCH).await;
    let arena = holder.rack.store.arena_memory().unwrap();
    arena.write_page(5, &page(9999)).unwrap();
    assert_eq!(waiter.read(&holder, 0..BATCH).await, BATCH - 1, "it matches no digest");
    // The holder is told, and makes a new copy.
    let mended = async {
        while waiter.fetch(&holder, 0..BATCH).await < BATCH {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), mended).await.unwrap();
    assert_eq!(waiter.read(&holder, 0..BATCH).await, BATCH);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn t3_a_neighbour_that_knows_nothing_of_readers_is_asked_over_its_link() {
    if !is_inside() {
        return;
    }
    let (holder, waiter) = (Host::start(1, false).await, Host::start(2, true).await);
    rack_of(&[&holder, &waiter]);
    let _guest = holder.guest(0..PAGES);
    let begun = Instant::now();
    for first in (0..PAGES).step_by(BATCH as usize) {
        assert_eq!(waiter.fetch(&holder, first..first + BATCH).await, BATCH);
    }
    shown("over the link", (PAGES, begun.elapsed()));
    assert_eq!(waiter.read(&holder, 0..BATCH).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn t4_a_host_that_no_vm_is_on_its_way_to_reads_nothing() {
    if !is_inside() {
        return;
    }
    let (holder, waiter) = (Host::start(1, true).await, Host::start(2, true).await);
    rack_of(&[&holder, &waiter]);
    let _guest = holder.guest(0..BATCH);
    holder.sees(&[&holder, &waiter], false);
    assert_eq!(waiter.read(&holder, 0..BATCH).await, 0, "no queue pair is made for it");
    holder.sees(&[&holder, &waiter], true);
    waiter.connect(&holder, 0..BATCH).await;
    holder.sees(&[&holder, &waiter], false);
    assert_eq!(waiter.read(&holder, 0..BATCH).await, 0, "no lease");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn t5_a_holder_that_dies_costs_no_landing_page() {
    if !is_inside() {
        return;
    }
    let (holder, waiter) = (Host::start(1, true).await, Host::start(2, true).await);
    let other = Host::start(3, true).await;
    rack_of(&[&holder, &waiter, &other]);
    let _guests = (holder.guest(0..PAGES), other.guest(0..PAGES));
    waiter.connect(&holder, 0..BATCH).await;
    waiter.connect(&other, 0..BATCH).await;
    // Short requests, so that some begin after its end.
    let parts = (0..PAGES).step_by(16).map(|first| waiter.read(&holder, first..first + 16));
    let mut reads = stream::iter(parts).buffer_unordered(AT_ONCE);
    let (mut read, begun) = (0, Instant::now());
    while let Some(pages) = reads.next().await {
        read += pages;
        if read >= BATCH {
            holder.dies();
        }
    }
    println!("{read} pages of a holder that died, after {} ms", begun.elapsed().as_millis());
    assert!((BATCH..PAGES).contains(&read), "{read} pages");
    // As many requests as the landing pages allow: none is lost.
    let rest = read_all(&waiter, &other).await;
    shown("read of another holder", rest);
    assert_eq!(rest.0, PAGES);
}

fn link(arguments: &[&str]) -> Child {
    Command::new("rdma").arg("link").args(arguments).spawn().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn t6_a_removed_device_is_let_go_and_used_again_when_it_is_back() {
    if !is_inside() {
        return;
    }
    let (holder, waiter) = (Host::start(1, true).await, Host::start(2, true).await);
    rack_of(&[&holder, &waiter]);
    let _guest = holder.guest(0..PAGES);
    waiter.connect(&holder, 0..BATCH).await;
    let mut removal = link(&["delete", "rxe0"]);
    // The kernel waits until both have closed it.
    let removed = tokio::task::spawn_blocking(move || removal.wait().unwrap());
    let patience = Duration::from_secs(60);
    assert!(tokio::time::timeout(patience, removed).await.unwrap().unwrap().success());
    assert_eq!(waiter.fetch(&holder, 0..BATCH).await, BATCH, "over the link");
    assert_eq!(waiter.read(&holder, 0..BATCH).await, 0);
    assert!(link(&["add", "rxe0", "type", "rxe", "netdev", "rdma0"]).wait().unwrap().success());
    tokio::time::timeout(patience, waiter.rdma.ready()).await.unwrap();
    waiter.connect(&holder, 0..BATCH).await;
}
