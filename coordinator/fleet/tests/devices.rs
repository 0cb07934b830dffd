//! VMs with devices of their hosts go where others of the kind are free.

use crate::balance::{behind, wanted, wish};
use crate::common::{Desk, SECOND, moving, request, vm};
use rackferry_fleet::{
    Checked, Connection, Devices, Difference, Limits, MigrationId, Phase, Refusal, RunState, Said,
    Verdict, VmReport, WaitCode,
};

fn gpus(count: u32) -> Devices {
    Devices::from([("gpu".to_owned(), count)])
}

fn with_gpu(name: &str) -> VmReport {
    VmReport { devices: gpus(1), ..vm(name, RunState::Running) }
}

/// Two VMs with a GPU in rack a, and two hosts in rack b with so many that are free.
fn site(free: [u32; 2]) -> (Desk, [Connection; 2]) {
    site_with(Limits::default(), free)
}

fn site_with(limits: Limits, free: [u32; 2]) -> (Desk, [Connection; 2]) {
    let mut desk = Desk::with(limits);
    desk.connect("a1", "a", "a1", vec![with_gpu("v1"), with_gpu("v2")]);
    let hosts = ["b1", "b2"].map(|host| desk.connect(host, "b", host, vec![]));
    for (host, count) in hosts.into_iter().zip(free) {
        desk.report(host, vec![]);
        desk.say(host, Said::Devices(gpus(count)));
    }
    (desk, hosts)
}

fn targets(desk: &Desk) -> Vec<String> {
    let moves = [1, 2].map(MigrationId);
    let target = |id| desk.migration(id).record.target.to_string();
    moves.into_iter().map(target).collect()
}

#[test]
fn a_host_gets_no_more_vms_than_it_has_devices() {
    let (mut desk, _) = site([1, 1]);
    desk.evacuate("a", "b");
    let mut targets = targets(&desk);
    targets.sort();
    assert_eq!(targets, ["b1", "b2"]);
    let (mut desk, _) = site([0, 2]);
    desk.evacuate("a", "b");
    assert_eq!(self::targets(&desk), ["b2", "b2"]);
}

#[test]
fn a_plan_without_a_device_for_each_vm_is_refused() {
    let (mut desk, _) = site([1, 0]);
    let refused = desk.fleet.create_evacuation(&request("a", "b"), desk.now, &mut Vec::new());
    let Err(Refusal::NoDevice(why)) = refused else { panic!("{refused:?}") };
    assert_eq!(why.kind, "gpu");
    // An agent that has said nothing of devices has none.
    desk.connect("b1", "b", "again", vec![]);
    desk.report(Connection(4), vec![]);
    assert!(desk.fleet.create_evacuation(&request("a", "b"), desk.now, &mut Vec::new()).is_err());
}

#[test]
fn a_vm_waits_for_a_device_that_another_one_has_taken() {
    let (mut desk, [b1, _]) =
        site_with(Limits { outgoing_per_host: 1, ..Limits::default() }, [2, 0]);
    desk.evacuate("a", "b");
    assert_eq!([1, 2].map(|id| desk.phase(id)), [Phase::Preparing, Phase::Queued]);
    // The operator of the host has given the other device away.
    desk.report(b1, vec![moving("v1", RunState::Incoming, 1), with_gpu("new")]);
    desk.say(b1, Said::Devices(gpus(0)));
    desk.complete(Connection(1), b1, 1);
    let wait = desk.migration(MigrationId(2)).wait;
    let wait = wait.expect("it waits");
    assert_eq!((wait.code, &*wait.detail), (WaitCode::NoDevice, "gpu on b1"));
    desk.say(b1, Said::Devices(gpus(1)));
    assert_eq!(desk.phase(2), Phase::Preparing);
}

