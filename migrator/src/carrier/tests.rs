//! Both ends of a disk's connection over real sockets. The QEMUs are played.

use std::ops::Range;
use std::sync::Arc;

use rackferry_dedup_index::{DomainId, Holder, PAGE_SIZE};
use rackferry_migrator_protocol::frame::{Feature, FromSource};
use rackferry_migrator_protocol::nbd::{self, Request};
use rackferry_model::{Compress, MoveOptions};
use tokio::io::{AsyncReadExt, duplex};
use tokio::time::timeout;

use super::*;
use crate::limits::PENDING_TIMEOUT;
use crate::rack::{ARRIVING, Rack, Scope};
use crate::receiver::lane::Awaited;
use crate::sender::Route;
use crate::sender::lane::Lane;
use crate::sender::pump::Claiming;
use crate::sender::stop_tests::{CROSSING, connection, page, rack};
use crate::stats::Totals;

/// A client's flags, and its choice of the export `a`.
const HANDSHAKE: &[u8] = b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x01a";

pub(crate) fn write(blocks: Range<u32>) -> Vec<u8> {
    let offset = u64::from(blocks.start) * PAGE_SIZE as u64;
    let length = (blocks.len() * PAGE_SIZE) as u64;
    let request = Request { command: nbd::WRITE, cookie: 0, offset, length };
    request.encode().into_iter().chain(blocks.flat_map(page)).collect()
}

/// Carries requests to `target`, and compares what arrives. Returns the source's counters.
pub(crate) async fn carry(
    target: Arc<Rack>,
    lanes: (Option<Lane>, Awaited),
    requests: &[u8],
) -> Totals {
    carry_as(|outbound| outbound, target, lanes, requests).await
}

async fn carry_as(
    kind: fn(Outbound) -> Outbound,
    target: Arc<Rack>,
    (lane, awaited): (Option<Lane>, Awaited),
    requests: &[u8],
) -> Totals {
    let (near, far) = connection().await;
    let rack = rack(11);
    let claimant = Holder { host: target.own_host, session: 3 };
    let claiming = Some(Claiming {
        rack: rack.clone(),
        domain: DomainId::SITE,
        scope: Scope::Rack,
        crossing: CROSSING,
        claimant,
    });
    let pace = Arc::default();
    let route =
        Route { rack, pace, claiming, compress: Compress::Off, asks: true, similar: None, lane };
    let outbound = kind(Outbound::start(near, route));
    let counters = outbound.counters();
    let mut inbound = Box::new(Inbound::with_lane(far, awaited, target, claimant.session, None));
    let (mut client, mut from_client) = duplex(usize::MAX);
    let (mut server, to_server) = duplex(usize::MAX);
    let qemus = async {
        for sent in [HANDSHAKE, requests] {
            client.write_all(sent).await.unwrap();
            let mut arrived = vec![0; sent.len()];
            server.read_exact(&mut arrived).await.unwrap();
            assert!(arrived == sent, "other bytes have arrived");
        }
        client.shutdown().await.unwrap();
        server.shutdown().await.unwrap();
    };
    let course = StreamProgress::default();
    let sending = Box::pin(outbound.run(&mut from_client, &course));
    let (sent, received, ()) = tokio::join!(sending, Box::pin(inbound.run(to_server)), qemus);
    assert_eq!(sent.unwrap(), received.unwrap());
    counters.totals()
}

/// A rack in which another connection has claimed block 0, and never brings it.
async fn rack_that_waits() -> Arc<Rack> {
    let rack = rack(1);
    rack.session_opened(9);
    rack.whereabouts(ARRIVING, 9, &[rack.hasher.digest(&page(0))]).await;
    rack
}

#[tokio::test]
async fn a_guests_write_waits_for_no_late_block_of_the_copy() {
    let requests = [write(0..200), write(500..501)].concat();
    let carried = carry(rack_that_waits().await, Default::default(), &requests);
    let totals = timeout(PENDING_TIMEOUT, carried).await.unwrap();
    assert_eq!(totals.supplied_bytes, PAGE_SIZE as u64);
}

#[tokio::test]
async fn a_guests_write_leaves_without_a_question() {
    let totals = carry(rack_that_waits().await, Default::default(), &write(0..1)).await;
    assert_eq!((totals.raw_bytes, totals.duplicate_bytes), (PAGE_SIZE as u64, 0));
}

#[tokio::test]
async fn a_short_extent_of_a_file_waits_for_its_holder() {
    let requests = write(0..1);
    let target = rack_that_waits().await;
    let carried = carry_as(Outbound::without_guest, target, Default::default(), &requests);
    assert!(timeout(PENDING_TIMEOUT / 2, carried).await.is_err());
}

/// The first frame that a target gets of such a connection.
async fn first_frame(kind: fn(Outbound) -> Outbound) -> FromSource {
    let (mut near, (mut far, _open)) = connection().await;
    near.1.version = Some(Feature::Urgency.since());
    let (options, claimant) = (MoveOptions::default(), Holder { host: 1, session: 3 });
    let route = Route::new(rack(11), Arc::default(), &options, None, CROSSING, claimant);
    let outbound = kind(Outbound::start(near, route));
    let (mut client, mut from_client) = duplex(usize::MAX);
    client.write_all(HANDSHAKE).await.unwrap();
    let (course, mut payload) = (StreamProgress::default(), Vec::new());
    let sending = Box::pin(outbound.run(&mut from_client, &course));
    let got = tokio::select! {
        ended = sending => panic!("{ended:?}"),
        got = far.next(&mut payload) => got.unwrap(),
    };
    FromSource::decode(got, &payload).unwrap()
}

#[tokio::test]
async fn only_a_connection_that_does_not_yield_is_urgent_before_its_first_byte() {
    assert_eq!(first_frame(Outbound::without_yielding).await, FromSource::Urgent(true));
    let usual = first_frame(|outbound| outbound).await;
    assert!(matches!(usual, FromSource::Stream { .. }), "{usual:?}");
}

#[test]
fn preferring_bytes_compresses_what_is_not_pages_on_a_fast_link_too() {
    let by_link = |mode| [true, false].map(|is_short| source::compresses_layout(mode, is_short));
    assert_eq!(
        [Compress::Off, Compress::Zstd, Compress::Always].map(by_link),
        [[false, false], [true, false], [true, true]]
    );
}
