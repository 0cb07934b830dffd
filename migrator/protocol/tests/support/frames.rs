//! Properties of the frame decoder for any input, and valid frames to damage. Shared by the fuzz
//! target and the tests over damaged frames.

use rackferry_migrator_protocol::frame::{
    Ack, ArenaRegion, Ask, BatchHead, BatchView, Checksums, ClaimReply, ClaimRequest, Codec,
    Digest, Digests, FETCH_ABSENT, FETCH_PENDING, FETCH_PRESENT, FetchReplyHead, FetchReplyView,
    FetchRequest, Forget, FromSource, FromTarget, HEADER_LEN, Header, Hello, HoldBack, Holder,
    Kind, LeaseAnswer, LeaseEnd, LeaseReply, Lost, MAX_BATCH_PAGES, MAX_CLAIM_DIGESTS,
    MAX_FETCH_DIGESTS, Noise, Present, RdmaEnd, RdmaOffer, RdmaReady, Revoke, Role, RunKind,
    SupplyView, encode_supply, put_frame,
};

/// Decodes what `read` takes and checks that it reads the same when it is written again.
macro_rules! same_again {
    ($read:expr, $payload:expr) => {
        if let Ok(frame) = $read($payload) {
            let mut bytes = Vec::new();
            let _ = frame.encode(&mut bytes);
            assert!(bytes.len() <= $payload.len(), "a frame grew");
            assert!(
                $read(&bytes).as_ref() == Ok(&frame),
                "{frame:?} reads differently when written"
            );
        }
    };
}

/// A whole frame: its header decides how the payload is read. No input may panic, and none may make
/// a decoder believe in more than its bytes hold.
pub fn frame(data: &[u8]) {
    let Some((head, payload)) = data.split_first_chunk::<HEADER_LEN>() else { return };
    let Ok(header) = Header::decode(head) else { return };
    // A fuzzer cannot guess checksums; whether the payload passes is not what is tried here.
    let _ = header.check(payload, Checksums::Xxh3);
    self::payload(header.kind, &payload[..payload.len().min(header.len)]);
}

/// The payload of a frame of this kind.
pub fn payload(kind: Kind, payload: &[u8]) {
    match kind {
        Kind::Hello => same_again!(Hello::decode, payload),
        Kind::Batch => {
            batch(payload, false);
            batch(payload, true);
        }
        Kind::Supply => supply(payload),
        Kind::Claim => {
            same_again!(ClaimRequest::decode, payload);
            let claimed = ClaimRequest::decode(payload).map_or(0, |claim| claim.tokens.len());
            assert!(claimed <= MAX_CLAIM_DIGESTS);
        }
        Kind::ClaimReply => same_again!(ClaimReply::decode, payload),
        Kind::Fetch => {
            same_again!(FetchRequest::decode, payload);
            let wanted = FetchRequest::decode(payload).map_or(0, |fetch| fetch.wanted.len());
            assert!(wanted <= MAX_FETCH_DIGESTS);
        }
        Kind::FetchReply => {
            if let Ok(reply) = FetchReplyView::decode(payload) {
                let present = reply.states.iter().filter(|state| **state == FETCH_PRESENT).count();
                assert_eq!(reply.pages.len(), present * 4096);
            }
        }
        Kind::Forget => same_again!(Forget::decode, payload),
        Kind::Revoke => same_again!(Revoke::decode, payload),
        Kind::HoldBack => same_again!(HoldBack::decode, payload),
        Kind::RdmaOffer => same_again!(RdmaOffer::decode, payload),
        Kind::RdmaReady => same_again!(RdmaReady::decode, payload),
        Kind::Lease => {
            same_again!(FetchRequest::decode, payload);
            let wanted = FetchRequest::decode(payload).map_or(0, |lease| lease.wanted.len());
            assert!(wanted <= MAX_FETCH_DIGESTS);
        }
        Kind::LeaseReply => same_again!(LeaseReply::decode, payload),
        Kind::LeaseEnd => same_again!(LeaseEnd::decode, payload),
        _ => {
            same_again!(|bytes: &[u8]| FromSource::decode(kind, bytes), payload);
            same_again!(|bytes: &[u8]| FromTarget::decode(kind, bytes), payload);
        }
    }
}

fn batch(payload: &[u8], is_chained: bool) {
    let decode = if is_chained { BatchView::decode_chained } else { BatchView::decode };
    let Ok(view) = decode(payload) else { return };
    let (mut raw, mut references, mut similar) = (0, 0, 0);
    for run in view.runs() {
        assert!(run.count > 0 && run.first.checked_add(run.count).is_some());
        match run.kind {
            RunKind::Zero => {}
            RunKind::Raw | RunKind::Delta => raw += run.count as usize,
            RunKind::Reference => references += run.count as usize,
            RunKind::Similar => {
                references += run.count as usize;
                similar += run.count as usize;
            }
        }
    }
    assert_eq!((view.similar_pages, view.similar().count()), (similar, similar));
    assert_eq!((raw, references), (view.raw_pages, view.references()));
    assert!(raw + references <= MAX_BATCH_PAGES);
    for index in 0..view.references() {
        let _ = view.reference(index);
    }
    assert!(view.is_packed() || view.data.len() == (raw + similar) * 4096);
    let noise = (0..raw + similar).filter(|at| view.noise.has(*at)).count();
    assert!(noise == view.noise.pages() && noise * 4096 <= view.data.len());
    assert!(!matches!(view.codec, Codec::Stream(number) if number >= 8));
    assert!(view.is_packed() || is_chained || similar == 0);
}

