use super::*;
use proptest::prelude::*;
use std::time::Duration;

fn any_digest() -> impl Strategy<Value = Digest> {
    any::<[u8; 16]>().prop_map(Digest)
}

fn any_holder() -> impl Strategy<Value = Holder> {
    (any::<u32>(), any::<u64>()).prop_map(|(host, session)| Holder { host, session })
}

#[derive(Debug, Clone)]
enum Page {
    Zero,
    Raw(u8),
    Delta(u8),
    Reference(Digest, Holder),
    Similar(Digest, Holder),
}

/// What the whole of a page is that is similar to this content.
fn changed(base: Digest) -> Digest {
    Digest(base.0.map(|byte| !byte))
}

fn any_page() -> impl Strategy<Value = Page> {
    prop_oneof![
        Just(Page::Zero),
        any::<u8>().prop_map(Page::Raw),
        any::<u8>().prop_map(Page::Delta),
        (any_digest(), any_holder()).prop_map(|(d, h)| Page::Reference(d, h)),
        (any_digest(), any_holder()).prop_map(|(d, h)| Page::Similar(d, h)),
    ]
}

proptest! {
    #[test]
    fn a_batch_comes_back_page_by_page(
        pages in prop::collection::vec((0u16..3, 0u32..50, any_page()), 0..MAX_BATCH_PAGES),
        seq: u64, root in prop::option::of(any_digest()), are_sent: bool,
        packed in prop::sample::select(vec![Codec::Zstd, Codec::Lz4, Codec::Stream(0), Codec::Stream(7)]),
    ) {
        let (mut head, mut data) = (BatchHead::default(), Vec::new());
        for (block, page, kind) in &pages {
            match kind {
                Page::Zero => head.zero(*block, *page),
                Page::Raw(fill) => { head.raw(*block, *page); data.extend_from_slice(&[*fill; 4096]); }
                Page::Delta(fill) => { head.delta(*block, *page); data.extend_from_slice(&[*fill; 4096]); }
                Page::Reference(d, h) => assert!(head.reference(*block, *page, *d, *h)),
                Page::Similar(d, h) => assert!(head.similar(*block, *page, changed(*d), (*d, *h))),
            }
        }
        let deltas = pages.iter().any(|(_, _, kind)| matches!(kind, Page::Delta(_)));
        let similar = pages.iter().any(|(_, _, kind)| matches!(kind, Page::Similar(..)));
        let mut payload = Vec::new();
        let sent: Vec<Digest> = (0..head.raw_pages()).map(|n| Digest([n as u8; 16])).collect();
        let (root, digests) = match root {
            Some(root) => (Some(root), Digests::Root(root)),
            None if are_sent => (None, Digests::Sent(&sent)),
            None => (None, Digests::None),
        };
        // What is compressed is not looked into.
        let codec = if deltas || similar { packed } else { Codec::Plain };
        head.encode(seq, codec, digests, data.len(), &mut payload);
        payload.extend_from_slice(&data);

        let decoded = BatchView::decode(&payload);
        if deltas && root.is_none() {
            prop_assert_eq!(decoded.err(), Some(FrameError::Delta));
            return Ok(());
        }
        let view = decoded.expect("our own batch");
        prop_assert_eq!((view.seq, view.root, view.codec), (seq, root, codec));
        let are_sent = matches!(digests, Digests::Sent(_));
        prop_assert_eq!(view.raw_digests().map(Iterator::collect), are_sent.then_some(sent));
        let (mut raw, mut reference, mut got) = (0, 0, Vec::new());
        let mut whole = view.similar();
        for run in view.runs() {
            for page in run.first..run.first + run.count {
                got.push((run.block, page, match run.kind {
                    RunKind::Zero => Page::Zero,
                    RunKind::Raw => { raw += 1; Page::Raw(view.data[(raw - 1) * 4096]) }
                    RunKind::Delta => { raw += 1; Page::Delta(view.data[(raw - 1) * 4096]) }
                    RunKind::Reference => {
                        reference += 1;
                        let (d, h) = view.reference(reference - 1);
                        Page::Reference(d, h)
                    }
                    RunKind::Similar => {
                        reference += 1;
                        let (d, h) = view.reference(reference - 1);
                        prop_assert_eq!(whole.next(), Some(changed(d)));
                        Page::Similar(d, h)
                    }
                }));
            }
        }
        prop_assert_eq!(format!("{got:?}"), format!("{pages:?}"));
    }

    #[test]
    fn no_payload_makes_a_decoder_panic(kind in 0u8..60, bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        if let Ok(kind) = Kind::try_from(kind) {
            let _ = FromSource::decode(kind, &bytes);
            let _ = FromTarget::decode(kind, &bytes);
        }
        let _ = Hello::decode(&bytes);
        let _ = SupplyView::decode(&bytes);
        let _ = ClaimRequest::decode(&bytes);
        let _ = ClaimReply::decode(&bytes);
        let _ = FetchRequest::decode(&bytes);
        let _ = FetchReplyView::decode(&bytes);
        let _ = Forget::decode(&bytes);
        if let Ok(view) = BatchView::decode(&bytes) {
            std::hint::black_box(view.runs().count());
            (0..view.references()).for_each(|i| { std::hint::black_box(view.reference(i)); });
        }
    }

    #[test]
    fn a_damaged_batch_is_refused_or_decoded_but_never_panics(
        flips in prop::collection::vec((0usize..5000, any::<u8>()), 1..6),
    ) {
        let mut head = BatchHead::default();
        head.zero(0, 7);
        head.raw(0, 8);
        assert!(head.reference(1, 9, Digest([3; 16]), Holder { host: 1, session: 2 }));
        let mut payload = Vec::new();
        head.encode(1, Codec::Plain, Digests::Root(Digest([9; 16])), 4096, &mut payload);
        payload.extend_from_slice(&[5; 4096]);
        for (at, with) in flips {
            let n = payload.len();
            payload[at % n] ^= with;
        }
        if let Ok(view) = BatchView::decode(&payload) {
            std::hint::black_box(view.runs().count());
            (0..view.references()).for_each(|i| { std::hint::black_box(view.reference(i)); });
        }
    }

    #[test]
    fn neighbour_frames_come_back(
        request: u64, crossing: u64, claimant in any_holder(),
        digests in prop::collection::vec(any_digest(), 0..MAX_CLAIM_DIGESTS),
        answers in prop::collection::vec(prop::option::of(any_holder()), 0..MAX_CLAIM_DIGESTS),
    ) {
        let mut out = Vec::new();
        let claim = ClaimRequest { request, crossing, claimant, tokens: digests.clone() };
        claim.encode(&mut out);
        prop_assert_eq!(ClaimRequest::decode(&out), Ok(claim));
        out.clear();
        let reply = ClaimReply { request, answers };
        reply.encode(&mut out);
        prop_assert_eq!(ClaimReply::decode(&out), Ok(reply));
        out.clear();
        let wanted = digests.iter().take(MAX_FETCH_DIGESTS).map(|d| (*d, crossing)).collect();
        let fetch = FetchRequest { request, wanted };
        fetch.encode(&mut out);
        prop_assert_eq!(FetchRequest::decode(&out), Ok(fetch));
        out.clear();
        let forget = Forget { crossing, claims: digests.iter().map(|d| (*d, claimant)).collect() };
        forget.encode(&mut out);
        prop_assert_eq!(Forget::decode(&out), Ok(forget));
    }
}

