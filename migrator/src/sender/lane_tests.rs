//! Both ends of a lane over real sockets. The device is played: `rack-agent/tests/soft_roce` and
//! `cargo xtask fabric` have a real one.

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rackferry_migrator_protocol::frame::{
    Ack, FromTarget, Kind, LANE_PLACES, Lost, PLACE_BYTES, Posted,
};
use rackferry_migrator_protocol::stream::StreamWriter;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::lane::{Lane, Ring};
use super::pump::Pump;
use super::stop_tests::{BYTES, PAGES, connection, page, rack};
use super::*;
use crate::carrier::tests::{carry, write};
use crate::limits::WORTH_A_READ;
use crate::pace::{Pace, Paced};
use crate::receiver::apply::tests::head;
use crate::receiver::lane::{self as far, Awaited, RingReader};

const BATCHES: u64 = 3 * LANE_PLACES as u64;

/// What the device does with a READ.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Fails,
    Damages,
}

#[derive(Debug, Default)]
struct Seen {
    reads: u64,
    given_up: Vec<String>,
}

#[derive(Debug)]
struct Device {
    ring: Arc<Ring>,
    /// With the READ of this number.
    fault: Option<(u64, Fault)>,
    seen: Arc<Mutex<Seen>>,
}

impl RingReader for Device {
    fn read<'a>(
        &'a mut self,
        posted: &'a Posted,
        out: &'a mut Vec<u8>,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            // The source gets as far ahead as it can.
            tokio::time::sleep(Duration::from_millis(2)).await;
            self.ring.read(posted, out).unwrap();
            let mut seen = self.seen.lock();
            seen.reads += 1;
            match self.fault.filter(|(at, _)| *at == seen.reads) {
                Some((_, Fault::Fails)) => return Err("retries exceeded".to_owned()),
                Some((_, Fault::Damages)) => *out.last_mut().unwrap() ^= 1,
                None => {}
            }
            Ok(())
        })
    }

    fn give_up(self: Box<Self>, why: &str) {
        self.seen.lock().given_up.push(why.to_owned());
    }
}

fn batch(seq: u64, bytes: usize) -> [Vec<u8>; 2] {
    let mut data = [seq as u8, 1, 2].repeat(bytes.div_ceil(3));
    data.truncate(bytes);
    [seq.to_le_bytes().into(), data]
}

async fn both_ends(fault: Option<(u64, Fault)>) -> (Lane, Awaited, Arc<Mutex<Seen>>) {
    let (near, control) = connection().await;
    let ring = Arc::new(Ring::new().unwrap());
    let seen = Arc::<Mutex<Seen>>::default();
    let device = Device { ring: ring.clone(), fault, seen: seen.clone() };
    let (set_up, coming) = oneshot::channel();
    set_up.send(far::Lane { ring: Some(Box::new(device)), control }).unwrap();
    let readable = AbortOnDropHandle::new(tokio::spawn(std::future::pending()));
    (Lane { ring, control: near, readable }, Awaited::Coming(coming), seen)
}

/// Sends batches with so many bytes of data each, and compares what arrives. Gives the bytes that
/// the source has counted, too.
async fn cross(bytes: usize, fault: Option<(u64, Fault)>, pace: Arc<Pace>) -> (Seen, u64) {
    let ((_, writer), (mut reader, _open)) = connection().await;
    let (lane, mut awaited, seen) = both_ends(fault).await;
    let counters = Arc::<Counters>::default();
    let flow = Flow::default();
    let (mut posting, serving) = lane.start(pace.clone(), counters.clone());
    // Else a stall of this machine sends a batch over TCP.
    posting.place_wait = Duration::from_secs(60);
    let _serving = AbortOnDropHandle::new(tokio::spawn(serving));
    let mut writer = writer.around(|inner| Paced::new(inner, pace, counters.clone()));
    let source = async {
        for seq in 0..BATCHES {
            let [head, data] = batch(seq, bytes);
            flow.sent(seq, bytes, (1, 0), None);
            posting.send(&mut writer, &flow, seq, &[&head, &data]).await.unwrap();
        }
    };
    let target = async {
        let mut payload = Vec::new();
        for seq in 0..BATCHES {
            if reader.next(&mut payload).await.unwrap() == Kind::Posted {
                awaited.complete(&mut payload).await.unwrap();
            }
            assert!(payload == batch(seq, bytes).concat(), "batch {seq} is another");
            flow.acked(&Ack { received: seq + 1, resolved: vec![seq], waited: None });
        }
    };
    tokio::join!(source, target);
    let seen = std::mem::take(&mut *seen.lock());
    (seen, counters.totals().wire_bytes)
}

