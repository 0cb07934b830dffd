//! Storing, leasing and reading contents of the arena.

use rackferry_dedup_index::DomainKey;

use super::*;
use crate::limits::KEPT_PAGES;
use crate::memory::GuestMemory;

const ID: LeaseId = LeaseId { reader: 1, request: 1 };
/// Pages of the arena that neighbours read.
const SLOTS: u32 = 8;

struct Host {
    store: ContentStore,
    hasher: PageHasher,
    reader: StoreReader,
}

fn page(number: u32) -> [u8; PAGE_SIZE] {
    let mut page = [0; PAGE_SIZE];
    page[..4].copy_from_slice(&(number + 1).to_le_bytes());
    page
}

impl Host {
    fn new() -> Self {
        let hasher = PageHasher::new(&DomainKey([3; 32]));
        let store = ContentStore::with_ceiling(16 << 20).with_scans(1 << 20).with_arena(SLOTS);
        Self { store, hasher, reader: StoreReader::default() }
    }

    fn digest(&self, number: u32) -> Digest {
        self.hasher.digest(&page(number))
    }

    fn keep(&self, numbers: std::ops::Range<u32>) {
        let pages: Vec<_> = numbers.map(page).collect();
        let digests: Vec<_> = pages.iter().map(|page| self.hasher.digest(page)).collect();
        self.store.keep(&digests, &pages).unwrap();
    }

    /// The memory of a guest that has these contents, and its number.
    fn guest(&self, numbers: std::ops::Range<u32>) -> (Arc<GuestMemory>, u32) {
        let bytes = numbers.len() as u64 * PAGE_SIZE as u64;
        let guest = Arc::new(GuestMemory::create("rackferry-test", bytes, None).unwrap());
        let pages: Vec<_> = numbers.map(page).collect();
        guest.write_pages(0, &pages).unwrap();
        (guest.clone(), self.store.add_memory(guest))
    }

    /// What is found of these contents; those that are here are compared.
    fn find<const N: usize>(&mut self, numbers: [u32; N]) -> [Found; N] {
        let digests = numbers.map(|number| self.digest(number));
        self.store.read(&self.hasher, &digests, &mut self.reader);
        for (i, content) in self.reader.found().iter().zip(self.reader.pages()) {
            assert!(*content == page(numbers[*i]), "content {} is another", numbers[*i]);
        }
        std::array::from_fn(|i| self.reader.states()[i])
    }

    fn lease(&mut self, id: LeaseId, numbers: &[u32]) -> Vec<Leased> {
        let digests: Vec<_> = numbers.iter().map(|number| self.digest(*number)).collect();
        let mut out = Vec::new();
        self.store.lease(&self.hasher, id, &digests, &mut self.reader, &mut out).unwrap();
        out
    }

    /// What a device reads there.
    fn slot(&self, slot: u32) -> [u8; PAGE_SIZE] {
        let mut page = [0; PAGE_SIZE];
        self.store.arena_memory().unwrap().read_page(slot.into(), &mut page).unwrap();
        page
    }
}

#[test]
fn the_latest_are_kept_and_the_one_before_is_known_to_be_gone() {
    let mut host = Host::new();
    host.keep(0..10);
    assert_eq!(host.find([3, 11]), [Found::Here, Found::Unknown]);
    host.keep(10..KEPT_PAGES + 5);
    assert_eq!(host.find([3, KEPT_PAGES + 4]), [Found::Gone, Found::Here]);
    host.keep(KEPT_PAGES + 5..2 * KEPT_PAGES + 10);
    assert_eq!(host.find([3, 2 * KEPT_PAGES]), [Found::Unknown, Found::Here]);
}

#[test]
fn a_content_that_was_kept_unverified_serves_only_if_it_has_its_digest() {
    let mut host = Host::new();
    let digests = [0, 1, 2].map(|number| host.digest(number));
    host.store.keep_brought(1, Some(DomainId::SITE), &digests, &[0, 9, 8].map(page)).unwrap();
    assert_eq!(host.find([0, 1]), [Found::Here, Found::Gone]);
    assert_eq!(host.lease(ID, &[2]), [Leased::Gone]);
    host.keep(1..2);
    assert_eq!(host.find([0, 1]), [Found::Here; 2], "the wrong content hides no right one");
}

#[test]
fn only_what_a_session_alone_has_brought_goes_with_it() {
    let mut host = Host::new();
    host.keep(0..1);
    for (session, numbers) in [(1, [0, 1, 2]), (2, [2, 3, 3]), (1, [1, 4, 4])] {
        let digests = numbers.map(|number| host.digest(number));
        host.store.keep_brought(session, None, &digests, &numbers.map(page)).unwrap();
    }
    host.store.drop_brought(1).unwrap();
    assert_eq!(host.find([0, 2, 3]), [Found::Here; 3]);
    assert_eq!(host.find([1, 4]), [Found::Unknown; 2]);
    let memory = GuestMemory::File(host.store.kept.read().as_ref().unwrap().memory().clone());
    assert!(memory.is_hole(1..2) && memory.is_hole(4..5));
}

#[test]
fn an_unverified_content_is_hashed_in_the_domain_of_its_source() {
    let mut host = Host::new();
    let [own, other] = ["own", "other"].map(DomainId::named);
    let mut digests = [0, 1].map(|number| host.digest(number));
    host.hasher.rename(own, &mut digests, |_, _| false);
    host.store.keep_brought(1, Some(own), &digests[..1], &[page(0)]).unwrap();
    host.store.keep_brought(2, Some(other), &digests[1..], &[page(1)]).unwrap();
    host.store.read(&host.hasher, &digests, &mut host.reader);
    assert_eq!(host.reader.states(), [Found::Here, Found::Gone]);
}