#[test]
fn session_frames_come_back() {
    for frame in [
        FromSource::Stream { boundary: true, bytes: vec![1, 2, 3] },
        FromSource::RamStart(vec![4; 40]),
        FromSource::RamEnd,
        FromSource::Fallback { last: Some((3, 4)) },
        FromSource::Fallback { last: None },
        FromSource::Urgent(true),
        FromSource::Urgent(false),
        FromSource::Go,
        FromSource::Disks(vec![512, 1 << 40]),
        FromSource::DiskWrite(DiskWrite { epoch: 1, disk: 2, offset: 3, data: DiskData::Zeros(4) }),
        FromSource::DiskWrite(DiskWrite {
            epoch: 1,
            disk: 2,
            offset: 3,
            data: DiskData::Bytes(vec![4]),
        }),
        FromSource::Devices(vec![1, 2]),
        FromSource::Patches(vec![1, 2]),
        FromSource::Checkpoint(7),
        FromSource::Abort("no room".into()),
    ] {
        let mut out = Vec::new();
        let kind = frame.encode(&mut out);
        assert_eq!(FromSource::decode(kind, &out), Ok(frame));
    }
    for frame in [
        FromTarget::Ack(Ack { received: 9, resolved: vec![7, 5], waited: None }),
        FromTarget::Ack(Ack {
            received: 9,
            resolved: vec![7, 5],
            waited: Some(Duration::from_micros(7)),
        }),
        FromTarget::Missing(vec![Lost { seq: 4, index: 2 }]),
        FromTarget::ReturnPath(vec![0, 2]),
        FromTarget::Loaded(None),
        FromTarget::Loaded(Some([8; 32])),
        FromTarget::Present(Present {
            number: 3,
            holders: vec![
                Some(Holder { host: 1, session: 0 }),
                None,
                Some(Holder { host: 1, session: 0 }),
            ],
        }),
        FromTarget::Running,
        FromTarget::Patchable(vec![0, 3]),
        FromTarget::Checkpointed(7),
        FromTarget::Abort("QEMU died".into()),
    ] {
        let mut out = Vec::new();
        let kind = frame.encode(&mut out);
        assert_eq!(FromTarget::decode(kind, &out), Ok(frame));
    }
}

