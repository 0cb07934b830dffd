use proptest::prelude::*;

use super::*;

fn flow(uses: &[(Resource, f64)]) -> Flow {
    Flow { uses: uses.to_vec(), weight: 1.0, cap: f64::INFINITY, priority: 1 }
}

fn divide(capacities: &[f64], flows: &[Flow]) -> Vec<f64> {
    let mut rates = Vec::new();
    let flows: Vec<&Flow> = flows.iter().collect();
    Divider::default().divide(capacities, &flows, &mut rates);
    rates
}

#[test]
fn one_link_is_shared_by_weight() {
    let heavy = Flow { weight: 3.0, ..flow(&[(0, 1.0)]) };
    assert_eq!(divide(&[100.0], &[flow(&[(0, 1.0)]), heavy]), [25.0, 75.0]);
}

#[test]
fn what_a_capped_flow_leaves_is_for_the_others() {
    let capped = Flow { cap: 10.0, ..flow(&[(0, 1.0)]) };
    assert_eq!(divide(&[100.0], &[capped, flow(&[(0, 1.0)])]), [10.0, 90.0]);
}

#[test]
fn what_nobody_takes_is_spare() {
    let capped = Flow { cap: 10.0, ..flow(&[(0, 1.0)]) };
    let idle = Flow { cap: 0.0, weight: 200.0, ..flow(&[(0, 1.0)]) };
    let (mut divider, mut rates) = (Divider::default(), Vec::new());
    for _ in 0..2 {
        divider.divide(&[100.0, 50.0], &[&idle, &capped, &capped], &mut rates);
        assert_eq!((rates.as_slice(), divider.spare(0)), ([0.0, 10.0, 10.0].as_slice(), 80.0));
    }
}

#[test]
fn the_tightest_link_decides() {
    let flows = [flow(&[(0, 1.0)]), flow(&[(0, 1.0), (1, 1.0)]), flow(&[(1, 1.0)])];
    assert_eq!(divide(&[100.0, 30.0], &flows), [85.0, 15.0, 15.0]);
}

#[test]
fn half_of_the_bytes_take_half_of_the_link() {
    assert_eq!(divide(&[50.0], &[flow(&[(0, 0.5)]), flow(&[(0, 0.5)])]), [50.0, 50.0]);
}

#[test]
fn a_higher_priority_takes_what_it_needs_first() {
    let first = Flow { priority: 0, cap: 70.0, ..flow(&[(0, 1.0)]) };
    let last = Flow { priority: 2, ..flow(&[(0, 1.0)]) };
    assert_eq!(divide(&[100.0], &[flow(&[(0, 1.0)]), first.clone(), last]), [30.0, 70.0, 0.0]);
    let capped = Flow { cap: 20.0, ..flow(&[(0, 1.0)]) };
    let last = Flow { priority: 2, ..flow(&[(0, 1.0)]) };
    assert_eq!(divide(&[100.0], &[capped, first, last]), [20.0, 70.0, 10.0]);
}

#[test]
fn a_link_that_is_down_carries_nothing() {
    assert_eq!(divide(&[0.0, 10.0], &[flow(&[(0, 1.0)]), flow(&[(1, 1.0)])]), [0.0, 10.0]);
}

/// Capacities of six resources, and flows over them.
fn cases() -> impl Strategy<Value = (Vec<f64>, Vec<Flow>)> {
    let capacities = prop::collection::vec((1_u32..1_000_000).prop_map(f64::from), 6);
    let part = prop_oneof![Just(1.0), Just(0.5), Just(0.125), Just(3.0)];
    let uses = prop::collection::btree_map(0..6_u32, part, 1..5);
    let cap = prop_oneof![2 => Just(f64::INFINITY), 1 => (1_u32..100_000).prop_map(f64::from)];
    let weight = prop_oneof![Just(1.0), Just(2.0), Just(10.0), Just(0.25)];
    let flow = (uses, cap, weight, 0..PRIORITIES).prop_map(|(uses, cap, weight, priority)| Flow {
        uses: uses.into_iter().collect(),
        weight,
        cap,
        priority,
    });
    (capacities, prop::collection::vec(flow, 1..12))
}

/// What flows up to a priority take of each resource.
fn taken(flows: &[Flow], rates: &[f64], up_to: u8) -> Vec<f64> {
    let mut taken = vec![0.0; 6];
    for (flow, rate) in flows.iter().zip(rates).filter(|(flow, _)| flow.priority <= up_to) {
        flow.uses.iter().for_each(|&(resource, part)| taken[resource as usize] += rate * part);
    }
    taken
}

fn near(a: f64, b: f64) -> bool {
    (a - b).abs() <= 1e-6 * a.abs().max(b.abs()).max(1.0)
}

proptest! {
    #[test]
    fn no_resource_gives_more_than_it_has((capacities, flows) in cases()) {
        let rates = divide(&capacities, &flows);
        for (taken, capacity) in taken(&flows, &rates, PRIORITIES).iter().zip(&capacities) {
            prop_assert!(*taken <= capacity * (1.0 + 1e-9) + 1e-6, "{taken} of {capacity}");
        }
    }

    /// Each flow has its cap, or a bottleneck: a full resource on which no flow of its priority has
    /// risen further. That is equivalent to max-min fairness, and implies that no rate can rise
    /// without another one's falling.
    #[test]
    fn every_flow_has_a_bottleneck((capacities, flows) in cases()) {
        let rates = divide(&capacities, &flows);
        for (flow, rate) in flows.iter().zip(&rates) {
            let level = rate / flow.weight;
            let taken = taken(&flows, &rates, flow.priority);
            let bottleneck = flow.uses.iter().any(|&(resource, _)| {
                let rivals = flows.iter().zip(&rates).filter(|(other, _)| {
                    other.priority == flow.priority && other.uses.iter().any(|(r, _)| *r == resource)
                });
                let highest = rivals.map(|(other, rate)| rate / other.weight).fold(0.0, f64::max);
                near(taken[resource as usize], capacities[resource as usize])
                    && (highest <= level || near(highest, level))
            });
            prop_assert!(near(*rate, flow.cap) || bottleneck, "{flow:?} {rates:?} {capacities:?}");
        }
    }

    #[test]
    fn the_order_of_flows_does_not_matter((capacities, flows) in cases()) {
        let rates = divide(&capacities, &flows);
        let reversed: Vec<Flow> = flows.iter().rev().cloned().collect();
        for (a, b) in rates.iter().zip(divide(&capacities, &reversed).iter().rev()) {
            prop_assert!(near(*a, *b));
        }
    }

    #[test]
    fn twice_the_capacity_is_twice_the_rate((capacities, flows) in cases()) {
        let rates = divide(&capacities, &flows);
        let doubled: Vec<f64> = capacities.iter().map(|capacity| capacity * 2.0).collect();
        let flows: Vec<Flow> =
            flows.into_iter().map(|flow| Flow { cap: flow.cap * 2.0, ..flow }).collect();
        for (a, b) in rates.iter().zip(divide(&doubled, &flows)) {
            prop_assert!(near(a * 2.0, b));
        }
    }
}
