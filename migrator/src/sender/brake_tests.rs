//! Slow-down of QEMU between its passes. Virtual time.

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::stream::{Item, StreamWriter};
use tokio::io::AsyncWriteExt;

use super::*;
use crate::limits::GATHER;
use crate::receiver::apply::tests::head;
use crate::source::BRAKE;

/// What a socket takes before it is read.
const SOCKET: usize = 208 << 10;
const PASSES: usize = 2000;

/// How many passes of so many pages QEMU begins in a second in which the session waits for its
/// turn.
async fn passes(pages: u32) -> usize {
    let (mut qemu, socket) = tokio::io::duplex(SOCKET);
    let writing = tokio::spawn(async move {
        let mut bytes = Vec::new();
        let mut writer = StreamWriter::new();
        writer.forward(b"QEVM\0\0\0\x03\x07\0\0\0\x03q35", true, &mut bytes);
        writer.ram_start(&head(1 << 30), &mut bytes).unwrap();
        for pass in 0..PASSES {
            for page in 0..pages {
                writer.page(0, page, &[pass as u8; PAGE_SIZE], &mut bytes).unwrap();
            }
            writer.flush_section(&mut bytes);
            if qemu.write_all(&bytes).await.is_err() {
                return pass;
            }
            bytes.clear();
        }
        PASSES
    });
    let reading = Arc::<Reading>::default();
    reading.brake(BRAKE);
    let mut pump = Pump::new(socket, Arc::default(), None, Arc::default(), reading);
    // The stream ends in the midst of memory.
    let second = async { while let Ok(Some(_)) = pump.next().await {} };
    let _ = tokio::time::timeout(Duration::from_secs(1), second).await;
    drop(pump);
    writing.await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn small_passes_are_few_and_large_ones_are_not_held_up() {
    let small = passes(4).await;
    let large = passes(500).await;
    assert!((20..400).contains(&small), "{small} passes of 4 pages");
    assert_eq!(large, PASSES, "passes of 500 pages");
}

#[tokio::test(start_paused = true)]
async fn little_is_read_ahead_between_the_first_pass_and_the_pause() {
    let (flow, reading) = <(Arc<Flow>, Arc<Reading>)>::default();
    let stream = stop_tests::stream(600);
    let mut pump = Pump::new(&stream[..], flow.clone(), None, Arc::default(), reading.clone());
    let mut queued = async || {
        let all = async { while let Ok(Some(_)) = pump.next().await {} };
        let _ = timeout(Duration::from_secs(1), all).await;
        flow.queued()
    };
    flow.steer(flow::Steering { queue_bytes: 90 * PAGE_SIZE as u64, outruns_link: false });
    assert_eq!(flow.queue_room().await, crate::limits::READ_BYTES);
    flow.end_first_pass();
    assert!((80..=91).contains(&queued().await));
    flow.sent(0, 100, (60, 0), None);
    assert!((80..=91).contains(&queued().await));
    reading.go_straight();
    assert_eq!(queued().await, 540);
}

/// How long it takes to read the end of memory after so many last pages, if this happens to the
/// reading after 3 ms.
async fn until_read(pages: u32, reading: Arc<Reading>, change: fn(&Reading)) -> Duration {
    let (mut qemu, socket) = tokio::io::duplex(1 << 20);
    let mut pump = Pump::new(socket, Arc::default(), None, Arc::default(), reading.clone());
    let mut bytes = Vec::new();
    let mut writer = StreamWriter::new();
    writer.forward(b"QEVM\0\0\0\x03\x07\0\0\0\x03q35", true, &mut bytes);
    writer.ram_start(&head(1 << 30), &mut bytes).unwrap();
    writer.page(0, 0, &[7; PAGE_SIZE], &mut bytes).unwrap();
    writer.flush_section(&mut bytes);
    qemu.write_all(&bytes).await.unwrap();
    pump.next().await.unwrap().unwrap();
    bytes.clear();
    for page in 0..pages {
        writer.page(0, page, &[7; PAGE_SIZE], &mut bytes).unwrap();
    }
    writer.ram_end(&mut bytes).unwrap();
    qemu.write_all(&bytes).await.unwrap();
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(3)).await;
        change(&reading);
    });
    let begin = tokio::time::Instant::now();
    while !pump.next().await.unwrap().unwrap().items.contains(&Item::RamEnd) {}
    begin.elapsed()
}

/// The VM may be stopped as soon as the session has its turn, and its clients wait for whatever is
/// slept then.
#[tokio::test(start_paused = true)]
async fn the_last_pages_wait_for_neither_the_brake_nor_a_fuller_batch() {
    let braked = || {
        let reading = Arc::<Reading>::default();
        reading.brake(BRAKE);
        reading
    };
    let millis = Duration::from_millis;
    assert!(until_read(0, braked(), |_| {}).await >= BRAKE);
    let released = until_read(0, braked(), |reading| reading.brake(Duration::ZERO)).await;
    assert!((millis(3)..millis(5)).contains(&released), "{released:?}");
    assert!(until_read(20, Arc::default(), |_| {}).await >= GATHER);
    let stopped = until_read(20, Arc::default(), Reading::go_straight).await;
    assert!((millis(3)..GATHER).contains(&stopped), "{stopped:?}");
}