#[test]
fn hello_of_another_version_is_refused_by_name() {
    let role = Role::Session {
        session: 1,
        generation: 2,
        migration_id: "m-1".into(),
        asks: true,
        deltas: true,
        similar: true,
    };
    let hello = Hello { host_id: 4, role };
    let mut out = Vec::new();
    hello.encode(&mut out);
    assert_eq!(Hello::decode(&out), Ok(hello));
    out[0] = 9;
    assert_eq!(Hello::decode(&out), Err(FrameError::Version { theirs: 9 }));
}

#[test]
fn a_header_is_checked_before_its_length_is_believed() {
    let mut frame = Vec::new();
    put_frame(Kind::Stream, b"abc", &mut frame);
    let head: [u8; HEADER_LEN] = frame[..HEADER_LEN].try_into().expect("header");
    let header = Header::decode(&head).expect("our own header");
    assert_eq!((header.kind, header.len), (Kind::Stream, 3));
    assert_eq!(header.check(b"abc", Checksums::Xxh3), Ok(()));
    let damaged = Err(FrameError::Checksum { kind: Kind::Stream });
    assert_eq!(header.check(b"abd", Checksums::Xxh3), damaged);
    assert_eq!(header.check(b"abc", Checksums::None), Err(FrameError::Reserved));

    let mut long = head;
    long[8..12].copy_from_slice(&(MAX_PAYLOAD as u32 + 1).to_le_bytes());
    assert_eq!(Header::decode(&long), Err(FrameError::TooLong(MAX_PAYLOAD + 1)));
    let mut unknown = head;
    unknown[4] = 200;
    assert_eq!(Header::decode(&unknown), Err(FrameError::Kind(200)));
    let mut foreign = head;
    foreign[0] = 0;
    assert!(matches!(Header::decode(&foreign), Err(FrameError::Magic(_))));
}

#[test]
fn lengths_that_no_payload_can_hold_are_refused_before_allocation() {
    let mut claim = Vec::new();
    ClaimRequest {
        request: 1,
        crossing: 2,
        claimant: Holder { host: 1, session: 1 },
        tokens: vec![],
    }
    .encode(&mut claim);
    let n = claim.len();
    claim[n - 4..].copy_from_slice(&u32::MAX.to_le_bytes());
    assert!(matches!(ClaimRequest::decode(&claim), Err(FrameError::Short { .. })));
}