#[tokio::test]
async fn no_place_is_written_again_before_the_target_has_its_batch() {
    for bytes in [WORTH_A_READ, 20_001, PLACE_BYTES] {
        let (seen, counted) = cross(bytes, None, Arc::default()).await;
        assert_eq!((seen.reads, seen.given_up), (BATCHES, Vec::new()), "{bytes}");
        assert_eq!(counted / BATCHES / bytes as u64, 1, "{counted} bytes were counted");
    }
}

#[tokio::test]
async fn small_and_oversized_batches_use_the_connection() {
    for bytes in [0, WORTH_A_READ - 1, PLACE_BYTES + 1] {
        assert_eq!(cross(bytes, None, Arc::default()).await.0.reads, 0, "{bytes}");
    }
}

#[tokio::test]
async fn the_first_error_ends_rdma_and_loses_no_batch() {
    for (fault, why) in [(Fault::Fails, "retries"), (Fault::Damages, "damaged")] {
        for at in [1, LANE_PLACES as u64 + 1, BATCHES] {
            let (seen, _) = cross(WORTH_A_READ, Some((at, fault)), Arc::default()).await;
            assert_eq!(seen.reads, at, "{fault:?}");
            assert!(matches!(&seen.given_up[..], [one] if one.contains(why)), "{seen:?}");
        }
    }
}

