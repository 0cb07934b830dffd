//! The credit for new memories goes where a plan gains by it.

use rackferry_agent_core::Moment;
use rackferry_agent_core::scan::{PASS_EVERY, PIECE_PAGES, Rota, Turn};

const LARGE: (u32, u32) = (1, 1000 * PIECE_PAGES);
const SMALL: (u32, u32) = (2, PIECE_PAGES);

fn scanned_next(rota: &mut Rota, now: Moment) -> Option<u32> {
    match rota.next(now) {
        Turn::Scan(piece) => Some(piece.memory),
        _ => None,
    }
}

#[test]
fn a_new_memory_interrupts_a_repeated_pass() {
    let mut rota = Rota::default();
    rota.set(&[LARGE]);
    while scanned_next(&mut rota, Moment(0)).is_some() {}
    let later = Moment(0).after(PASS_EVERY);
    assert_eq!(scanned_next(&mut rota, later), Some(LARGE.0));
    rota.set(&[LARGE, SMALL]);
    assert_eq!(scanned_next(&mut rota, later), Some(SMALL.0));
}

#[test]
fn the_smallest_new_memory_comes_first() {
    let mut rota = Rota::default();
    rota.set(&[LARGE, SMALL]);
    assert_eq!(scanned_next(&mut rota, Moment(0)), Some(SMALL.0));
}