#[test]
fn an_answer_names_at_most_255_holders_and_says_of_the_rest_that_they_have_nothing() {
    let holder = |host| Some(Holder { host, session: 0 });
    let mut out = Vec::new();
    Present { number: 1, holders: (0..256).map(holder).collect() }.encode(&mut out);
    let read = Present::decode(&out).expect("our own answer");
    assert_eq!((read.holders[254], read.holders[255]), (holder(254), None));
    out.truncate(4);
    out.extend_from_slice(&[0, 0, 0, 0, 1, 0, 0, 0, 1]);
    assert!(Present::decode(&out).is_err(), "a place outside of the table");
}

#[test]
fn a_batch_names_at_most_256_holders() {
    let mut head = BatchHead::default();
    for n in 0..256 {
        assert!(head.reference(0, n, Digest([0; 16]), Holder { host: n, session: 0 }));
    }
    assert!(!head.reference(0, 256, Digest([0; 16]), Holder { host: 256, session: 0 }));
    assert!(head.references() == 256);
}

#[test]
fn a_supply_comes_back() {
    let lost = [Lost { seq: 3, index: 1 }, Lost { seq: 4, index: 0 }];
    let mut out = Vec::new();
    encode_supply(&lost, false, 2 * 4096, &mut out);
    out.extend_from_slice(&[1; 2 * 4096]);
    let view = SupplyView::decode(&out).expect("our own supply");
    assert_eq!(view.entries().collect::<Vec<_>>(), lost);
    out.pop();
    assert!(SupplyView::decode(&out).is_err());
}

#[test]
fn only_a_chained_batch_may_have_uncompressed_similar_pages() {
    let (mut head, mut payload) = (BatchHead::default(), Vec::new());
    assert!(head.similar(0, 5, Digest([7; 16]), (Digest([8; 16]), Holder { host: 1, session: 2 })));
    head.encode(1, Codec::Plain, Digests::None, 4096, &mut payload);
    payload.extend_from_slice(&[0; 4096]);
    assert_eq!(BatchView::decode(&payload).err(), Some(FrameError::Delta));
    assert_eq!(BatchView::decode_chained(&payload).map(|view| view.similar_pages), Ok(1));
}

#[test]
fn codecs_and_noise_that_cannot_be_are_refused() {
    let refused = |codec, noise: u8, data: usize, change: fn(&mut [u8])| {
        let (mut head, mut payload) = (BatchHead::default(), Vec::new());
        (0..2).for_each(|page| head.raw(0, page));
        head.encode(1, codec, Digests::None, data, &mut payload);
        payload[8] |= 16;
        payload.splice(48..48, [noise].into_iter().chain([0; 31]));
        payload.resize(payload.len() + data, 0);
        change(&mut payload);
        match BatchView::decode(&payload) {
            Ok(_) => None,
            Err(FrameError::Value { field, .. }) => Some(field),
            Err(other) => panic!("{other}"),
        }
    };
    assert_eq!(refused(Codec::Lz4, 0b10, 4100, |_| ()), None);
    assert_eq!(refused(Codec::Lz4, 0b100, 4100, |_| ()), Some("pages of noise"));
    assert_eq!(refused(Codec::Lz4, 0b11, 4100, |_| ()), Some("pages of noise"));
    assert_eq!(refused(Codec::Plain, 0b1, 8192, |_| ()), Some("pages of noise"));
    assert_eq!(refused(Codec::Stream(8), 0, 9, |_| ()), Some("codec"));
    assert_eq!(refused(Codec::Lz4, 0, 9, |payload| payload[9] = 3), Some("codec"));
    assert_eq!(refused(Codec::Plain, 0, 8192, |payload| payload[9] = 1), Some("codec"));
}
