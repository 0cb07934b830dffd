//! Migrations to a rack that already has some contents. Real sockets, the session's own tasks.

use rackferry_dedup_index::{Digest, DomainId, PAGE_SIZE};
use rackferry_migrator_protocol::frame::Holder;

use super::similar::Departing;
use super::stop_tests::{BYTES, CROSSING, PAGES, SESSION, connection, page, rack, receive, stream};
use super::*;
use crate::cores::Cores;
use crate::memory::GuestMemory;
use crate::rack::{PRESENT, SCANNED, Scope};
use crate::stats::Totals;

/// What the receiver supports.
#[derive(Clone, Copy, Default)]
pub(super) struct Greeting {
    pub asks: bool,
    pub similar: bool,
}

/// A guest that runs at the target and has these pages, scanned.
fn running(rack: &Rack, pages: std::ops::Range<u32>) -> Arc<GuestMemory> {
    let memory = Arc::new(GuestMemory::create("rackferry-running", BYTES, None).unwrap());
    let id = rack.store.add_memory(memory.clone());
    let entries: Vec<(Digest, u32)> = pages
        .map(|number| {
            memory.write_page(number.into(), &page(number)).unwrap();
            (rack.hasher.digest(&page(number)), number)
        })
        .collect();
    assert!(rack.store.insert_scanned(id, DomainId::SITE, &entries));
    memory
}

/// A VM goes from `source` to `target`; what it cost. Its memory arrives whole.
async fn cross(source: Arc<Rack>, target: &Arc<Rack>, asks: bool) -> Totals {
    let greeting = Greeting { asks, ..Greeting::default() };
    let (totals, read) = carry(source, target, stream(PAGES), greeting).await;
    assert!(read == (0..PAGES).map(page).collect::<Vec<_>>(), "memory is whole");
    totals
}

/// QEMU's stream goes from `source` to `target`; what it cost, and the memory that came of it.
pub(super) async fn carry(
    source: Arc<Rack>,
    target: &Arc<Rack>,
    stream: Vec<u8>,
    greeting: Greeting,
) -> (Totals, Vec<[u8; PAGE_SIZE]>) {
    let (near, far) = connection().await;
    // As over TLS.
    let near = (near.0, near.1.direct(true));
    let (at_target, memory) = receive(target, far);
    let flow = Arc::<Flow>::default();
    let questions = Arc::<Questions>::default();
    let (orders, orders_queue) = mpsc::channel(SESSION_EVENTS);
    let (inputs, _inputs_queue) = mpsc::channel::<Heard>(SESSION_EVENTS);
    tokio::spawn(acks::run(near.0, flow.clone(), questions.clone(), orders.clone(), inputs));
    let claimant = Holder { host: target.own_host, session: SESSION };
    let claiming = Some(Claiming {
        rack: source.clone(),
        domain: DomainId::SITE,
        scope: Scope::Rack,
        crossing: CROSSING,
        claimant,
    });
    let counters = Arc::<Counters>::default();
    let reading = Arc::<Reading>::default();
    let bytes = std::io::Cursor::new(stream);
    let pump = Pump::new(bytes, flow.clone(), claiming.clone(), counters.clone(), reading.clone());
    let (parsed, mut queue) = mpsc::channel(CLAIMED_BATCHES);
    tokio::spawn(pump.run(parsed));
    if greeting.asks {
        let (out, asked) = mpsc::channel(ASKED_BATCHES_MAX);
        tokio::spawn(ask::run(questions, flow.clone(), reading.clone(), queue, out, orders));
        queue = asked;
    }
    let compress = if greeting.similar { Compress::Always } else { Compress::Off };
    let emitter = Emitter::new(near.1, Arc::default(), flow, counters.clone(), claiming, compress)
        .on(Cores::sharing(2))
        .reading(reading, Arc::new(Priority::new(source.clone())));
    let emitter = if greeting.similar {
        // What it sends lies nowhere on this host: it is no base for itself.
        let memory = Arc::new(GuestMemory::create("rackferry-sent", BYTES, None).unwrap());
        emitter.with_similar(Similar::new(
            &Departing::new(source, memory, claimant).unwrap(),
            claimant.host,
        ))
    } else {
        emitter
    };
    tokio::spawn(emitter.run(queue, orders_queue));
    at_target.await.unwrap();
    let mut read = vec![[0; PAGE_SIZE]; PAGES as usize];
    memory.read_present(0, read.as_flattened_mut()).unwrap();
    (counters.totals(), read)
}

#[tokio::test]
async fn contents_of_running_guests_do_not_cross() {
    let target = rack(1);
    let _guest = running(&target, 0..PAGES);
    let totals = cross(rack(11), &target, true).await;
    assert_eq!((totals.raw_bytes, totals.supplied_bytes), (0, 0));
    assert_eq!(totals.present_bytes, BYTES);
    assert!(totals.wire_bytes < BYTES / 50, "{totals:?}");
}

#[tokio::test]
async fn what_a_guest_has_overwritten_since_is_supplied_and_forgotten() {
    let target = rack(1);
    let guest = running(&target, 0..PAGES);
    (0..100).for_each(|number| guest.write_page(number, &[1; PAGE_SIZE]).unwrap());
    let known = target.store.scanned();
    let totals = cross(rack(11), &target, true).await;
    assert_eq!(totals.supplied_bytes, 100 * PAGE_SIZE as u64);
    assert_eq!(target.store.scanned(), known - 100);
}

/// Scans from before the agent's update are entered under session 0, later ones under the memory's
/// number.
#[tokio::test]
async fn what_this_host_was_said_to_have_and_has_not_has_to_come() {
    for (content, scan) in [(1, SCANNED), (2, 1 << 63 | 1 << 32 | 5)] {
        let rack = rack(1);
        let digest = Digest([content; 16]);
        let here = Holder { host: 1, session: scan };
        rack.claim_here(PRESENT, here, &rack.hasher.tokens(&[digest]));
        assert_eq!(
            rack.whereabouts(crate::rack::PRESENT, SESSION, &[digest]).await,
            [None],
            "{scan:#x}"
        );
    }
}

#[tokio::test]
async fn unique_content_costs_no_more_than_a_percent_for_questions() {
    let without = cross(rack(11), &rack(1), false).await;
    let with = cross(rack(11), &rack(1), true).await;
    assert_eq!((with.raw_bytes, with.present_bytes), (BYTES, 0));
    assert!(
        with.wire_bytes <= without.wire_bytes + without.wire_bytes / 100,
        "{with:?} {without:?}"
    );
}
