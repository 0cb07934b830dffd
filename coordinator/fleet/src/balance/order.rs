//! Order of the moves in a batch, and detection of cycles.

use std::collections::BTreeSet;

/// Moves in an order in which each comes behind those that it waits for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Order {
    /// Those that come to their turn.
    pub(crate) sorted: Vec<usize>,
    /// Those that wait for each other in circles.
    pub(crate) circles: BTreeSet<usize>,
}

/// Puts moves in order. `after` has, for each move, those that must come before it.
pub(crate) fn order(after: &[BTreeSet<usize>]) -> Order {
    let all: BTreeSet<usize> = (0..after.len()).collect();
    let mut left = all;
    let mut sorted = Vec::with_capacity(after.len());
    let (mut waits, followers) = links(after);
    let mut free: BTreeSet<usize> = left.iter().copied().filter(|&one| waits[one] == 0).collect();
    while let Some(one) = free.pop_first() {
        left.remove(&one);
        sorted.push(one);
        for &next in &followers[one] {
            waits[next] -= 1;
            if waits[next] == 0 {
                free.insert(next);
            }
        }
    }
    let circles = without_ends(left, after, &followers);
    Order { sorted, circles }
}

/// How many each waits for, and which wait for each.
pub(crate) fn links(after: &[BTreeSet<usize>]) -> (Vec<usize>, Vec<Vec<usize>>) {
    let mut followers = vec![Vec::new(); after.len()];
    for (one, before) in after.iter().enumerate() {
        before.iter().for_each(|&first| followers[first].push(one));
    }
    (after.iter().map(BTreeSet::len).collect(), followers)
}

/// Of moves that never come to their turn, those that another one of them waits for: the others are
/// only behind a circle.
fn without_ends(
    mut left: BTreeSet<usize>,
    after: &[BTreeSet<usize>],
    followers: &[Vec<usize>],
) -> BTreeSet<usize> {
    let count = |one: usize| followers[one].iter().filter(|next| left.contains(next)).count();
    let mut needed: Vec<usize> = (0..after.len()).map(count).collect();
    let mut ends: Vec<usize> = left.iter().copied().filter(|&one| needed[one] == 0).collect();
    while let Some(end) = ends.pop() {
        left.remove(&end);
        for &first in after[end].iter().filter(|first| left.contains(first)) {
            needed[first] -= 1;
            if needed[first] == 0 {
                ends.push(first);
            }
        }
    }
    left
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn of(after: &[&[usize]]) -> Order {
        order(&after.iter().map(|one| one.iter().copied().collect()).collect::<Vec<_>>())
    }

    #[test]
    fn the_first_comes_first() {
        let found = of(&[&[2], &[], &[1]]);
        assert_eq!((found.sorted, found.circles.len()), (vec![1, 2, 0], 0));
    }

    #[test]
    fn a_circle_is_told_from_what_is_behind_it() {
        let found = of(&[&[1], &[0], &[1], &[2], &[]]);
        assert_eq!((found.sorted, found.circles), (vec![4], BTreeSet::from([0, 1])));
        assert_eq!(of(&[&[0]]).circles, BTreeSet::from([0]));
    }

    proptest! {
        #[test]
        fn each_comes_behind_what_it_waits_for(links in vec((0..12_usize, 0..12_usize), 0..24)) {
            let mut after = vec![BTreeSet::new(); 12];
            links.iter().for_each(|&(one, first)| { after[one].insert(first); });
            let found = order(&after);
            let mut done = BTreeSet::new();
            for &one in &found.sorted {
                prop_assert!(after[one].is_subset(&done), "{one} comes too early");
                done.insert(one);
            }
            // Whatever is left has a circle, and each of a circle waits for another one of it.
            prop_assert_eq!(done.len() == 12, found.circles.is_empty());
            for &one in &found.circles {
                prop_assert!(!after[one].is_disjoint(&found.circles));
            }
        }
    }
}