fn supply(payload: &[u8]) {
    let Ok(view) = SupplyView::decode(payload) else { return };
    assert_eq!(view.entries().count(), view.pages());
    assert!(view.pages() <= MAX_BATCH_PAGES);
    assert!(view.zstd || view.data.len() == view.pages() * 4096);
}

/// Good frames of every kind.
pub fn samples() -> Vec<(&'static str, Vec<u8>)> {
    let holder = Holder { host: 7, session: 9 };
    let mut all = Vec::new();
    let mut add = |name, kind, payload: &[u8]| {
        let mut frame = Vec::new();
        put_frame(kind, payload, &mut frame);
        all.push((name, frame));
    };
    let session = |asks, deltas, similar| Role::Session {
        session: 3,
        generation: 4,
        migration_id: "mig-3".to_owned(),
        asks,
        deltas,
        similar,
    };
    for (name, role) in [
        ("hello-session", session(false, false, false)),
        ("hello-session-that-asks", session(true, false, false)),
        ("hello-session-with-deltas", session(false, true, false)),
        ("hello-session-with-similar-pages", session(true, true, true)),
        ("hello-neighbour", Role::Neighbour),
        ("hello-accepted", Role::Accepted),
        ("hello-reader", Role::Reader),
        ("hello-console", Role::Console { migration_id: "mig-7".into() }),
        ("hello-domain", Role::Domain { migration_id: "mig-7".into() }),
        ("hello-disk", Role::Disk { migration_id: "mig-7".into() }),
    ] {
        let mut payload = Vec::new();
        Hello { host_id: 1, role }.encode(&mut payload);
        add(name, Kind::Hello, &payload);
    }
    add("batch", Kind::Batch, &good_batch(holder));
    add("batch-with-a-delta", Kind::Batch, &batch_with_a_delta());
    add("batch-of-lz4", Kind::Batch, &batch_with_noise(Codec::Lz4));
    add("batch-of-a-stream", Kind::Batch, &batch_with_noise(Codec::Stream(5)));
    add("batch-with-digests", Kind::Batch, &batch_with_digests());
    add("batch-with-a-similar-page", Kind::Batch, &batch_with_a_similar_page(holder));
    let mut payload = Vec::new();
    encode_supply(&[Lost { seq: 1, index: 2 }], false, 4096, &mut payload);
    payload.extend_from_slice(&[5; 4096]);
    add("supply", Kind::Supply, &payload);
    for (name, frame) in [
        ("stream", FromSource::Stream { boundary: true, bytes: vec![1, 2, 3] }),
        ("ram-start", FromSource::RamStart(vec![4; 40])),
        ("ram-end", FromSource::RamEnd),
        ("fallback", FromSource::Fallback { last: Some((1, 2)) }),
        ("ask", FromSource::Ask(Ask { number: 1, digests: vec![Digest([1; 16]); 2] })),
        ("go", FromSource::Go),
        ("abort", FromSource::Abort("no".to_owned())),
    ] {
        let mut payload = Vec::new();
        let kind = frame.encode(&mut payload);
        add(name, kind, &payload);
    }
    for (name, frame) in [
        ("ack", FromTarget::Ack(Ack { received: 8, resolved: vec![1, 5, 7], waited: None })),
        (
            "missing",
            FromTarget::Missing(vec![Lost { seq: 1, index: 2 }, Lost { seq: 3, index: 4 }]),
        ),
        ("return-path", FromTarget::ReturnPath(vec![0, 2, 0, 4, 0, 0, 0, 1])),
        ("loaded", FromTarget::Loaded(Some([3; 32]))),
        ("present", FromTarget::Present(Present { number: 1, holders: vec![Some(holder), None] })),
        ("running", FromTarget::Running),
    ] {
        let mut payload = Vec::new();
        let kind = frame.encode(&mut payload);
        add(name, kind, &payload);
    }
    neighbours(holder, &mut add);
    readers(&mut add);
    all
}

fn good_batch(holder: Holder) -> Vec<u8> {
    let mut head = BatchHead::default();
    (0..5).for_each(|page| head.zero(0, page));
    head.raw(0, 5);
    head.raw(0, 6);
    assert!(head.reference(1, 0, Digest([8; 16]), holder));
    assert!(head.reference(1, 1, Digest([9; 16]), Holder { host: 8, session: 10 }));
    let mut payload = Vec::new();
    head.encode(12, Codec::Plain, Digests::Root(Digest([1; 16])), 8192, &mut payload);
    payload.extend_from_slice(&[6; 8192]);
    payload
}