#[test]
fn a_guests_content_is_leased_as_a_copy_that_the_guest_does_not_change() {
    let mut host = Host::new();
    let (guest, memory) = host.guest(0..16);
    let entries: Vec<_> = (0..16).map(|number| (host.digest(number), number)).collect();
    host.store.insert(memory, DomainId::SITE, &entries);
    guest.write_page(5, &page(99)).unwrap();
    // A kept one among them: answers are in the order of the request.
    host.keep(30..31);
    let leased = host.lease(ID, &[4, 5, 6, 30, 40]);
    let [Leased::Slot(four), Leased::Gone, Leased::Slot(six), Leased::Slot(kept), Leased::Unknown] =
        leased[..]
    else {
        panic!("{leased:?}")
    };
    assert_eq!(six, four + 1, "copied side by side, so that one READ takes both");
    guest.write_page(4, &page(98)).unwrap();
    assert!([(four, 4), (kept, 30), (six, 6)].iter().all(|(at, n)| host.slot(*at) == page(*n)));
    assert_eq!(host.find([4, 5, 6]), [Found::Here, Found::Gone, Found::Here]);
    assert_eq!(host.store.arena_use().leased, 3);
    // Whatever others lease meanwhile takes other slots.
    let other = LeaseId { reader: 2, ..ID };
    for number in 7..16 {
        assert!(matches!(host.lease(other, &[number])[..], [Leased::Slot(_)]));
    }
    assert!(host.slot(four) == page(4) && host.slot(six) == page(6));
    host.store.reader_gone(ID.reader);
    host.store.reader_gone(other.reader);
    assert_eq!(host.store.arena_use().leased, 0);
}

/// A device reads all of the arena if its host wants to, whatever was leased.
#[test]
fn the_arena_has_nothing_that_no_neighbour_has_asked_for() {
    let mut host = Host::new();
    host.keep(0..100);
    host.lease(ID, &[70]);
    let slots: Vec<_> = (0..SLOTS).map(|slot| host.slot(slot)).collect();
    assert_eq!(slots.iter().filter(|slot| **slot != [0; PAGE_SIZE]).count(), 1);
    assert!(slots.contains(&page(70)));
}

#[test]
fn an_arena_without_a_free_slot_leases_nothing_more() {
    let mut host = Host::new();
    host.store.arena = Arena::new("rackferry.test", 2);
    host.keep(0..2);
    host.lease(ID, &[0, 1]);
    let (_guest, memory) = host.guest(7..8);
    host.store.insert(memory, DomainId::SITE, &[(host.digest(7), 0)]);
    let other = LeaseId { request: 2, ..ID };
    assert_eq!(host.lease(other, &[7, 0]), [Leased::Full, Leased::Slot(0)]);
    host.store.lease_ended(&host.hasher, ID, &[]);
    assert_eq!(host.lease(other, &[7, 0])[0], Leased::Slot(1), "the other one is still leased");
}

#[test]
fn a_slot_that_a_reader_complains_of_is_looked_at_and_given_up_only_if_it_is_damaged() {
    let mut host = Host::new();
    host.keep(0..2);
    let leased = host.lease(ID, &[0, 1]);
    host.store.arena_memory().unwrap().write_page(1, &page(50)).unwrap();
    assert_eq!(leased, [Leased::Slot(0), Leased::Slot(1)]);
    let suspects = [host.digest(0), host.digest(1)];
    assert_eq!(host.store.lease_ended(&host.hasher, ID, &suspects), 1);
    let [Leased::Slot(whole), Leased::Slot(anew)] = host.lease(ID, &[0, 1])[..] else {
        panic!("both are here")
    };
    assert_eq!(whole, 0);
    assert!(host.slot(anew) == page(1), "copied again");
}

#[test]
fn what_a_running_guest_has_overwritten_hides_no_other_copy() {
    let mut host = Host::new();
    let (guest, arrived) = host.guest(0..2);
    let (_other, scanned) = host.guest(0..2);
    let [one, two] = [0, 1].map(|number| (host.digest(number), number));
    host.store.insert(arrived, DomainId::SITE, &[one, two]);
    host.store.insert_scanned(scanned, DomainId::SITE, &[one]);
    guest.write_pages(0, &[page(8), page(9)]).unwrap();
    assert_eq!(host.find([0, 1]), [Found::Gone; 2], "nothing waits for what has come and gone");
    assert_eq!(host.find([0, 1]), [Found::Gone; 2]);
    host.store.runs(arrived);
    assert_eq!(host.find([0, 1]), [Found::Unknown; 2], "a session may bring it yet");
    assert_eq!(host.find([0, 1]), [Found::Here, Found::Unknown]);
    assert_eq!(host.store.knows(&[one.0, two.0]), [true, false]);
}

#[test]
fn nothing_is_noted_of_a_memory_that_is_gone() {
    let host = Host::new();
    let (_guest, memory) = host.guest(0..1);
    host.store.remove_memory(memory);
    host.store.insert(memory, DomainId::SITE, &[(host.digest(0), 0)]);
    host.store.insert_scanned(memory, DomainId::SITE, &[(host.digest(0), 0)]);
    assert_eq!((host.store.len(), host.store.scanned()), (0, 0));
}

#[test]
fn kept_contents_are_right_around_known_ones_and_across_the_last_slot() {
    let mut host = Host::new();
    host.keep(100..KEPT_PAGES + 90);
    host.keep(3..5);
    host.keep(0..20);
    let wanted: Vec<_> = (0..20).map(|number| host.digest(number)).collect();
    host.store.read(&host.hasher, &wanted, &mut host.reader);
    assert!(host.reader.pages().iter().copied().eq((0..20).map(page)));
}
