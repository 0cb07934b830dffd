//! For any input and any cuts, a carrier's output equals its input.

use std::iter::repeat;
use std::sync::LazyLock;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rackferry_migrator_protocol::carried::{PieceError, QUEUE_PIECES, Reassembly, Splitter};
use rackferry_migrator_protocol::nbd;
use rackferry_migrator_protocol::stream::{PAGE_SIZE, synthetic};

use crate::support::captures;
use crate::support::fuzzing::carry;

/// Packets with so many pages each.
fn multifd(packets: &[u32], flags: u32) -> Vec<u8> {
    let mut out = 0x1122_3344_u32.to_be_bytes().to_vec();
    out.resize(64, 0);
    for &pages in packets {
        let mut packet = [0x1122_3344, 1, flags, 128, pages].map(u32::to_be_bytes).concat();
        packet.resize(64, 0);
        packet.extend(b"pc.ram");
        packet.resize(320, 0);
        packet.extend((0..128_u64).flat_map(|page| (page * 8192).to_be_bytes()));
        packet.extend((0..pages).flat_map(|page| [page as u8; PAGE_SIZE]));
        out.extend(packet);
    }
    out
}

/// A delta, a barrier, so many pages of zeros, and a page.
fn records(zeros: u64) -> Vec<u8> {
    let mut out = synthetic::opening("pc", &[("pc.ram", 16 << 30)]);
    out.extend(b"\x02\0\0\0\x01\0\0\0\0\0\0\0\x40\x06pc.ram\x01\0\x03abc\0\0\0\0\0\0\x02\0");
    for page in 1..=zeros {
        out.extend((page << 12 | 0x22).to_be_bytes());
        out.push(0);
    }
    [&out[..], &0x28_u64.to_be_bytes(), &[7; PAGE_SIZE]].concat()
}

/// A handshake, and writes of so many bytes at these offsets.
fn mirror(writes: &[(u64, u64)]) -> Vec<u8> {
    let mut out =
        b"\0\0\0\x03IHAVEOPT\0\0\0\x08\0\0\0\0IHAVEOPT\0\0\0\x07\0\0\0\x09\0\0\0\x03vda\0\0"
            .to_vec();
    for &(offset, length) in writes {
        for command in [nbd::WRITE_ZEROES, nbd::WRITE] {
            out.extend(nbd::Request { command, cookie: 7, offset, length }.encode());
        }
        out.extend((0..length).map(|at| (at / 9000) as u8));
    }
    out
}

#[test]
fn blocks_are_cut_by_their_place_on_the_disk() {
    let blocks = |writes| carry(&mirror(writes), repeat((30_001, false))).0;
    assert_eq!(blocks(&[(0, 512), (1 << 45, 4096), (8192, 4 << 20)]), 1025);
    assert_eq!(blocks(&[(512, 4096), (512, 8192)]), 1);
    let handshake = mirror(&[]);
    assert_eq!(nbd::export(&handshake), Some("vda"));
    assert!((0..handshake.len()).all(|end| nbd::export(&handshake[..end]).is_none()));
}

static INPUTS: LazyLock<Vec<Vec<u8>>> = LazyLock::new(|| {
    let real = captures::all().into_iter().map(|capture| capture.main[..100_000].to_vec());
    real.chain([multifd(&[3, 0, 9], 1), records(500), b"\x16\x03\x01".repeat(999), b"QEV".into()])
        .chain([mirror(&[(0, 100), (512, 20_000), (u64::MAX - 4095, 30_000)])])
        .collect()
});

#[test]
fn every_page_is_found() {
    let cuts = || repeat((300_001, false));
    for capture in captures::all() {
        assert_eq!(
            carry(&capture.main, cuts()).0 as u64,
            capture.counts()["pages"],
            "{}",
            capture.case.name
        );
    }
    assert_eq!(carry(&multifd(&[128, 0, 5], 1), cuts()).0, 133);
    assert_eq!(carry(&multifd(&[128, 0, 5], 4), cuts()).0, 0, "compressed");
    let (pages, layouts) = carry(&records(100_000), cuts());
    assert!(pages == 1 && layouts < 101_000, "{pages} {layouts}");
}

#[test]
fn a_flush_costs_only_the_page_that_it_cuts() {
    assert_eq!(carry(&multifd(&[100], 0), repeat((100_000, true))).0, 96);
}

#[test]
fn a_wrong_page_or_too_many_pieces_never_reach_qemu() {
    let (mut layout, mut reassembly) = (Vec::new(), Reassembly::default());
    Splitter::default().cut(&records(0), true, &mut layout);
    (0..=QUEUE_PIECES).for_each(|_| reassembly.open(&layout).unwrap());
    assert_eq!(reassembly.open(&layout), Err(PieceError::Overrun));
    reassembly.fill(0, 0, &[8; PAGE_SIZE]);
    assert_eq!(reassembly.take().unwrap_err(), PieceError::Checksum(0));
}

#[test]
fn the_numbers_of_pieces_wrap_around() {
    let cuts = std::iter::repeat_n((9, false), 70_000).chain(repeat((9000, false)));
    assert_eq!(carry(&records(70_000), cuts).0, 1);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(1000) })]

    #[test]
    fn the_output_equals_the_input(
        input in 0..INPUTS.len(),
        damage in vec((prop_oneof![0..1500_usize, 0..100_000_usize], any::<u8>()), 0..4),
        cuts in vec((prop_oneof![0..20_usize, 1..9000_usize], any::<bool>()), 0..12),
    ) {
        let mut data = INPUTS[input].clone();
        let len = data.len();
        damage.into_iter().for_each(|(at, byte)| data[at % len] = byte);
        carry(&data, cuts.into_iter().chain([(5000, false)]).cycle());
    }
}
