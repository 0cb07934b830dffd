//! Debian guests with databases move while their clients check every answer.

use rackferry_tests::bench::real::{Case, Extras, Method, Run, comparison, run_all};
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::real::{self, Clients, Disks, GUESTS, Guest, Hosts, Load, SMALL};
use rackferry_tests::{Lab, Topology};

fn evacuate(test: &str, guests: &[Guest], disks: Disks) {
    if !real::are_here(test, guests) {
        return;
    }
    // This link is never full. On a slower one, the bytes depend on what else this machine does.
    let case = Case { guests: guests.to_vec(), load: Load::Loaded, core: Rate::gbit(10) };
    let run = Run { case, disks, method: Method::Rackferry };
    let extras = Extras { assess: true, bound: true, ..Extras::default() };
    let moved = run_all(&[run], &extras, |_| Ok(())).unwrap().pop().expect("the run has failed");
    let table = comparison(std::slice::from_ref(&moved));
    println!("{table}");
    assert!(moved.answers.errors.is_empty() && moved.answers.checked > 0, "{:?}", moved.answers);
    // On a busy machine the guests rewrite more during the copy.
    for ratio in [moved.assessed_over_sent(), moved.planned_over_sent()] {
        assert!((0.6..1.3).contains(&ratio.unwrap()), "{table}");
    }
}

#[test]
fn loaded_databases_move_without_a_wrong_answer() {
    evacuate("loaded databases move", &GUESTS[..SMALL], Disks::Shared);
}

#[test]
#[ignore = "needs all real guests"]
fn every_role_moves_with_its_local_disks() {
    evacuate("every role moves", &GUESTS[4..], Disks::Local);
}

#[test]
#[ignore = "tests the lab, not the product"]
fn clients_notice_a_lost_connection() {
    let guests = &GUESTS[..4];
    if !real::are_here("clients notice", guests) {
        return;
    }
    let lab = Lab::up(&Topology::of(1)).unwrap();
    let hosts = Hosts::start(&lab, Disks::Shared).unwrap();
    let restore = |guest| hosts.restore(lab.host("a", 1), guest).unwrap();
    guests.iter().for_each(restore);
    let clients = Clients::start(&lab, guests, Load::Idle).unwrap();
    guests.iter().for_each(|guest| hosts.remove(guest).unwrap());
    guests.iter().for_each(restore);
    let errors = clients.finish().unwrap().errors;
    assert_eq!(errors.len(), guests.len(), "{errors:#?}");
}
