//! Plans of `rackferry rebalance`: only moves that would start.

use rackferry_fleet::{
    BalanceLimits, Bounds, Limits, LoadedSite, RunState, SiteRequest, Verdict, VmReport, Wish,
};

use super::{four_hosts, wanted, wish};
use crate::common::{Desk, MIB, vm};

/// Three full hosts, and three without VMs.
fn uneven(limits: Limits) -> Desk {
    let mut desk = Desk::with(limits);
    for host in ["a1", "a2", "a3"] {
        let name = |n: usize| format!("{host}-{n:02}");
        let vms =
            (0..90).map(|n| VmReport { memory_bytes: 10 * MIB, ..vm(&name(n), RunState::Running) });
        desk.connect(host, "a", host, vms.collect());
    }
    for host in ["b1", "b2", "b3"] {
        desk.connect(host, "a", host, vec![]);
    }
    desk
}

fn planned(site: &LoadedSite, moves: usize) -> (LoadedSite, Vec<Wish>) {
    let mut after = site.clone();
    let steps = after.even_out(&Bounds { moves, core_bytes: u64::MAX, min_gain: 0.1 });
    assert_eq!(site.after(&steps), after);
    let wishes = steps.iter().map(|step| wish(step.vm.as_str(), &[step.target.as_str()]));
    (after, wishes.collect())
}

#[test]
fn as_many_moves_are_planned_as_a_balancer_may_have() {
    let desk = uneven(Limits::default());
    let (site, _) = desk.fleet.loaded_site(&SiteRequest::default()).unwrap();
    let left = desk.fleet.moves_left("rackferry rebalance");
    assert_eq!(left, 16);
    let (_, wishes) = planned(&site, left.min(100));
    let request = wanted("rackferry rebalance", wishes);
    let verdicts = desk.fleet.admit_batch(&request, &Default::default()).unwrap();
    assert_eq!(verdicts.len(), 16);
    assert!(verdicts.iter().all(|verdict| matches!(verdict, Verdict::Accepted(_))), "{verdicts:?}");
}

#[test]
fn a_host_that_has_had_its_moves_for_an_hour_is_left_out() {
    let balance = BalanceLimits { moves_per_host_hour: 1, ..BalanceLimits::default() };
    let mut desk = four_hosts(Limits { balance, ..Limits::default() });
    desk.submit(wanted("balancer", vec![wish("one", &["b1"])]));
    desk.complete_move("one");
    let (loaded, _) = desk.fleet.loaded_site(&SiteRequest::default()).unwrap();
    let hosts: Vec<&str> = loaded.hosts.iter().map(|host| host.name.as_str()).collect();
    assert_eq!(hosts, ["a2", "b2"]);
}
