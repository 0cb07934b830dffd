//! Pages that are sent again arrive as their last versions. Real sockets and tasks.

use std::time::Duration;

use parking_lot::Mutex;
use rackferry_dedup_index::{DomainKey, PAGE_SIZE, Page};
use rackferry_migrator_protocol::stream::StreamWriter;

use super::domain_tests::noise;
use super::similar::Departing;
use super::stop_tests::{BYTES, PAGES, connection, rack};
use super::versions::Versions;
use super::*;
use crate::memory::GuestMemory;
use crate::receiver::apply::tests::head;
use crate::receiver::{Placed, Receiver};
use crate::stats::Totals;

/// Sends all pages, and then these.
async fn moves(
    hurry: Hurry,
    again: impl Iterator<Item = u32>,
    write: impl Fn(&mut Page, &[Page], usize),
) -> Totals {
    moves_by(None, hurry, again, write).await
}

/// Like [`moves`], over a slow link if a `version` of the protocol is given.
async fn moves_by(
    version: Option<usize>,
    hurry: Hurry,
    again: impl Iterator<Item = u32>,
    write: impl Fn(&mut Page, &[Page], usize),
) -> Totals {
    let (mut pages, mut stream, mut writer) = (noise(), Vec::new(), StreamWriter::new());
    writer.forward(b"QEVM\0\0\0\x03\x07\0\0\0\x03q35", true, &mut stream);
    writer.ram_start(&head(BYTES), &mut stream).unwrap();
    for (step, number) in (0..PAGES).chain(again).enumerate() {
        let mut page = pages[number as usize];
        write(&mut page, &pages, step);
        pages[number as usize] = page;
        match page == [0; PAGE_SIZE] {
            true => writer.zero(0, number, &mut stream).unwrap(),
            false => writer.page(0, number, &page, &mut stream).unwrap(),
        }
    }
    writer.ram_end(&mut stream).unwrap();

    let (mut near, far) = connection().await;
    near.1.version = version;
    // Deltas must do with a map of contents that is too small for the VM.
    let map = if hurry == Hurry::None { 1 << 10 } else { 1 << 20 };
    let target = Arc::new(Rack::new(1, &DomainKey([7; 32]), 1 << 20, map, None));
    let memory = Arc::new(GuestMemory::create("rackferry-test", BYTES, None).unwrap());
    let placed = Placed { id: target.store.add_memory(memory.clone()), memory: memory.clone() };
    let mut receiver = Receiver::start(far, Default::default(), target, 1, Some(placed));
    let (source, holder) = (rack(11), Holder { host: 1, session: 1 });
    let departing = Departing::copied(source.clone(), holder).unwrap();
    let versions = Arc::new(Mutex::new(Versions::new(source.version_room.clone())));
    // For another host, so that it finds no similar pages.
    let similar = Some(Similar::new(&departing, 2).with_versions(versions));
    let options = MoveOptions { compress: Compress::Always, ..MoveOptions::default() };
    let route = Route::new(source, Arc::default(), &options, Some(DomainId::named("a")), 5, holder);
    let (heard, _heard) = mpsc::channel::<Heard>(SESSION_EVENTS);
    let (sender, pieces) = Sender::start(near, Route { similar, ..route }, heard);
    sender.flow.hurry(hurry);
    tokio::spawn(sender.pump(std::io::Cursor::new(stream)).run(pieces));
    loop {
        if version.is_some() {
            tokio::time::advance(Duration::from_millis(500)).await;
        }
        let ready = receiver.ready(true).await;
        if receiver.handle(ready).await.unwrap() == Some(FromSource::RamEnd) {
            break;
        }
        receiver.answer().await.unwrap();
    }
    let mut read = vec![[0; PAGE_SIZE]; pages.len()];
    memory.read_present(0, read.as_flattened_mut()).unwrap();
    assert!(read == pages, "other pages have arrived");
    sender.counters.totals()
}

fn stamp(page: &mut Page, _: &[Page], step: usize) {
    page[..8].copy_from_slice(&step.to_le_bytes());
}

#[tokio::test]
async fn small_changes_cross_as_deltas_in_long_and_short_passes() {
    for written in [PAGES, 3] {
        let totals =
            moves(Hurry::None, (0..written).cycle().take(10 * PAGES as usize), stamp).await;
        assert_eq!(totals.supplied_bytes, 0, "{totals:?}");
        assert!(totals.delta_bytes > 7 * BYTES && totals.wire_bytes < 4 * BYTES, "{totals:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_link_gets_smaller_batches_if_the_target_knows_chains() {
    let bytes = async |version| {
        let again = (0..40).step_by(2).cycle().take(6000);
        // Whole pages cost little, so the bytes are those of deltas.
        let write = |page: &mut Page, all: &[Page], step: usize| {
            page.fill(1);
            stamp(page, all, step);
        };
        let totals = moves_by(Some(version), Hurry::None, again, write).await;
        totals.repeated_bytes * PAGE_SIZE as u64 / totals.delta_bytes
    };
    let (old, new) = (bytes(7).await, bytes(8).await);
    assert!(new < old * 3 / 4, "{new} bytes per delta, and {old} without a chain");
}

#[tokio::test]
async fn deltas_mix_with_zeros_copies_and_unchanged_pages() {
    let write = |page: &mut Page, all: &[Page], step: usize| match blake3::hash(&step.to_le_bytes())
        .as_bytes()[..2]
    {
        [0..16, _] => *page = [0; PAGE_SIZE],
        [16..48, other] => *page = all[usize::from(other) % 40],
        [48..64, _] => {}
        _ => stamp(page, all, step),
    };
    assert!(moves(Hurry::None, (0..40).cycle().take(2000), write).await.delta_bytes > 0);
}

fn invert(page: &mut Page) {
    page.iter_mut().for_each(|byte| *byte = !*byte);
}

#[tokio::test]
async fn pages_that_return_to_earlier_contents_need_no_supplies() {
    let again = (0..PAGES).cycle().take(8 * PAGES as usize);
    let totals = moves(Hurry::None, again, |page, _, _| invert(page)).await;
    assert!(totals.supplied_bytes < BYTES, "{totals:?}");
}

#[tokio::test]
async fn of_a_due_batch_only_the_missing_content_is_supplied_and_once() {
    // A later page gets the content that the first one had.
    let write = |page: &mut Page, all: &[Page], step: usize| {
        if [PAGES, PAGES + 400].contains(&(step as u32)) {
            *page = all[0];
            invert(page);
        } else if step as u32 == PAGES + 401 {
            *page = all[1];
        } else {
            stamp(page, all, step);
        }
    };
    assert_eq!(moves(Hurry::Stopped, 0..PAGES, write).await.supplied_bytes, PAGE_SIZE as u64);
}