#[tokio::test]
async fn a_disk_crosses_by_its_lane_and_outlasts_it() {
    for fault in [None, Some((2, Fault::Fails)), Some((2, Fault::Damages))] {
        let (lane, awaited, seen) = both_ends(fault).await;
        carry(rack(1), (Some(lane), awaited), &write(0..1000)).await;
        let seen = seen.lock();
        assert_eq!(seen.reads > 2, fault.is_none(), "{seen:?}");
        assert_eq!(seen.given_up.len(), usize::from(fault.is_some()), "{seen:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn posted_data_keeps_to_the_limit_of_the_link() {
    let pace = Arc::new(Pace::default());
    pace.set(1 << 20);
    let mut paced = Paced::new((), pace, Arc::default());
    let start = tokio::time::Instant::now();
    paced.admit(10 << 20).await;
    // The clock is virtual.
    assert_eq!(start.elapsed().as_secs(), 10);
    assert!(paced.waited() > start.elapsed() / 2, "the link counts as short");
}

#[tokio::test]
async fn a_source_without_a_lane_cannot_post() {
    let mut payload = Vec::new();
    Posted::of(0, &[b"data"]).unwrap().encode(&mut payload);
    let (_, never_set_up) = oneshot::channel();
    for mut lane in [Awaited::None, Awaited::Coming(never_set_up)] {
        assert!(lane.complete(&mut payload).await.is_err());
    }
}

/// A holder has died, so the target misses contents, one frame for each of its fetches, while all
/// places are in use.
#[tokio::test]
async fn a_source_that_waits_for_a_place_hears_of_it_behind_many_missing_contents() {
    let mut stream = Vec::new();
    let mut qemu = StreamWriter::new();
    qemu.forward(b"QEVM\0\0\0\x03\x07\0\0\0\x03q35", true, &mut stream);
    qemu.ram_start(&head(BYTES), &mut stream).unwrap();
    for number in 0..6 * PAGES {
        qemu.page(0, number % PAGES, &page(number), &mut stream).unwrap();
    }
    // The window of a fast link.
    let flow = Arc::<Flow>::default();
    while flow.link().1 < 2 * LANE_PLACES * PLACE_BYTES {
        flow.sent(0, flow.link().1, (1, 0), None);
        flow.acked(&Ack { received: 1, resolved: vec![0], waited: None });
    }
    let (near, (mut reader, mut writer)) = connection().await;
    let (control, _open) = connection().await;
    let readable = AbortOnDropHandle::new(tokio::spawn(std::future::pending()));
    let lane = Lane { ring: Arc::new(Ring::new().unwrap()), control, readable };
    let (posting, serving) = lane.start(Arc::default(), Arc::default());
    let (orders, orders_queue) = mpsc::channel(SESSION_EVENTS);
    let (inputs, _inputs_queue) = mpsc::channel::<Heard>(SESSION_EVENTS);
    let (parsed, parsed_queue) = mpsc::channel(CLAIMED_BATCHES);
    let stream = std::io::Cursor::new(stream);
    let pump = Pump::new(stream, flow.clone(), None, Arc::default(), Arc::default());
    let emitter =
        Emitter::new(near.1, Arc::default(), flow.clone(), Arc::default(), None, Compress::Off);
    tokio::spawn(serving);
    tokio::spawn(pump.run(parsed));
    tokio::spawn(acks::run(near.0, flow, Arc::default(), orders, inputs));
    tokio::spawn(emitter.with_lane(posting).run(parsed_queue, orders_queue));

    let mut payload = Vec::new();
    let mut posted = async || while reader.next(&mut payload).await.unwrap() != Kind::Posted {};
    for _ in 0..LANE_PLACES {
        posted().await;
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    let missing =
        (0..=SESSION_EVENTS as u32).map(|index| FromTarget::Missing(vec![Lost { seq: 0, index }]));
    let ack = Ack { received: LANE_PLACES as u64, resolved: Vec::new(), waited: None };
    for frame in missing.chain([FromTarget::Ack(ack)]) {
        let mut payload = Vec::new();
        let kind = frame.encode(&mut payload);
        writer.send(kind, &[&payload]).await.unwrap();
    }
    let next = tokio::time::timeout(Duration::from_secs(5), posted()).await;
    assert!(next.is_ok(), "all places are free, and nothing is posted");
}

/// Nothing can be sent again without the lane's connection, so READs are the only way that is left
/// for what was posted.
#[tokio::test]
async fn posted_data_stays_readable_when_the_connection_of_the_lane_is_lost() {
    let ((_, writer), _open) = connection().await;
    let (control, far) = connection().await;
    let (queue_pair, destroyed) = oneshot::channel::<()>();
    let readable = AbortOnDropHandle::new(tokio::spawn(async move {
        let _queue_pair = queue_pair;
        std::future::pending().await
    }));
    let lane = Lane { ring: Arc::new(Ring::new().unwrap()), control, readable };
    let (mut posting, serving) = lane.start(Arc::default(), Arc::default());
    let _serving = AbortOnDropHandle::new(tokio::spawn(serving));
    let mut writer = writer.around(|inner| Paced::new(inner, Arc::default(), Arc::default()));
    let flow = Flow::default();
    let [head, data] = batch(0, WORTH_A_READ);
    flow.sent(0, data.len(), (1, 0), None);
    posting.send(&mut writer, &flow, 0, &[&head, &data]).await.unwrap();
    drop(far);
    let destroyed = tokio::time::timeout(Duration::from_millis(500), destroyed).await;
    assert!(destroyed.is_err(), "the queue pair is gone before its batch was read");
    assert!(!posting.is_open());
}
