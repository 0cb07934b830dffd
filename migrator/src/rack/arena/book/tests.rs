//! Random operations on a small arena, compared with a model.

use std::time::Duration;

use proptest::prelude::*;

use super::*;

const SLOTS: u32 = 6;

fn digest(number: u8) -> Digest {
    let mut bytes = [0; 16];
    // Digests are their own hashes.
    bytes[0] = number;
    bytes[8] = number;
    Digest(bytes)
}

fn id(reader: u64, request: u64) -> LeaseId {
    LeaseId { reader, request }
}

#[derive(Debug, Clone)]
enum Step {
    Put(u8),
    Lease { reader: u64, request: u64, contents: Vec<u8> },
    End { reader: u64, request: u64 },
    Gone { reader: u64 },
    Forget(u8),
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..16_u8).prop_map(Step::Put),
        3 => (0..2_u64, 0..3_u64, prop::collection::vec(0..16_u8, 0..4))
            .prop_map(|(reader, request, contents)| Step::Lease { reader, request, contents }),
        2 => (0..2_u64, 0..3_u64).prop_map(|(reader, request)| Step::End { reader, request }),
        1 => (0..2_u64).prop_map(|reader| Step::Gone { reader }),
        1 => (0..16_u8).prop_map(Step::Forget),
        2 => (0..LEASE.as_millis() as u64).prop_map(Step::Wait),
    ]
}

/// A lease as the model knows it.
struct Kept {
    id: LeaseId,
    slots: Vec<(u32, Digest)>,
    ends: Instant,
}

proptest! {
    #[test]
    fn what_is_found_is_there_and_what_is_leased_stays(steps in prop::collection::vec(step(), 0..120)) {
        let mut book = Book::new(SLOTS);
        let mut memory: Vec<Option<Digest>> = vec![None; SLOTS as usize];
        let (mut kept, mut now): (Vec<Kept>, _) = (Vec::new(), Instant::now());
        for step in steps {
            match step {
                Step::Put(number) => {
                    let wanted = digest(number);
                    if !matches!(book.find(&wanted), Place::Slot(_)) {
                        match book.put(wanted) {
                            Some(slot) => memory[slot as usize] = Some(wanted),
                            None => prop_assert_eq!(book.leased(), SLOTS, "there was a free slot"),
                        }
                    }
                }
                Step::Lease { reader, request, contents } => {
                    let found = contents.iter().filter_map(|number| match book.find(&digest(*number)) {
                        Place::Slot(slot) => Some((slot, digest(*number))),
                        _ => None,
                    });
                    let slots: Vec<_> = found.collect();
                    kept.retain(|lease| lease.id != id(reader, request));
                    book.lease(id(reader, request), now);
                    slots.iter().for_each(|(slot, _)| book.hold(id(reader, request), *slot));
                    kept.push(Kept { id: id(reader, request), slots, ends: now + LEASE });
                }
                Step::End { reader, request } => {
                    kept.retain(|lease| lease.id != id(reader, request));
                    book.end(id(reader, request));
                }
                Step::Gone { reader } => {
                    kept.retain(|lease| lease.id.reader != reader);
                    book.reader_gone(reader);
                }
                Step::Forget(number) => {
                    let wanted = digest(number);
                    // Whoever reads it finds that it is damaged.
                    kept.iter_mut().for_each(|lease| lease.slots.retain(|(_, digest)| *digest != wanted));
                    book.forget(&wanted);
                    prop_assert_eq!(book.find(&wanted), Place::Unknown);
                }
                Step::Wait(millis) => {
                    now += Duration::from_millis(millis);
                    kept.retain(|lease| lease.ends > now);
                    book.expire(now);
                }
            }
            for number in 0..16 {
                if let Place::Slot(slot) = book.find(&digest(number)) {
                    prop_assert_eq!(memory[slot as usize], Some(digest(number)));
                }
            }
            for (slot, digest) in kept.iter().flat_map(|lease| &lease.slots) {
                prop_assert_eq!(memory[*slot as usize], Some(*digest), "a leased slot was used anew");
            }
            prop_assert!(book.places.len() <= 2 * SLOTS as usize, "{} places", book.places.len());
        }
        kept.iter().for_each(|lease| book.end(lease.id));
        book.reader_gone(0);
        book.reader_gone(1);
        prop_assert_eq!(book.leased(), 0);
        prop_assert!(book.put(digest(99)).is_some(), "every slot is free again");
        book.expire(now + LEASE);
        prop_assert!(book.ends.is_empty(), "ended leases are forgotten");
    }
}

#[test]
fn what_is_asked_for_stays_longer_than_what_is_not() {
    let mut book = Book::new(4);
    (0..4).for_each(|number| assert!(book.put(digest(number)).is_some()));
    // All were new: the hand spares each of them once.
    assert_eq!(book.put(digest(4)), Some(0));
    assert_eq!(book.find(&digest(1)), Place::Slot(1), "and is used by that");
    assert_eq!(book.put(digest(5)), Some(2));
    assert_eq!(
        [0, 1, 2, 9].map(|n| book.find(&digest(n))),
        [Place::Gone, Place::Slot(1), Place::Gone, Place::Unknown]
    );
}

#[test]
fn an_arena_that_is_leased_whole_has_no_room() {
    let (mut book, now) = (Book::new(2), Instant::now());
    book.lease(id(1, 1), now);
    for number in 1..=2 {
        let slot = book.put(digest(number)).unwrap();
        book.hold(id(1, 1), slot);
    }
    assert_eq!(book.put(digest(3)), None);
    assert!(book.slots.iter().all(|slot| slot.used.load(Ordering::Relaxed)), "none was looked at");
    book.expire(now + LEASE - Duration::from_millis(1));
    assert_eq!(book.put(digest(3)), None, "the lease lasts");
    book.expire(now + LEASE);
    assert!(book.put(digest(3)).is_some());
}
