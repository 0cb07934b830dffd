//! References to a silent holder. Virtual time.

use std::ops::Range;
use std::time::Duration;

use futures::future::BoxFuture;
use rackferry_dedup_index::{DomainId, DomainKey, PAGE_SIZE};
use rackferry_migrator_protocol::frame::{
    BatchHead, Codec, Digests, FETCH_ABSENT, FETCH_PRESENT, FromSource, Holder, Kind, Lost,
    MAX_BATCH_PAGES, encode_supply,
};
use tokio::time::Instant;

use super::*;
use crate::limits::{FETCH_TIMEOUT, PENDING_RETRY};
use crate::memory::GuestMemory;
use crate::rack::silent::{self, HOST};
use crate::rack::{Member, Reads};
use crate::receiver::Placed;
use crate::receiver::apply::Applier;
use crate::receiver::apply::tests::{head, take};
use crate::receiver::unpack::Contents;

const REFERENCES: u32 = 8192;

/// The content of a page of the source.
fn content(page: u32) -> [u8; PAGE_SIZE] {
    let mut content = [0; PAGE_SIZE];
    content[..4].copy_from_slice(&(page + 1).to_le_bytes());
    content
}

/// A target session's applier, with that many references to [`HOST`]'s content.
async fn applier(rack: &Arc<Rack>, references: u32) -> Applier {
    let mut applier = waiting(rack, references).await;
    refer(&mut applier, rack, 0, 0..references, HOST).await;
    applier
}

/// A target session's applier that waits for so many pages.
async fn waiting(rack: &Arc<Rack>, pages: u32) -> Applier {
    let bytes = u64::from(pages) * PAGE_SIZE as u64;
    let memory = Arc::new(GuestMemory::create("rackferry-test", bytes, None).unwrap());
    let id = rack.store.add_memory(memory.clone());
    let placed = Placed { memory, id };
    let mut applier = Applier::new(1, Some(placed), rack.clone(), Arc::default());
    let start = b"QEVM\0\0\0\x03\x07\0\0\0\x03q35".to_vec();
    take(&mut applier, FromSource::Stream { boundary: true, bytes: start }).await;
    take(&mut applier, FromSource::RamStart(head(bytes))).await;
    applier
}

/// References to what a neighbour has, in batches from number `seq` on. Gives the next number.
async fn refer(
    applier: &mut Applier,
    rack: &Rack,
    mut seq: u64,
    pages: Range<u32>,
    host: u32,
) -> u64 {
    let holder = Holder { host, session: 9 };
    let mut batch = BatchHead::default();
    for page in pages.clone() {
        let digest = rack.hasher.digest(&content(page));
        assert!(batch.reference(0, page, digest, holder));
        if batch.references() == MAX_BATCH_PAGES || page + 1 == pages.end {
            let mut payload = Vec::new();
            batch.encode(seq, Codec::Plain, Digests::None, 0, &mut payload);
            applier.frame(Kind::Batch, &payload, &mut Contents::default()).await.unwrap();
            batch.clear();
            seq += 1;
        }
    }
    seq
}

/// Looks for contents as a session does, until the source was asked for `count`.
async fn until_asked(applier: &mut Applier, fetches: &mut Fetches, count: usize) -> Vec<Lost> {
    let mut asked = Vec::new();
    loop {
        asked.extend(applier.look(fetches).await.unwrap());
        if asked.len() >= count {
            return asked;
        }
        tokio::select! {
            Some(fetched) = fetches.next() => applier.fetched(&fetched).await.unwrap(),
            () = tokio::time::sleep(PENDING_RETRY), if !applier.wanted.is_idle() => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn references_to_a_silent_holder_take_one_deadline_however_many_they_are() {
    let rack = Arc::new(Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None));
    let _neighbour = silent::of(&rack).await;
    let mut applier = applier(&rack, REFERENCES).await;
    let mut fetches = Fetches::new(rack, Arc::default());
    let start = Instant::now();
    let asked = until_asked(&mut applier, &mut fetches, REFERENCES as usize).await;
    let taken = start.elapsed();
    assert_eq!(asked.len(), REFERENCES as usize, "each of them once");
    assert!(
        taken >= FETCH_TIMEOUT && taken < FETCH_TIMEOUT + Duration::from_millis(100),
        "{taken:?}"
    );
}

/// So does a neighbour whose rack view is late: it has not heard yet that VMs are on their way to
/// this host.
#[tokio::test(start_paused = true)]
async fn references_that_a_neighbour_refuses_are_supplied_by_the_source() {
    let rack = Arc::new(Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None));
    let neighbour = silent::start().await;
    rack.set_members(std::slice::from_ref(&neighbour.member));
    let mut applier = applier(&rack, 2).await;
    let mut fetches = Fetches::new(rack, Arc::default());
    let asked = until_asked(&mut applier, &mut fetches, 2).await;
    assert_eq!(asked.len(), 2, "each of them once");
    let pages: Vec<u8> = asked.iter().flat_map(|lost| content(lost.index)).collect();
    let mut payload = Vec::new();
    encode_supply(&asked, false, pages.len(), &mut payload);
    payload.extend(pages);
    applier.frame(Kind::Supply, &payload, &mut Contents::default()).await.unwrap();
    assert!(take(&mut applier, FromSource::RamEnd).await.is_some(), "no reference is open");
}

#[tokio::test]
async fn a_holder_alone_has_half_of_the_places_and_leaves_room_to_each_other() {
    let rack = Arc::new(Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None));
    let mut fetches = Fetches::new(rack, Arc::default());
    let mut begun = |host| {
        let before = fetches.tasks.len();
        fetches.begin(host, DomainId::SITE, || vec![Default::default()]);
        fetches.tasks.len() - before
    };
    assert_eq!([2, 3, 4, 5, 6].map(&mut begun), [8, 4, 2, 1, 1]);
    assert_eq!(begun(7), 0);
    while fetches.next().await.is_some() {}
    assert!(fetches.has_room(7) && fetches.under_way.values().all(|count| *count == 0));
}

