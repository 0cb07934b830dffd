//! Choice of guest memory to scan, selection of contents to keep, and the scan rate.
//!
//! Memories are scanned one after the other, piece by piece; new ones interrupt others, the smallest
//! first. What is remembered of a page is one byte, so that a change shows. As with KSM's advisor,
//! a page that changes from pass to pass is not worth knowing, and a piece that mostly changes is
//! left out for more and more passes.

use std::time::Duration;

use crate::Moment;

/// Pages scanned at a time: 2 MiB, less than a millisecond's work.
pub const PIECE_PAGES: u32 = 512;

/// The second pass over a memory begins at the earliest so long after its first one: a guest that
/// has just started fills its memory. The pause doubles with every pass.
pub const PASS_SOON: Duration = Duration::from_secs(10);

/// The longest pause from the begin of a pass to the next.
pub const PASS_EVERY: Duration = Duration::from_secs(600);

/// Passes that a piece is left out at most.
const LEFT_OUT_MAX: u8 = 15;

/// What was seen of a zero page.
pub const ZERO: u8 = 0;

/// What is to be done next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    /// Scan this, and tell [`Rota::scanned`].
    Scan(Piece),
    /// A memory's pass is over.
    Over(Pass),
    /// Nothing before this moment, unless memories come.
    Wait(Moment),
    /// There is no memory.
    Nothing,
}

/// Pages of a memory, one behind the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece {
    /// Number of the memory.
    pub memory: u32,
    /// The first page.
    pub first: u32,
    /// How many: at most [`PIECE_PAGES`].
    pub pages: u32,
    /// The piece is the first of a pass.
    pub begins: bool,
}

/// One look at a whole memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pass {
    /// Number of the memory.
    pub memory: u32,
    /// Passes over it, this one included.
    pub number: u32,
    /// Pages that were looked at.
    pub seen: u64,
    /// Those of them that have changed since they were last looked at.
    pub changed: u64,
    /// Time since the pass before began; none in the first.
    pub since_last: Option<Duration>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Stretch {
    /// The piece has been looked at.
    seen: bool,
    /// Passes to leave out yet.
    left_out: u8,
    /// Passes that were left out before it was last looked at.
    last: u8,
}

#[derive(Debug)]
struct Memory {
    id: u32,
    pages: u32,
    prints: Vec<u8>,
    stretches: Vec<Stretch>,
    /// The next piece of the pass under way.
    next: usize,
    is_under_way: bool,
    began: Option<Moment>,
    pass: Pass,
}

/// The memories of a host's running guests, and how far they are scanned. A byte a page.
#[derive(Debug, Default)]
pub struct Rota {
    memories: Vec<Memory>,
}

impl Rota {
    /// These memories are there, by number and pages; what is known of others goes.
    pub fn set(&mut self, memories: &[(u32, u32)]) {
        self.memories.retain(|memory| memories.contains(&(memory.id, memory.pages)));
        for (id, pages) in memories {
            if !self.memories.iter().any(|memory| memory.id == *id) {
                self.memories.push(Memory::new(*id, *pages));
            }
        }
    }

    /// Whether the first pass over some memory is still to end.
    #[must_use]
    pub fn has_new(&self) -> bool {
        self.memories.iter().any(Memory::is_new)
    }

    /// What comes next.
    pub fn next(&mut self, now: Moment) -> Turn {
        let first = self.memories.iter_mut().min_by_key(|memory| {
            let new = if memory.is_new() { memory.pages.into() } else { u64::MAX };
            (new, !memory.is_under_way, memory.due())
        });
        let Some(memory) = first else { return Turn::Nothing };
        if !memory.is_under_way {
            if memory.due() > now {
                return Turn::Wait(memory.due());
            }
            memory.begin(now);
        }
        match memory.next_piece() {
            Some(piece) => Turn::Scan(piece),
            None => {
                memory.is_under_way = false;
                Turn::Over(memory.pass)
            }
        }
    }

