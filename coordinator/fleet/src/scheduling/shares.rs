//! Fair shares of links' bandwidth for migrations, in whole bytes.

use super::fair::{Divider, Flow};

/// Something with a budget, and what each of its members takes of it for one byte of its own.
#[derive(Clone, Debug, PartialEq)]
pub struct Pipe {
    /// Bytes per second.
    pub budget: u64,
    /// Numbers of members, with the part of their bytes that goes through it.
    pub members: Vec<(usize, f64)>,
}

impl Pipe {
    /// One that holds back a single member.
    pub fn cap(member: usize, budget: u64) -> Self {
        Self { budget, members: vec![(member, 1.0)] }
    }
}

/// Fair rates for `count` members, in bytes per second: all rise together, and a member that meets
/// a full pipe stays where it is (max-min fairness). None for members that are in no pipe.
pub fn divide(count: usize, pipes: &[Pipe]) -> Vec<Option<u64>> {
    let free = Flow { uses: Vec::new(), weight: 1.0, cap: f64::INFINITY, priority: 0 };
    let mut members = vec![free; count];
    for (number, pipe) in (0..).zip(pipes) {
        for &(member, part) in &pipe.members {
            members[member].uses.push((number, part));
        }
    }
    let budgets: Vec<f64> = pipes.iter().map(|pipe| pipe.budget as f64).collect();
    let flows: Vec<&Flow> = members.iter().collect();
    let mut rates = Vec::new();
    Divider::default().divide(&budgets, &flows, &mut rates);
    rates.into_iter().map(|rate| rate.is_finite().then_some(rate as u64)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pipe(budget: u64, members: &[usize]) -> Pipe {
        Pipe { budget, members: members.iter().map(|&member| (member, 1.0)).collect() }
    }

    #[test]
    fn one_link_is_shared_equally() {
        assert_eq!(divide(4, &[pipe(100, &[0, 1, 2, 3])]), [Some(25); 4]);
    }

    #[test]
    fn who_crosses_nothing_is_free() {
        assert_eq!(divide(2, &[pipe(100, &[1])]), [None, Some(100)]);
        assert_eq!(divide(2, &[]), [None, None]);
    }

    #[test]
    fn what_one_cannot_use_is_for_the_others() {
        let pipes = [pipe(100, &[0, 1, 2]), Pipe::cap(0, 10)];
        assert_eq!(divide(3, &pipes), [Some(10), Some(45), Some(45)]);
    }

    #[test]
    fn the_tightest_link_decides() {
        let pipes = [pipe(100, &[0, 1]), pipe(30, &[1, 2])];
        assert_eq!(divide(3, &pipes), [Some(85), Some(15), Some(15)]);
    }

    #[test]
    fn half_of_the_bytes_take_half_of_the_budget() {
        let pipe = Pipe { budget: 50, members: vec![(0, 0.5), (1, 0.5)] };
        assert_eq!(divide(2, &[pipe]), [Some(50), Some(50)]);
    }

    fn pipes() -> impl Strategy<Value = Vec<Pipe>> {
        let parts = prop_oneof![Just(1.0), Just(0.5), Just(1.0 / 3.0)];
        let members = prop::collection::btree_map(0..8_usize, parts, 0..8);
        let pipe = (0..2_000_000_000_u64, members)
            .prop_map(|(budget, members)| Pipe { budget, members: members.into_iter().collect() });
        prop::collection::vec(pipe, 0..6)
    }

    fn used(pipe: &Pipe, rates: &[Option<u64>]) -> f64 {
        let use_of = |(member, part): &(usize, f64)| rates[*member].unwrap_or(0) as f64 * part;
        pipe.members.iter().map(use_of).sum()
    }

    proptest! {
        #[test]
        fn no_budget_is_exceeded(pipes in pipes()) {
            let rates = divide(8, &pipes);
            for pipe in &pipes {
                prop_assert!(used(pipe, &rates) <= pipe.budget as f64 + 1e-3, "{pipe:?} {rates:?}");
            }
        }

        #[test]
        fn nobody_could_have_more_without_taking_it_from_somebody_poorer(pipes in pipes()) {
            let rates = divide(8, &pipes);
            for (member, rate) in rates.iter().enumerate() {
                let Some(rate) = rate else { continue };
                let held_back = pipes.iter().any(|pipe| {
                    let in_it = pipe.members.iter().any(|(other, _)| *other == member);
                    let richest = pipe.members.iter().filter_map(|(other, _)| rates[*other]).max();
                    let rounding = pipe.members.len() as f64;
                    in_it
                        && used(pipe, &rates) >= pipe.budget as f64 - rounding
                        && richest.is_some_and(|richest| richest <= rate + 1)
                });
                prop_assert!(held_back, "{member} {pipes:?} {rates:?}");
            }
        }
    }
}