#[test]
fn no_more_devices_migrate_at_a_host_than_its_cards_allow() {
    let mut desk = Desk::with(Limits { device_migrations_per_host: 3, ..Limits::default() });
    let with =
        |name, migrating_devices| VmReport { migrating_devices, ..vm(name, RunState::Running) };
    let a1 = desk.connect("a1", "a", "a1", vec![with("v1", 4)]);
    desk.connect("a2", "a", "a2", vec![with("v2", 1), with("v3", 0)]);
    let b1 = desk.connect("b1", "b", "b1", vec![]);
    desk.evacuate("a", "b");
    // One VM always may, and one without such devices is not counted.
    let phases = [1, 2, 3].map(|id| desk.phase(id));
    assert_eq!(phases, [Phase::Preparing, Phase::Queued, Phase::Preparing]);
    desk.complete(a1, b1, 1);
    desk.pass(SECOND);
    assert_eq!(desk.phase(2), Phase::Preparing);
}

#[test]
fn a_vm_can_return_to_its_device_as_soon_as_its_migration_has_ended() {
    let mut desk = Desk::new();
    let a1 = desk.connect("a1", "a", "a1", vec![with_gpu("v1")]);
    let b1 = desk.connect("b1", "b", "b1", vec![]);
    desk.say(b1, Said::Devices(gpus(1)));
    desk.evacuate("a", "b");
    desk.complete(a1, b1, 1);
    desk.report(b1, vec![with_gpu("v1")]);
    assert_eq!(desk.phase(1), Phase::Announcing, "a1 has not reported its device as free");
    desk.say(a1, Said::Devices(gpus(1)));
    desk.report(a1, vec![]);
    assert_eq!(desk.phase(1), Phase::Done);
    assert_eq!(desk.migrate("v1", "a1"), Ok(MigrationId(2)));
}

#[test]
fn a_plan_file_promises_no_device_twice() {
    let (mut desk, [b1, _]) = site([2, 0]);
    let plan = desk.fleet.plan_evacuation(&request("a", "b")).expect("both fit");
    desk.say(b1, Said::Devices(gpus(1)));
    let changed = Refusal::PlanChanged(vec![Difference::NoDevice("b1".into(), "gpu".into())]);
    assert_eq!(desk.fleet.still_planned(&request("a", "b"), &plan), Err(changed));
}

#[test]
fn a_batch_promises_no_device_twice() {
    let (desk, _) = site([1, 0]);
    let batch = wanted("drs", vec![wish("v1", &["b"]), wish("v2", &["b"])]);
    let verdicts = desk.fleet.admit_batch(&batch, &Checked::default()).expect("it is weighed");
    let [Verdict::Accepted(_), Verdict::Rejected(why)] = &verdicts[..] else {
        panic!("{verdicts:?}")
    };
    assert!(why.detail.contains("too few devices of the kind gpu"), "{why:?}");
}

#[test]
fn a_restore_promises_no_device_twice() {
    let ((mut desk, [b1, _]), a1) = (site([2, 0]), Connection(1));
    let id = desk.evacuate("a", "b");
    [1, 2].into_iter().for_each(|migration| desk.complete(a1, b1, migration));
    desk.report(a1, vec![]);
    desk.report(b1, vec![with_gpu("v1"), with_gpu("v2")]);
    desk.say(a1, Said::Devices(gpus(1)));
    let plan = desk.fleet.plan_restore(id).expect("one can go back");
    assert_eq!(plan.moves.len(), 1);
    assert_eq!(plan.staying[0].why, "a1 has too few devices of the kind gpu left");
}

#[test]
fn a_detour_holds_its_device() {
    let (mut desk, _) = site([1, 0]);
    desk.connect("c1", "c", "c1", vec![with_gpu("v3")]);
    let wishes = vec![
        behind("v3", wish("v1", &["c1"])),
        behind("v1", wish("v3", &["a1"])),
        wish("v2", &["b1"]),
    ];
    let mut batch = wanted("drs", wishes);
    batch.allow_detour = true;
    let all = desk.fleet.admit_batch(&batch, &Checked::default()).expect("it is weighed");
    let accepted: Vec<_> = all.iter().map(|one| matches!(one, Verdict::Accepted(_))).collect();
    assert_eq!(accepted, [true, true, false], "{all:?}");
}
