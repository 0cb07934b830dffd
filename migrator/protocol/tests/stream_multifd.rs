//! Captured multifd migrations of real QEMUs.

use std::collections::BTreeMap;

use proptest::prelude::*;
use rackferry_migrator_protocol::stream::{ChannelParser, Item, PAGE_SIZE, PageId, StreamParser};

use crate::support::{captures::folder, qemu::SHADOWED};

/// By interval. QEMU 7.2 may repeat the last page of a packet on another channel.
type Pages = BTreeMap<(PageId, u32), Vec<Vec<u8>>>;

fn file(qemu: &str, kind: &str) -> Vec<u8> {
    let packed = std::fs::read(folder().join(format!("qemu-{qemu}-multifd.{kind}.zst"))).unwrap();
    zstd::decode_all(&packed[..]).unwrap()
}

/// Returns the last interval.
fn read(
    bytes: &[u8],
    step: usize,
    pages: &mut Pages,
    mut parse: impl FnMut(&[u8], &mut Vec<Item>) -> usize,
) -> u32 {
    let (mut buf, mut interval) = (Vec::new(), 0);
    for part in bytes.chunks(step) {
        buf.extend_from_slice(part);
        let mut items = Vec::new();
        let used = parse(&buf, &mut items);
        assert_eq!(items[0], Item::Interval(interval));
        for item in items {
            let content = match item {
                Item::Page { at, .. } => buf[at..at + PAGE_SIZE].to_vec(),
                Item::Zero { .. } => vec![0; PAGE_SIZE],
                Item::Interval(next) => {
                    interval = next;
                    continue;
                }
                _ => continue,
            };
            pages.entry((item.page().unwrap(), interval)).or_default().push(content);
        }
        buf.drain(..used);
    }
    interval
}

#[test]
fn the_latest_interval_of_each_page_gives_the_memory_of_the_source() {
    for qemu in ["7.2", "10.0", "10.0-as-7.2"] {
        for step in [61, 4099, 1 << 20] {
            let (mut main, mut pages) = (StreamParser::with_channels(), Pages::new());
            let last = read(&file(qemu, "main"), step, &mut pages, |buf, items| {
                main.parse(buf, items).unwrap()
            });
            for channel in ["channel0", "channel1"] {
                let mut parser = ChannelParser::new(main.blocks().clone());
                let own = read(&file(qemu, channel), step, &mut pages, |buf, items| {
                    parser.parse(buf, items).unwrap()
                });
                assert_eq!(own, last, "{qemu}");
            }
            assert!(pages.keys().all(|(_, interval)| (1..last).contains(interval)), "{qemu}");
            assert_eq!(pages.values().any(|copies| copies.len() > 1), qemu == "7.2");
            let block = main.blocks().find(b"pc.ram").unwrap();
            for (page, content) in (0..).zip(file(qemu, "memory").chunks(PAGE_SIZE)) {
                let id = PageId { block, page };
                let (_, sent) = pages.range((id, 0)..(id, last)).next_back().unwrap();
                assert!(
                    sent.iter().all(|copy| copy == content)
                        || SHADOWED.contains(&(page as usize * PAGE_SIZE)),
                    "{qemu}: {page}"
                );
            }
        }
    }
}

proptest! {
    #[test]
    fn a_damaged_channel_names_only_pages_that_exist(at in 0..3000_usize, byte: u8) {
        let mut main = StreamParser::with_channels();
        main.parse(&file("10.0", "main"), &mut Vec::new()).unwrap();
        let (mut bytes, mut items) = (file("10.0", "channel0"), Vec::new());
        bytes[at] = byte;
        let _ = ChannelParser::new(main.blocks().clone()).parse(&bytes, &mut items);
        for PageId { block, page } in items.iter().filter_map(Item::page) {
            prop_assert!(page < main.blocks().get(block).unwrap().pages());
        }
    }
}
