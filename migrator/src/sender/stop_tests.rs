//! A pause while a holder is silent. Real sockets, virtual time.

use rackferry_dedup_index::{Digest, DomainId, DomainKey, PAGE_SIZE};
use rackferry_migrator_protocol::frame::{Hello, Holder, Role};
use rackferry_migrator_protocol::stream::StreamWriter;
use rackferry_tls::Admission;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::emit::ALL_SENT;
use super::*;
use crate::conn;
use crate::limits::{CLAIM_TIMEOUT, FETCH_TIMEOUT};
use crate::memory::GuestMemory;
use crate::rack::{Scope, silent};
use crate::receiver::apply::tests::head;
use crate::receiver::{Placed, Receiver};

pub(super) const PAGES: u32 = 600;
pub(super) const BYTES: u64 = PAGES as u64 * PAGE_SIZE as u64;
pub(crate) const CROSSING: u64 = 5;
pub(super) const SESSION: u64 = 3;
/// What the index says of every page: it lies at a neighbour of the target.
const HOLDER: Holder = Holder { host: silent::HOST, session: 9 };

pub(crate) fn page(number: u32) -> [u8; PAGE_SIZE] {
    let mut page = [7; PAGE_SIZE];
    page[..4].copy_from_slice(&number.to_le_bytes());
    page
}

pub(crate) fn stream(pages: u32) -> Vec<u8> {
    let mut out = Vec::new();
    let mut writer = StreamWriter::new();
    writer.forward(b"QEVM\0\0\0\x03\x07\0\0\0\x03q35", true, &mut out);
    writer.ram_start(&head(BYTES), &mut out).unwrap();
    for number in 0..pages {
        writer.page(0, number, &page(number), &mut out).unwrap();
    }
    writer.ram_end(&mut out).unwrap();
    out
}

pub(crate) fn rack(own_host: u32) -> Arc<Rack> {
    let rack = Rack::new(own_host, &DomainKey([7; 32]), 1 << 20, 1 << 20, None);
    Arc::new(rack.with_scans(1 << 20, 1 << 20))
}

/// Both ends of a page connection.
pub(crate) async fn connection() -> (Framed, Framed) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let far = tokio::spawn(async move {
        let (stream, _, ticket) = Admission::default().accept(&listener).await;
        let (_, _peer, (reader, mut writer)) = conn::greeting(stream, None, ticket).await.unwrap();
        conn::accept(&mut writer, 1).await.unwrap();
        (reader, writer)
    });
    let hello = Hello { host_id: 11, role: Role::Neighbour };
    let near = conn::dial(&addr, "target", &hello, None).await.unwrap();
    (near, far.await.unwrap())
}

/// Receives into an empty memory, until memory has ended.
pub(super) fn receive(rack: &Arc<Rack>, framed: Framed) -> (JoinHandle<()>, Arc<GuestMemory>) {
    let memory = Arc::new(GuestMemory::create("rackferry-test", BYTES, None).unwrap());
    let placed = Some(Placed { memory: memory.clone(), id: rack.store.add_memory(memory.clone()) });
    let mut receiver = Receiver::start(framed, Default::default(), rack.clone(), SESSION, placed);
    let receiving = tokio::spawn(async move {
        loop {
            let ready = receiver.ready(true).await;
            if receiver.handle(ready).await.unwrap() == Some(FromSource::RamEnd) {
                return;
            }
            receiver.answer().await.unwrap();
        }
    });
    (receiving, memory)
}

