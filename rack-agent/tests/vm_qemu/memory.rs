//! The memory of real QEMUs, read and written from outside.

use std::fs;
use std::sync::Arc;

use rackferry_agent::spec::Qemu;
use rackferry_dedup_index::DomainKey;
use rackferry_migrator::memory::{GuestMemory, ProcessMemory};
use rackferry_migrator::rack::Rack;
use rackferry_migrator::receiver::Placed;
use rackferry_migrator::receiver::apply::Applier;
use rackferry_migrator::receiver::unpack::Contents;
use rackferry_migrator_protocol::frame::{BatchHead, Codec, Digests, FromSource, Kind};
use rackferry_migrator_protocol::stream::{Item, StreamParser};
use rackferry_test_support::Daemon;
use rackferry_tests::lab::ram::resident;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

use crate::qemus::{qemus, start};

const BYTES: u64 = 256 << 20;
const KEY: [u8; 32] = [3; 32];

/// A QEMU whose guest has not run.
async fn stopped_qemu(qemu: &Qemu, backend: &str) -> (Daemon, GuestMemory) {
    let folder = tempfile::tempdir().unwrap();
    let monitor = folder.path().join("qmp.sock");
    let object = format!("memory-backend-{backend},id=m,size={BYTES}");
    let machine = ["-S", "-machine", "q35,memory-backend=m", "-object", &object];
    let (process, qmp) = start(qemu, &monitor, |command| command.args(machine)).await;
    qmp.run_state().await.unwrap();
    let pidfd = pidfd_open(Pid::from_child(&process), PidfdFlags::empty()).unwrap();
    let memory = ProcessMemory::open(process.id(), pidfd, BYTES).unwrap();
    (process, GuestMemory::Process(memory))
}

#[tokio::test]
async fn memory_of_every_kind_is_read_and_zeroed_without_growing() {
    let expected = GuestMemory::create("expected", BYTES, None).unwrap();
    expected.write_page(700, &[7; 4096]).unwrap();
    let expected = expected.digest_all(&KEY, 1).unwrap();
    for (_, qemu) in qemus() {
        for backend in ["ram", "ram,share=on", "memfd,share=on", "memfd,share=off"] {
            let (stopped, memory) = stopped_qemu(&qemu, backend).await;
            memory.write_pages(699, &[[6; 4096], [7; 4096], [8; 4096]]).unwrap();
            let before = resident(stopped.id()).unwrap();
            memory.zero_pages(0..700).unwrap();
            memory.zero_pages(701..memory.pages()).unwrap();
            assert_eq!(memory.digest_all(&KEY, 2).unwrap(), expected, "{backend}");
            let copy = memory.copy("copy").unwrap();
            assert_eq!(copy.digest_all(&KEY, 2).unwrap(), expected, "{backend}");
            let after = resident(stopped.id()).unwrap();
            assert!(after < before + BYTES / 16, "{backend}: {before} bytes, then {after}");

            drop(stopped);
            assert!(memory.write_page(0, &[1; 4096]).is_err(), "{backend}");
            assert!(memory.read_page(700, &mut [0; 4096]).is_err(), "{backend}");
        }
    }
}

#[tokio::test]
async fn what_the_file_behind_memory_holds_is_read_and_zeroed() {
    for (_, qemu) in qemus() {
        for share in ["on", "off"] {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, [5; 8192]).unwrap();
            file.as_file().set_len(BYTES).unwrap();
            let backend = format!("file,share={share},mem-path={}", file.path().display());
            let (_stopped, memory) = stopped_qemu(&qemu, &backend).await;
            let mut pages = [0; 8192];
            memory.read_pages(0, &mut pages).unwrap();
            assert!(pages == [5; 8192], "share={share}");
            memory.zero_pages(1..memory.pages()).unwrap();
            memory.read_pages(0, &mut pages).unwrap();
            assert!(pages[..4096] == [5; 4096] && pages[4096..] == [0; 4096], "share={share}");
        }
    }
}

/// The stream goes elsewhere than to the process whose memory the session has: its mapping has the
/// right size, and is not the guest's.
#[tokio::test]
async fn nothing_is_placed_where_the_marker_does_not_appear() {
    let Some((_, qemu)) = qemus().pop() else { return };
    let (_stopped, memory) = stopped_qemu(&qemu, "ram").await;
    tokio::time::pause();
    let rack = Arc::new(Rack::new(1, &DomainKey(KEY), 1 << 20, 1 << 20, None));
    let memory = Arc::new(memory);
    let placed = Placed { id: rack.store.add_memory(memory.clone()), memory: memory.clone() };
    let mut applier = Applier::new(1, Some(placed), rack.clone(), Arc::default());
    let (mut theirs, ours) = UnixStream::pair().unwrap();
    applier.qemu = Some(ours.into_split().1);

    let encoded = |frame: FromSource| {
        let mut payload = Vec::new();
        (frame.encode(&mut payload), payload)
    };
    let start = b"QEVM\0\0\0\x03\x07\0\0\0\x03q35".to_vec();
    let section = b"\x01\0\0\0\x01\x03ram\0\0\0\0\0\0\0\x04";
    let head = [&section[..], &(BYTES | 4).to_be_bytes(), b"\x01m", &BYTES.to_be_bytes()].concat();
    let (mut batch, mut payload, page) = (BatchHead::default(), Vec::new(), [9; 4096]);
    batch.raw(0, 700);
    let root = rack.hasher.digest_of_digests(&[rack.hasher.digest(&page)]);
    batch.encode(0, Codec::Plain, Digests::Root(root), page.len(), &mut payload);
    payload.extend_from_slice(&page);
    for (kind, payload) in [
        encoded(FromSource::Stream { boundary: true, bytes: start }),
        encoded(FromSource::RamStart(head)),
        (Kind::Batch, payload),
        encoded(FromSource::RamEnd),
    ] {
        applier.frame(kind, &payload, &mut Contents::default()).await.unwrap();
    }
    applier.flush().await.unwrap();
    drop(applier);

    let (mut stream, mut items) = (Vec::new(), Vec::new());
    theirs.read_to_end(&mut stream).await.unwrap();
    StreamParser::new().parse(&stream, &mut items).unwrap();
    let records = items.iter().filter_map(|item| match item {
        Item::Page { page, .. } => Some(("page", *page)),
        Item::Zero { page, .. } => Some(("zero", *page)),
        _ => None,
    });
    assert_eq!(records.collect::<Vec<_>>(), [("page", 0), ("zero", 0), ("page", 700)]);
    let mut there = page;
    memory.read_page(700, &mut there).unwrap();
    assert!(there == [0; 4096]);
}