    /// What a piece was seen to hold: a byte of each page's digest that is never [`ZERO`], or
    /// [`ZERO`]. Leaves in `worth` which pages are worth knowing: those with content that has not
    /// changed since the last look, or was never looked at.
    pub fn scanned(&mut self, piece: &Piece, prints: &[u8], worth: &mut Vec<bool>) {
        worth.clear();
        let Some(memory) = self.memories.iter_mut().find(|memory| memory.id == piece.memory) else {
            return worth.resize(prints.len(), false);
        };
        let first = piece.first as usize;
        let stretch = &mut memory.stretches[first / PIECE_PAGES as usize];
        let known = &mut memory.prints[first..first + prints.len()];
        let same = |(old, new): (&u8, &u8)| !stretch.seen || old == new;
        let changed = known.iter().zip(prints).filter(|pair| !same(*pair)).count();
        worth.extend(known.iter().zip(prints).map(|(old, new)| *new != ZERO && same((old, new))));
        known.copy_from_slice(prints);
        let volatile = changed * 2 > prints.len();
        stretch.last = if volatile { LEFT_OUT_MAX.min(stretch.last * 2 + 1) } else { 0 };
        stretch.left_out = stretch.last;
        stretch.seen = true;
        memory.pass.seen += prints.len() as u64;
        memory.pass.changed += changed as u64;
    }
}

impl Memory {
    fn new(id: u32, pages: u32) -> Self {
        let stretches = vec![Stretch::default(); pages.div_ceil(PIECE_PAGES) as usize];
        let pass = Pass { memory: id, number: 0, seen: 0, changed: 0, since_last: None };
        let prints = vec![ZERO; pages as usize];
        Self { id, pages, prints, stretches, next: 0, is_under_way: false, began: None, pass }
    }

    fn is_new(&self) -> bool {
        self.pass.number == u32::from(self.is_under_way)
    }

    /// When its next pass may begin.
    fn due(&self) -> Moment {
        let doubled = PASS_SOON * (1 << self.pass.number.saturating_sub(1).min(16));
        self.began.map_or(Moment(0), |at| at.after(PASS_EVERY.min(doubled)))
    }

    fn begin(&mut self, now: Moment) {
        let before = self.began.replace(now);
        let since_last = before.map(|at| Duration::from_nanos(now.0.saturating_sub(at.0)));
        self.pass =
            Pass { memory: self.id, number: self.pass.number + 1, seen: 0, changed: 0, since_last };
        self.next = 0;
        self.is_under_way = true;
    }

    fn next_piece(&mut self) -> Option<Piece> {
        let begins = self.next == 0;
        while let Some(stretch) = self.stretches.get_mut(self.next) {
            let first = self.next as u32 * PIECE_PAGES;
            self.next += 1;
            if stretch.left_out == 0 {
                let pages = PIECE_PAGES.min(self.pages - first);
                return Some(Piece { memory: self.id, first, pages, begins });
            }
            stretch.left_out -= 1;
        }
        None
    }
}

/// A share of one core, in percent.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Share(f64);

impl Share {
    /// None for nothing at all. Less than a hundredth counts as that, above 100 as 100.
    #[must_use]
    pub fn of(percent: f64) -> Option<Self> {
        (percent > 0.0).then(|| Self(percent.clamp(0.01, 100.0)))
    }

    /// How long to rest after so much CPU time, to keep to the share.
    #[must_use]
    pub fn rest_after(self, worked: Duration) -> Duration {
        worked.mul_f64((100.0 - self.0) / self.0)
    }
}

/// Keeps work to a share of a core. Work for new VMs, which plans wait for, has a second such share,
/// and may use [`PASS_EVERY`] of it at once.
#[derive(Debug)]
pub struct Budget {
    share: Share,
    rests_until: Moment,
    /// When the second share has paid for the urgent work so far.
    repaid: Moment,
}

impl Budget {
    #[must_use]
    pub fn new(share: Share) -> Self {
        Self { share, rests_until: Moment(0), repaid: Moment(0) }
    }