fn batch_with_digests() -> Vec<u8> {
    let mut head = BatchHead::default();
    head.raw(0, 5);
    let mut payload = Vec::new();
    head.encode(15, Codec::Plain, Digests::Sent(&[Digest([1; 16])]), 4096, &mut payload);
    payload.extend_from_slice(&[6; 4096]);
    payload
}

fn batch_with_noise(codec: Codec) -> Vec<u8> {
    let mut head = BatchHead::default();
    head.raw(0, 5);
    head.raw(0, 6);
    let mut state = 1_u64;
    let noise = std::array::from_fn(|_| {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (state >> 56) as u8
    });
    head.noise = Noise::among([&noise, &[6; 4096]].into_iter());
    let mut payload = Vec::new();
    head.encode(16, codec, Digests::None, 9 + 4096, &mut payload);
    payload.extend_from_slice(&[6; 9]);
    payload.extend_from_slice(&noise);
    payload
}

fn batch_with_a_delta() -> Vec<u8> {
    let mut head = BatchHead::default();
    head.delta(0, 5);
    let mut payload = Vec::new();
    head.encode(13, Codec::Zstd, Digests::Root(Digest([1; 16])), 9, &mut payload);
    payload.extend_from_slice(&[6; 9]);
    payload
}

fn batch_with_a_similar_page(holder: Holder) -> Vec<u8> {
    let mut head = BatchHead::default();
    assert!(head.similar(0, 5, Digest([7; 16]), (Digest([8; 16]), holder)));
    let mut payload = Vec::new();
    head.encode(14, Codec::Zstd, Digests::None, 9, &mut payload);
    payload.extend_from_slice(&[6; 9]);
    payload
}

fn neighbours(holder: Holder, add: &mut impl FnMut(&'static str, Kind, &[u8])) {
    let mut payload = Vec::new();
    let digests = vec![Digest([1; 16]), Digest([2; 16])];
    ClaimRequest { request: 1, crossing: 2, claimant: holder, tokens: digests }
        .encode(&mut payload);
    add("claim", Kind::Claim, &payload);
    payload.clear();
    ClaimReply { request: 1, answers: vec![None, Some(holder)] }.encode(&mut payload);
    add("claim-reply", Kind::ClaimReply, &payload);
    payload.clear();
    FetchRequest { request: 2, wanted: vec![(Digest([1; 16]), 3), (Digest([2; 16]), 4)] }
        .encode(&mut payload);
    add("fetch", Kind::Fetch, &payload);
    payload.clear();
    let states = vec![FETCH_PENDING, FETCH_PRESENT, FETCH_ABSENT];
    FetchReplyHead { request: 2, states }.encode(&mut payload);
    payload.extend_from_slice(&[7; 4096]);
    add("fetch-reply", Kind::FetchReply, &payload);
    payload.clear();
    Forget { crossing: 2, claims: vec![(Digest([1; 16]), holder)] }.encode(&mut payload);
    add("forget", Kind::Forget, &payload);
    payload.clear();
    Revoke { session: 9 }.encode(&mut payload);
    add("revoke", Kind::Revoke, &payload);
    payload.clear();
    HoldBack { millis: 250 }.encode(&mut payload);
    add("hold-back", Kind::HoldBack, &payload);
}

fn readers(add: &mut impl FnMut(&'static str, Kind, &[u8])) {
    let end = RdmaEnd { gid: [3; 16], qpn: 17, psn: 5, mtu: 4096, reads: 16 };
    let region = ArenaRegion { base: 0x7f00_0000_0000, slots: 8192, key: 0x1a2b };
    let mut payload = Vec::new();
    RdmaOffer { request: 1, end }.encode(&mut payload);
    add("rdma-offer", Kind::RdmaOffer, &payload);
    payload.clear();
    RdmaReady { request: 1, arena: Ok((end, vec![region])) }.encode(&mut payload);
    add("rdma-ready", Kind::RdmaReady, &payload);
    payload.clear();
    RdmaReady { request: 1, arena: Err("no device".to_owned()) }.encode(&mut payload);
    add("rdma-refused", Kind::RdmaReady, &payload);
    payload.clear();
    FetchRequest { request: 2, wanted: vec![(Digest([1; 16]), 3), (Digest([2; 16]), 4)] }
        .encode(&mut payload);
    add("lease", Kind::Lease, &payload);
    payload.clear();
    let slot = LeaseAnswer::Slot { region: 0, slot: 9 };
    let answers = vec![slot, LeaseAnswer::Pending, LeaseAnswer::Absent, LeaseAnswer::Fetch];
    LeaseReply { request: 2, answers }.encode(&mut payload);
    add("lease-reply", Kind::LeaseReply, &payload);
    payload.clear();
    LeaseEnd { request: 2, mismatches: vec![Digest([2; 16])] }.encode(&mut payload);
    add("lease-end", Kind::LeaseEnd, &payload);
}
