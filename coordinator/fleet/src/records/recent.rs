//! Moves of the last day, for the cool-down of VMs.
//!
//! They are records: a coordinator that takes over knows them.

use rackferry_model::{BatchId, HostName, VmName};
use serde::{Deserialize, Serialize};

use super::name::Moment;
use crate::limits::BalanceLimits;

/// How long a move counts.
pub(crate) const DAY_NS: u64 = 24 * 3600 * 1_000_000_000;
/// Moves of one VM that are kept; the cool-down is at its longest long before.
const KEPT: usize = 32;

/// One move of a batch that has begun, whatever became of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentMove {
    /// The balancer.
    pub origin: String,
    pub batch: BatchId,
    /// The host it left, or stayed on.
    pub source: HostName,
    /// The host it was to reach.
    pub target: HostName,
    /// The VM reached its target.
    pub moved: bool,
    /// What it put on links between racks, bytes.
    pub core_bytes: u64,
    /// When it began.
    pub began: Moment,
    /// When it ended.
    pub ended: Moment,
}

/// The moves of a VM within a day.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentRecord {
    pub vm: VmName,
    /// The oldest first.
    pub moves: Vec<RecentMove>,
}

impl RecentRecord {
    /// No move yet.
    pub(crate) const fn new(vm: VmName) -> Self {
        Self { vm, moves: Vec::new() }
    }

    /// One more move; those that count no more go.
    pub(crate) fn add(&mut self, one: RecentMove) {
        let now = one.ended;
        self.moves.retain(|old| now.since(old.ended) < DAY_NS);
        self.moves.push(one);
        let excess = self.moves.len().saturating_sub(KEPT);
        self.moves.drain(..excess);
    }

    /// The moves that count.
    fn counting(&self, now: Moment) -> impl DoubleEndedIterator<Item = &RecentMove> {
        self.moves.iter().filter(move |one| now.since(one.ended) < DAY_NS)
    }

    /// None of them counts any more.
    pub(crate) fn is_old(&self, now: Moment) -> bool {
        self.counting(now).next().is_none()
    }

    /// Until when the VM is not moved again, and the move that this is for.
    pub(crate) fn cools_until(
        &self,
        now: Moment,
        limits: &BalanceLimits,
    ) -> Option<(Moment, &RecentMove)> {
        let last = self.counting(now).next_back()?;
        let doublings = self.counting(now).count() - 1;
        let first = limits.cool_down_ns.max(last.ended.since(last.began));
        let doubled = first.saturating_mul(1 << doublings.min(32));
        let until = Moment(last.ended.0.saturating_add(doubled.min(limits.cool_down_max_ns)));
        (until > now).then_some((until, last))
    }

    /// Until when the VM does not go back to a host that it has left, and the move by which it did.
    pub(crate) fn left(&self, host: &HostName, now: Moment) -> Option<(Moment, &RecentMove)> {
        let left = self.counting(now).rfind(|one| one.moved && one.source == *host)?;
        Some((left.ended.after(DAY_NS), left))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const MINUTE: u64 = 60 * 1_000_000_000;

    fn one(began: u64, ended: u64) -> RecentMove {
        RecentMove {
            origin: "b".to_owned(),
            batch: BatchId(1),
            source: "h1".into(),
            target: "h2".into(),
            moved: true,
            core_bytes: 0,
            began: Moment(began * MINUTE),
            ended: Moment(ended * MINUTE),
        }
    }

    fn until(moves: &[(u64, u64)], now: u64) -> Option<u64> {
        let mut record = RecentRecord::new("web".into());
        moves.iter().for_each(|&(began, ended)| record.add(one(began, ended)));
        let cools = record.cools_until(Moment(now * MINUTE), &BalanceLimits::default());
        cools.map(|(until, _)| until.0 / MINUTE)
    }

    #[test]
    fn each_move_within_a_day_doubles_the_pause() {
        assert_eq!(until(&[(0, 1)], 2), Some(16));
        assert_eq!(until(&[(0, 1)], 16), None);
        assert_eq!(until(&[(0, 1), (20, 21)], 22), Some(51));
        assert_eq!(until(&[(0, 1), (20, 21), (60, 61)], 62), Some(121));
        // The longest is six hours, and after a day a move is forgotten.
        let many: Vec<_> = (0..10).map(|n| (n, n + 1)).collect();
        assert_eq!(until(&many, 11), Some(10 + 360));
        assert_eq!(until(&[(0, 1), (1442, 1443)], 1444), Some(1458));
    }

    #[test]
    fn a_long_move_is_followed_by_a_long_pause() {
        assert_eq!(until(&[(0, 40)], 41), Some(80));
    }

    #[test]
    fn a_host_that_was_left_is_left_for_a_day() {
        let mut record = RecentRecord::new("web".into());
        record.add(one(0, 1));
        record.add(RecentMove { moved: false, source: "h3".into(), ..one(2, 3) });
        let left = |host: &str, now: u64| record.left(&host.into(), Moment(now * MINUTE));
        assert_eq!(left("h1", 5).map(|(until, _)| until.0 / MINUTE), Some(1441));
        assert_eq!(left("h1", 1441), None);
        assert_eq!((left("h2", 5), left("h3", 5)), (None, None), "it is there, or never left");
    }

    proptest! {
        #[test]
        fn a_balancer_that_always_wants_moves_gets_few(steps in vec(1..120_u64, 1..200)) {
            // Whenever it may, the VM moves once more, each time for a minute.
            let (mut now, mut record) = (0, RecentRecord::new("web".into()));
            let mut ends = Vec::new();
            for step in steps {
                now += step;
                if record.cools_until(Moment(now * MINUTE), &BalanceLimits::default()).is_none() {
                    record.add(one(now, now + 1));
                    now += 1;
                    ends.push(now);
                }
            }
            prop_assert!(record.moves.len() <= KEPT);
            // 15, 30, 60, 120, 240 and then 360 minutes apart: at most nine within a day.
            for (at, end) in ends.iter().enumerate() {
                let within = ends[at..].iter().filter(|other| *other - end < 1440).count();
                prop_assert!(within <= 9, "{within} moves within a day");
            }
        }
    }
}