    /// Whether urgent work runs at full speed, and not just for an instant.
    #[must_use]
    pub fn has_credit(&self, now: Moment) -> bool {
        self.repaid < now.after(PASS_EVERY - PASS_SOON)
    }

    fn lends(&self, now: Moment, is_urgent: bool) -> bool {
        is_urgent && self.repaid < now.after(PASS_EVERY)
    }

    /// Notes CPU time that was used just now.
    pub fn spend(&mut self, now: Moment, worked: Duration, is_urgent: bool) {
        let paid =
            if self.lends(now, is_urgent) { &mut self.repaid } else { &mut self.rests_until };
        *paid = now.max(*paid).after(self.share.rest_after(worked));
    }

    /// How long the next work must wait.
    #[must_use]
    pub fn rest(&self, now: Moment, is_urgent: bool) -> Duration {
        let until = if self.lends(now, is_urgent) { now } else { self.rests_until };
        Duration::from_nanos(until.0.saturating_sub(now.0))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    /// Scans what is due, each page as `print` says by pass and page; the passes that ended, and
    /// what was worth knowing in the last of them.
    fn passes(rota: &mut Rota, now: u64, print: impl Fn(u32) -> u8) -> (Vec<Pass>, Vec<u32>) {
        let (mut over, mut known, mut worth) = (Vec::new(), Vec::new(), Vec::new());
        loop {
            match rota.next(Moment(now * SECOND)) {
                Turn::Scan(piece) => {
                    let pages = piece.first..piece.first + piece.pages;
                    let prints: Vec<u8> = pages.clone().map(&print).collect();
                    rota.scanned(&piece, &prints, &mut worth);
                    known.extend(pages.zip(&worth).filter(|(_, worth)| **worth).map(|(p, _)| p));
                }
                Turn::Over(pass) => over.push(pass),
                Turn::Wait(_) | Turn::Nothing => return (over, known),
            }
        }
    }

    #[test]
    fn pages_that_change_are_counted_and_not_worth_knowing_until_they_rest() {
        let mut rota = Rota::default();
        rota.set(&[(1, 1000)]);
        let (over, known) = passes(&mut rota, 0, |page| u8::from(page >= 10));
        assert_eq!((over[0].seen, over[0].changed, known.len()), (1000, 0, 990));
        let (over, known) = passes(&mut rota, 700, |page| if page < 100 { 7 } else { 1 });
        assert_eq!((over[0].changed, known.len()), (100, 900));
        assert_eq!(over[0].since_last, Some(Duration::from_secs(700)));
        let (_, known) = passes(&mut rota, 1400, |page| if page < 100 { 7 } else { 1 });
        assert_eq!(known.len(), 1000);
    }

    #[test]
    fn a_piece_that_changes_all_the_time_is_left_out_more_and_more() {
        let mut rota = Rota::default();
        rota.set(&[(1, 2 * PIECE_PAGES)]);
        let looked: u64 = (0..64)
            .map(|n| {
                passes(&mut rota, n * 601, |p| if p < PIECE_PAGES { 1 + n as u8 } else { 1 }).0[0]
                    .seen
            })
            .sum();
        let of_the_first = looked / u64::from(PIECE_PAGES) - 64;
        assert!((6..=9).contains(&of_the_first), "{of_the_first} looks in 64 passes");
    }

    #[test]
    fn the_smallest_share_rests_for_a_time_that_there_is() {
        let share = Share::of(f64::MIN_POSITIVE).unwrap();
        assert_eq!(share.rest_after(Duration::from_millis(1)), Duration::from_millis(9999));
        assert_eq!((Share::of(0.0), Share::of(f64::NAN)), (None, None));
    }

    #[test]
    fn only_urgent_work_exceeds_the_share_and_only_by_its_credit() {
        let worked_in = |seconds: u64, is_urgent| {
            let mut budget = Budget::new(Share::of(1.0).unwrap());
            let mut now = Moment(0);
            let mut worked = Duration::ZERO;
            while now < Moment(seconds * SECOND) {
                let step = Duration::from_millis(2);
                worked += step;
                now = now.after(step);
                budget.spend(now, step, is_urgent);
                now = now.after(budget.rest(now, is_urgent));
            }
            (worked.as_secs_f64().round(), budget.has_credit(now))
        };
        assert_eq!(worked_in(1000, false), (10.0, true));
        assert_eq!(worked_in(5, true), (5.0, true));
        assert_eq!(worked_in(1000, true), (26.0, false));
    }

    #[test]
    fn a_new_memory_comes_next() {
        let mut rota = Rota::default();
        rota.set(&[(1, 10), (2, 10)]);
        assert_eq!(passes(&mut rota, 0, |_| 1).0.len(), 2);
        assert_eq!(rota.next(Moment(SECOND)), Turn::Wait(Moment(0).after(PASS_SOON)));
        assert!(!rota.has_new());
        rota.set(&[(2, 10), (3, 10)]);
        assert!(matches!(rota.next(Moment(SECOND)), Turn::Scan(_)) && rota.has_new());
        let (over, _) = passes(&mut rota, 1, |_| 1);
        assert_eq!(over.iter().map(|pass| pass.memory).collect::<Vec<_>>(), [3]);
        rota.set(&[]);
        assert_eq!(rota.next(Moment(SECOND)), Turn::Nothing);
    }

    proptest! {
        /// Whatever changes and whichever memories come and go: every page is looked at in one of
        /// 16 passes, no pass begins too early, and the share is kept.
        #[test]
        fn every_page_has_its_turn_and_the_share_is_kept(
            sizes in proptest::collection::vec(1u32..3000, 1..5),
            percent in 0.1f64..=100.0,
            noise in any::<u64>(),
        ) {
            let mut rota = Rota::default();
            let memories: Vec<(u32, u32)> = (1..).zip(sizes.iter().copied()).collect();
            rota.set(&memories);
            let share = Share::of(percent).unwrap();
            // The pass in which each page was looked at last.
            let mut looks: Vec<Vec<u32>> = sizes.iter().map(|pages| vec![0; *pages as usize]).collect();
            let mut passes = vec![1; sizes.len()];
            let mut began = vec![None; sizes.len()];
            let (mut now, mut worked, mut over) = (Moment(0), Duration::ZERO, 0);
            let (start, mut worth) = (now, Vec::new());
            let mut rested = Duration::ZERO;
            while over < 40 * sizes.len() {
                match rota.next(now) {
                    Turn::Scan(piece) => {
                        let at = piece.memory as usize - 1;
                        if piece.begins && let Some(before) = began[at].replace(now) {
                            prop_assert!(now >= Moment::after(before, PASS_SOON));
                        }
                        let pages = piece.first as usize..(piece.first + piece.pages) as usize;
                        looks[at][pages.clone()].fill(passes[at]);
                        let print = |page: usize| (noise.rotate_left(page as u32 % 64) ^ now.0) as u8;
                        let prints: Vec<u8> = pages.map(print).collect();
                        rota.scanned(&piece, &prints, &mut worth);
                        prop_assert!(worth.iter().zip(&prints).all(|(worth, print)| !worth || *print != ZERO));
                        let work = Duration::from_micros(u64::from(piece.pages));
                        worked += work;
                        now = now.after(work).after(share.rest_after(work));
                    }
                    Turn::Over(pass) => {
                        over += 1;
                        let at = pass.memory as usize - 1;
                        prop_assert_eq!(pass.number, passes[at]);
                        prop_assert!(looks[at].iter().all(|look| look + 16 > passes[at]));
                        passes[at] += 1;
                    }
                    Turn::Wait(until) => {
                        rested += Duration::from_nanos(until.0 - now.0);
                        now = until;
                    }
                    Turn::Nothing => unreachable!("there are memories"),
                }
            }
            let busy = Duration::from_nanos(now.0 - start.0) - rested;
            prop_assert!(worked.as_secs_f64() <= busy.as_secs_f64() * percent / 100.0 * 1.001 + 1e-6);
        }
    }
}