/// The whole memory by references to a silent holder, then its end. How long the end took from the
/// moment at which the VM stopped, which is never if `stops` is false.
async fn end_of_memory(stops: bool) -> Duration {
    let source = rack(11);
    let target = rack(1);
    let _holder = silent::of(&target).await;
    let pages: Vec<_> = (0..PAGES).map(page).collect();
    let digests: Vec<Digest> = pages.iter().map(|page| source.hasher.digest(page)).collect();
    source.claim_here(CROSSING, HOLDER, &source.hasher.tokens(&digests));

    let (near, far) = connection().await;
    let (at_target, memory) = receive(&target, far);

    let flow = Arc::<Flow>::default();
    let (orders, mut orders_queue) = mpsc::channel(SESSION_EVENTS);
    let (inputs, _inputs_queue) = mpsc::channel::<Heard>(SESSION_EVENTS);
    tokio::spawn(acks::run(near.0, flow.clone(), Arc::default(), orders.clone(), inputs));
    let claimant = Holder { host: 1, session: SESSION };
    let claiming = Some(Claiming {
        rack: source,
        domain: DomainId::SITE,
        scope: Scope::Host,
        crossing: CROSSING,
        claimant,
    });
    let stream = stream(PAGES);
    let reading = Arc::<Reading>::default();
    let counters = Arc::default();
    let mut pump =
        Pump::new(&stream[..], flow.clone(), claiming.clone(), counters, reading.clone());
    let counters = Arc::<Counters>::default();
    let pace = Arc::default();
    let of_emitter = counters.clone();
    let mut emitter = Emitter::new(near.1, pace, flow.clone(), of_emitter, claiming, Compress::Off)
        .reading(reading.clone(), Arc::new(Priority::new(rack(11))));
    let mut pieces = Vec::new();
    while let Some(piece) = pump.next().await.unwrap() {
        pieces.push(piece);
    }
    let last = pieces.pop().unwrap();
    for piece in pieces {
        emitter.emit(piece, &mut orders_queue).await.unwrap();
    }
    let start = Instant::now();
    if stops {
        reading.go_straight();
        flow.hurry(Hurry::Stopped);
        let due = flow.take_due();
        orders.send(Order::SupplyUnasked(due)).await.unwrap();
    }
    emitter.emit(last, &mut orders_queue).await.unwrap();
    at_target.await.unwrap();
    let taken = start.elapsed();
    let referred = counters.totals().duplicate_bytes;
    assert!(referred > 0, "pages went out as references");
    let mut read = vec![[0; PAGE_SIZE]; PAGES as usize];
    memory.read_present(0, read.as_flattened_mut()).unwrap();
    assert!(read == pages, "memory is whole");
    taken
}

#[tokio::test(start_paused = true)]
async fn a_running_vm_waits_for_its_holders_deadline() {
    assert!(end_of_memory(false).await >= FETCH_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_vm_waits_for_no_holder_and_no_shard() {
    let taken = end_of_memory(true).await;
    assert!(taken < CLAIM_TIMEOUT, "no deadline is waited for: {taken:?}");
}

/// QEMU's device state follows the end of memory in pieces; nothing says which of them is the last.
#[tokio::test(start_paused = true)]
async fn others_hold_back_until_nothing_follows_the_end_of_memory() {
    let rack = rack(11);
    let flow = Arc::<Flow>::default();
    let reading = Arc::<Reading>::default();
    let priority = Arc::new(Priority::new(rack.clone()));
    let mut other = Priority::new(rack).yielding();
    let (near, _far) = connection().await;
    let emitter =
        Emitter::new(near.1, Arc::default(), flow.clone(), Arc::default(), None, Compress::Off)
            .reading(reading.clone(), priority.clone());
    let (parsed, parsed_queue) = mpsc::channel(1);
    let (orders, orders_queue) = mpsc::channel(1);
    tokio::spawn(emitter.run(parsed_queue, orders_queue));
    reading.go_straight();
    priority.begin();
    assert!(other.holds_back(false));

    let stream = stream(0);
    let mut pump = Pump::new(&stream[..], flow.clone(), None, Arc::default(), reading);
    while let Some(piece) = pump.next().await.unwrap() {
        parsed.send(piece).await.unwrap();
    }
    while flow.memory_ended().is_none() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for _ in 0..5 {
        orders
            .send(Order::Frame(FromSource::Stream { boundary: true, bytes: vec![7] }))
            .await
            .unwrap();
        tokio::time::sleep(ALL_SENT * 3 / 4).await;
        assert!(other.holds_back(false), "there may be more");
    }
    tokio::time::sleep(ALL_SENT).await;
    assert!(!other.holds_back(false) && !priority.is_held());
}

#[tokio::test]
async fn device_state_is_compressed_for_targets_that_know_that() {
    let devices = Vec::from_iter((0..70).flat_map(page));
    for (version, shrinks) in [(None, false), (Some(6), false), (Some(7), true)] {
        let (mut near, far) = connection().await;
        near.1.version = version;
        let route = Route::new(rack(11), Arc::default(), &MoveOptions::default(), None, 5, HOLDER);
        let (heard, _heard) = mpsc::channel::<Heard>(SESSION_EVENTS);
        let (sender, pieces) = Sender::start(near, route, heard);
        let all = [stream(0), devices.clone()].concat();
        tokio::spawn(sender.pump(std::io::Cursor::new(all)).run(pieces));
        let mut receiver = Receiver::start(far, Default::default(), rack(1), SESSION, None);
        while !receiver.applier.placer.out.ends_with(&devices) {
            let ready = timeout(Duration::from_secs(30), receiver.ready(true)).await.unwrap();
            receiver.handle(ready).await.unwrap();
        }
        assert_eq!(sender.counters.totals().wire_bytes < 10_000, shrinks, "{version:?}");
    }
}
