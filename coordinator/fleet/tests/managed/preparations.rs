//! Preparations of a manager's VMs.

use rackferry_fleet::{Order, PreparationRequest, Said, log_version};
use rackferry_model::preparation::{PreparationReport, PreparedKind, PreparedVm};

use super::{Cloud, Its, Vm};
use crate::common::{Desk, SECOND};

/// What b1 is told to hold when it connects.
fn held(desk: &mut Desk) -> Vec<PreparedVm> {
    let agent = desk.connect("b1", "b", "boot", vec![]);
    desk.say(agent, Said::Prepared(PreparationReport::default()));
    let holds = desk.told().into_iter().rev().find_map(|(to, order)| match order {
        Order::Preparations(lists) if to == agent => Some(lists.holds),
        _ => None,
    });
    holds.unwrap().into_iter().map(|hold| hold.vm).collect()
}

#[test]
fn content_outlasts_a_silent_manager_and_goes_with_its_vm() {
    let mut cloud = Cloud::new(1, (Its::Completed, Vm::Running));
    cloud.desk.fleet.set_log_version(log_version::LATEST);
    let (sources, targets) = (vec!["a".to_owned()], vec!["b1".to_owned()]);
    let request = PreparationRequest { sources, targets, ..PreparationRequest::default() };
    let plan = cloud.desk.fleet.new_plan(&request.evacuation()).unwrap();
    cloud.desk.ask(|fleet, now, out| fleet.prepare(&request, plan, now, out)).unwrap();
    let before = held(&mut cloud.desk);
    assert_eq!((before[0].kind, before[0].uuid.as_deref()), (PreparedKind::Managed, Some("u0")));

    cloud.desk.restart();
    cloud.desk.fleet.set_log_version(log_version::LATEST);
    (0..60).for_each(|_| cloud.desk.pass(SECOND));
    assert_eq!(held(&mut cloud.desk), before, "the new leader has no list of the manager yet");

    cloud.vms.clear();
    cloud.pass(10);
    assert_eq!(held(&mut cloud.desk), []);
}