#[tokio::test(start_paused = true)]
async fn a_silent_holder_delays_no_content_of_others() {
    const OTHER: u32 = 3;
    let rack = Arc::new(Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None));
    let (hangs, other) = (silent::start().await, silent::start_as(OTHER).await);
    rack.set_members(&[hangs.member.clone(), other.member.clone()]);
    for host in [HOST, OTHER] {
        assert!(rack.fetch(host, Vec::new()).await.is_some(), "the connection is made");
    }
    hangs.awake.send_replace(false);
    let mut applier = waiting(&rack, REFERENCES + 1).await;
    let mut fetches = Fetches::new(rack.clone(), Arc::default());
    let seq = refer(&mut applier, &rack, 0, 0..REFERENCES, HOST).await;
    assert!(applier.look(&mut fetches).await.unwrap().is_empty());
    refer(&mut applier, &rack, seq, REFERENCES..REFERENCES + 1, OTHER).await;
    // The other one has it no more, and says so.
    let asked = until_asked(&mut applier, &mut fetches, 1).await;
    assert_eq!(asked.iter().map(|lost| lost.seq).collect::<Vec<_>>(), [seq]);
}

/// Reads every second content, and says of every third that it is gone.
#[derive(Debug)]
struct Half;

impl Reads for Half {
    fn read<'a>(
        &'a self,
        rack: &'a Rack,
        holder: &'a Member,
        _: DomainId,
        wanted: &'a mut Vec<(Digest, u64)>,
    ) -> BoxFuture<'a, Fetched> {
        assert_eq!(holder.id.0, HOST);
        let mut fetched = Fetched::default();
        for page in (0..REFERENCES).filter(|page| page % 6 != 1 && page % 6 != 5) {
            let digest = rack.hasher.digest(&content(page));
            let Some(at) = wanted.iter().position(|(wanted, _)| *wanted == digest) else {
                continue;
            };
            wanted.remove(at);
            fetched.wanted.push(digest);
            if page % 2 == 0 {
                fetched.states.push(FETCH_PRESENT);
                fetched.pages.extend(content(page));
            } else {
                fetched.states.push(FETCH_ABSENT);
            }
        }
        Box::pin(std::future::ready(fetched))
    }
}

#[tokio::test(start_paused = true)]
async fn what_cannot_be_read_is_asked_for_over_the_link() {
    let rack = Arc::new(Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None));
    let neighbour = silent::start().await;
    rack.set_members(std::slice::from_ref(&neighbour.member));
    rack.set_reads(Arc::new(Half));
    let mut applier = applier(&rack, 12).await;
    let mut fetches = Fetches::new(rack.clone(), Arc::default());
    // The neighbour has nothing, so all that was not read is the source's to supply.
    let mut asked = until_asked(&mut applier, &mut fetches, 6).await;
    asked.sort_unstable_by_key(|lost| lost.index);
    let asked: Vec<u32> = asked.iter().map(|lost| lost.index).collect();
    assert_eq!(asked, [1, 3, 5, 7, 9, 11]);
    let mut reader = crate::rack::StoreReader::default();
    let digests: Vec<Digest> = (0..12).map(|page| rack.hasher.digest(&content(page))).collect();
    rack.store.read(&rack.hasher, &digests, &mut reader);
    assert_eq!(reader.found(), [0, 2, 4, 6, 8, 10], "what was read is in place");
}
