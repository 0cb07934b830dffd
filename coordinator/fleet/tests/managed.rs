//! Carriers, and a manager that fails, forgets and lies.

use std::collections::BTreeMap;

use rackferry_fleet::{
    Checked, Condition, Connection, EvacuationId, EvacuationRequest, EvacuationState, Event,
    Limits, MigrationId, Order, Outcome, Phase, Said, Strangers, log_version,
};
use rackferry_model::carrier::{CarriedVm, CarrierReport};
use rackferry_model::manager::{
    Listing, ManagedHost, ManagedHostState, ManagedMigration, ManagedMigrationState as Its,
    ManagedVm, ManagedVmState as Vm, ManagerAnswer, ManagerCall, ManagerError, VmStatus,
};

use crate::balance::{wanted, wish};
use crate::common::{Desk, MIB, SECOND, progress, request, unmanaged};

struct Site {
    desk: Desk,
    hosts: Vec<ManagedHost>,
    vms: Vec<ManagedVm>,
    migrations: BTreeMap<String, Vec<ManagedMigration>>,
    /// What a start call makes of its migration and its VM.
    result: (Its, Vm),
    fails: fn(&ManagerCall) -> bool,
    /// It vetoes targets whose names do not begin with this.
    accepted: &'static str,
    /// In the place of `result`, for a start call with this number; whether its VM leaves.
    mishap: fn(usize) -> Option<(Its, Vm, bool)>,
    refuses: fn(&str) -> Option<ManagerError>,
    starts: usize,
    cancels: usize,
}

impl Site {
    fn new(vms: usize, result: (Its, Vm)) -> Self {
        let mut desk = Desk::with(Limits { manager_per_host: 1, ..Limits::default() });
        desk.fleet.set_log_version(log_version::MANAGERS);
        let hosts = ["a1", "b1", "b2", "b3"].map(|host| {
            desk.connect(host, &host[..1], "boot", vec![]);
            ManagedHost {
                name: host.into(),
                state: ManagedHostState::Enabled,
                arriving: vec![],
                leaving: vec![],
            }
        });
        let vm = |n| ManagedVm {
            name: format!("v{n}").as_str().into(),
            uuid: format!("u{n}"),
            host: "a1".into(),
            memory_bytes: 50 * MIB,
            state: Vm::Running,
            advice: "mend it".into(),
        };
        let mut site = Self {
            desk,
            hosts: hosts.into(),
            vms: (0..vms).map(vm).collect(),
            migrations: BTreeMap::new(),
            result,
            fails: |_| false,
            accepted: "",
            mishap: |_| None,
            refuses: |_| None,
            starts: 0,
            cancels: 0,
        };
        site.pass(1);
        site
    }

    fn pass(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.desk.pass(SECOND);
            let mut out = Vec::new();
            let tasks = self.desk.fleet.manager_tasks(self.desk.now, &mut out);
            self.desk.take(out);
            for task in tasks {
                let (answer, mut out) = (self.answer(&task.call), Vec::new());
                self.desk.fleet.manager_answered(&task, answer, self.desk.now, &mut out);
                self.desk.take(out);
            }
        }
    }

    fn answer(&mut self, call: &ManagerCall) -> Result<ManagerAnswer, ManagerError> {
        match call {
            _ if (self.fails)(call) => return Err(ManagerError::Unknown("timed out".into())),
            ManagerCall::List => {
                let (hosts, vms) = (self.hosts.clone(), self.vms.clone());
                return Ok(ManagerAnswer::Listing(Listing { hosts, vms }));
            }
            ManagerCall::Status { uuid } => {
                let vm = self.vms.iter().find(|vm| vm.uuid == *uuid).cloned();
                let migrations = self.migrations.get(uuid).cloned().unwrap_or_default();
                return Ok(ManagerAnswer::Status(VmStatus { vm, migrations }));
            }
            ManagerCall::Disable { host, disabled } => {
                self.hosts.iter_mut().find(|it| it.name == *host).unwrap().state =
                    if *disabled { ManagedHostState::Cordoned } else { ManagedHostState::Enabled };
            }
            ManagerCall::Start { uuid, target, .. } => {
                self.starts += 1;
                (self.refuses)(uuid).map_or(Ok(()), Err)?;
                let vm = self.vms.iter_mut().find(|vm| vm.uuid == *uuid).unwrap();
                let (id, state) = (
                    self.starts.to_string(),
                    if target.as_str().starts_with(self.accepted) {
                        self.result.0
                    } else {
                        Its::Vetoed
                    },
                );
                let usual = (state, self.result.1, state == Its::Completed);
                let (state, vm_state, leaves) = (self.mishap)(self.starts).unwrap_or(usual);
                vm.state = vm_state;
                if leaves {
                    vm.host = target.clone();
                }
                let its = ManagedMigration { id, state, reason: String::new() };
                self.migrations.entry(uuid.clone()).or_default().push(its);
            }
            ManagerCall::Cancel { .. } => self.cancels += 1,
        }
        Ok(ManagerAnswer::Done)
    }

    fn evacuate(&mut self, seconds: u32) -> EvacuationId {
        let id = self.desk.evacuate("a", "b");
        self.pass(seconds);
        id
    }

    fn has_ended(&self, id: EvacuationId) -> bool {
        self.desk.fleet.evacuation(id).unwrap().record.ended.is_some()
    }

    /// Its state, and how many VMs are done, failed and uncertain.
    fn outcome(&self, id: EvacuationId) -> (EvacuationState, [u32; 3]) {
        let view = self.desk.fleet.evacuation(id).unwrap();
        (view.state, [view.totals.done, view.totals.failed, view.totals.uncertain])
    }

    fn reason(&self, id: u64) -> &str {
        self.desk.fleet.migration(MigrationId(id)).unwrap().reason
    }

    fn pause(&mut self, id: EvacuationId, paused: bool) {
        let mut out = Vec::new();
        self.desk.fleet.pause_evacuation(id, paused, self.desk.now, &mut out).unwrap();
        self.desk.take(out);
    }

    fn is_reported_empty(&mut self) -> bool {
        let mut out = Vec::new();
        let id = self.desk.fleet.create_evacuation(&request("a", "b"), self.desk.now, &mut out);
        self.desk.take(out);
        self.pass(30);
        id.is_ok_and(|id| self.desk.fleet.evacuation(id).unwrap().state == EvacuationState::Done)
    }
}

const WORKS: (Its, Vm) = (Its::Completed, Vm::Running);

#[test]
fn a_manager_that_works_empties_the_rack() {
    assert!(Site::new(3, WORKS).is_reported_empty());
}

#[test]
fn a_veto_of_somebody_elses_request_does_not_end_an_attempt() {
    let fails = |call: &ManagerCall| matches!(call, ManagerCall::Start { .. });
    let mut site = Site { fails, ..Site::new(1, WORKS) };
    let id = site.evacuate(10);
    // The start call has timed out, and reaches the manager after another one.
    for (state, vm, seconds) in [(Its::Vetoed, Vm::Running, 30), (Its::Running, Vm::Busy, 300)] {
        let its = ManagedMigration { id: format!("{state:?}"), state, reason: String::new() };
        site.migrations.entry("u0".into()).or_default().push(its);
        site.vms[0].state = vm;
        site.pass(seconds);
        assert!(site.desk.fleet.migration(MigrationId(1)).unwrap().record.is_ordered());
    }
    site.desk.cancel(id);
    site.pass(10);
    assert_eq!(site.cancels, 1);
}

#[test]
fn a_broken_link_does_not_put_every_server_in_error() {
    let mut site = Site::new(20, (Its::Failed, Vm::Blocked));
    site.evacuate(400);
    assert!(site.starts < 10, "{} of 20 are in ERROR", site.starts);
}

#[test]
fn an_evacuation_whose_migrations_all_fail_goes_on_hold() {
    let mut site = Site::new(3, (Its::Failed, Vm::Running));
    site.evacuate(600);
    assert!(format!("{:?}", site.desk.notices).contains("on hold"), "{} starts", site.starts);
}

#[test]
fn a_record_that_stays_running_for_an_idle_vm_ends() {
    let mut site = Site::new(1, (Its::Running, Vm::Running));
    let id = site.evacuate(10);
    site.desk.cancel(id);
    site.pass(3 * 3600);
    assert!(site.has_ended(id), "{} cancel calls", site.cancels);
}

#[test]
fn a_record_that_stays_preparing_for_an_idle_vm_does_not_hold_its_host() {
    let mut site = Site::new(2, (Its::Waiting, Vm::Running));
    site.evacuate(1800);
    assert!(site.starts > 1);
}

#[test]
fn a_migration_waits_for_a_silent_manager_for_an_hour() {
    let mut site = Site::new(1, (Its::Running, Vm::Busy));
    let id = site.evacuate(10);
    site.fails = |_| true;
    site.desk.cancel(id);
    site.pass(3 * 3600);
    assert!(site.has_ended(id));
}

#[test]
fn a_cancel_that_was_accepted_is_not_repeated_at_once() {
    let mut site = Site::new(1, (Its::Waiting, Vm::Busy));
    let id = site.evacuate(10);
    site.desk.cancel(id);
    site.pass(60);
    assert!(site.cancels <= 6, "{} cancel calls", site.cancels);
}

#[test]
fn a_paused_evacuation_makes_no_start_call() {
    let mut site = Site { fails: |_| true, ..Site::new(1, WORKS) };
    let id = site.evacuate(60);
    site.pause(id, true);
    site.pass(1800);
    site.fails = |_| false;
    site.pass(30);
    assert_eq!(site.starts, 0);
}

#[test]
fn a_rack_with_a_qemu_is_not_empty_whatever_its_manager_reports() {
    let mut site = Site::new(1, WORKS);
    site.desk.say(Connection(1), Said::Strangers(unmanaged("instance-1", "u0")));
    site.desk.migrate("v0", "b1").unwrap();
    site.pass(10);
    assert!(!site.is_reported_empty());
}

#[test]
fn an_evacuation_is_not_done_while_its_manager_still_fills_the_rack() {
    let mut site = Site::new(1, WORKS);
    site.fails = |call| matches!(call, ManagerCall::Disable { .. });
    assert!(!site.is_reported_empty(), "a1 is {:?}", site.hosts[0].state);
}

/// This is what the Nova driver makes of a cell that is down.
#[test]
fn one_list_without_a_cell_does_not_end_the_queued_migrations() {
    let mut site = Site::new(5, WORKS);
    let id = site.evacuate(0);
    site.pause(id, true);
    site.pass(5);
    let (vms, hosts) = (std::mem::take(&mut site.vms), site.hosts.clone());
    site.hosts.iter_mut().for_each(|host| host.state = ManagedHostState::Down);
    site.fails = |call| matches!(call, ManagerCall::Status { .. });
    site.pass(11);
    site.fails = |_| false;
    (site.vms, site.hosts) = (vms, hosts);
    site.pause(id, false);
    site.pass(120);
    assert_eq!(site.starts, 5);
}

#[test]
fn a_cordon_disables_a_service_that_is_down() {
    let mut site = Site::new(0, WORKS);
    site.hosts[0].state = ManagedHostState::Down;
    site.pass(11);
    site.desk.cordon("a", true);
    site.pass(60);
    assert_eq!(site.hosts[0].state, ManagedHostState::Cordoned);
}

#[test]
fn rebalance_sees_no_room_on_a_host_that_the_manager_has_disabled() {
    let mut site = Site::new(10, WORKS);
    site.hosts[1].state = ManagedHostState::Disabled;
    site.pass(11);
    let (loaded, _) = site.desk.fleet.loaded_site(&Default::default()).unwrap();
    assert!(!loaded.hosts.iter().any(|it| it.name.as_str() == "b1" && it.free_bytes > 0));
}

#[test]
fn vetoes_put_no_evacuation_on_hold() {
    let mut site = Site::new(1, (Its::Vetoed, Vm::Running));
    let id = site.evacuate(100);
    assert!(site.has_ended(id) && site.starts == 5, "{} starts", site.starts);
}

#[test]
fn a_rack_is_not_empty_by_a_list_from_before_its_evacuation() {
    for (is_there, is_cordoned) in [(true, false), (false, false), (true, true)] {
        let mut site = Site::new(1, WORKS);
        site.vms[0].host = "b1".into();
        site.desk.cordon("a", is_cordoned);
        site.pass(12);
        site.vms[0].state = Vm::Busy;
        if is_there {
            site.vms[0].host = "a1".into();
        } else {
            site.hosts[0].arriving.push("v0".into());
        }
        let id = site.evacuate(4);
        assert_eq!(site.desk.fleet.evacuation(id).unwrap().state, EvacuationState::Incomplete);
    }
}

fn carrier(addresses: &[&str], vms: Vec<CarriedVm>) -> Said {
    let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
    Said::Carrier(CarrierReport { addresses, vms, ..CarrierReport::default() })
}

fn carried(migration: Option<u64>, outcome: Option<Outcome>) -> CarriedVm {
    let (name, uuid, target, reason) = ("v0".into(), "u0".into(), "b1".into(), String::new());
    CarriedVm {
        session: 7,
        migration: migration.map(MigrationId),
        name,
        uuid,
        target,
        memory_bytes: 0,
        progress: progress(0.5),
        outcome,
        reason,
    }
}

#[test]
fn after_a_veto_each_other_host_is_tried_once() {
    for accepted in ["b1", "b2", "b3"] {
        let mut site = Site { accepted, ..Site::new(1, WORKS) };
        let id = site.desk.evacuate("a", "b");
        site.pass(120);
        assert_eq!(site.desk.fleet.evacuation(id).unwrap().state, EvacuationState::Done);
        assert!(site.starts <= 3, "{:?}", site.migrations);
        assert_eq!(site.desk.fleet.host(&accepted.into()).unwrap().memory_free_bytes, 950 * MIB);
    }
}

#[test]
fn a_host_that_others_have_disabled_stays_so_and_gets_no_vm() {
    let mut site = Site::new(1, WORKS);
    site.hosts[1].state = ManagedHostState::Disabled;
    site.pass(11);
    for (cordoned, other) in
        [(true, ManagedHostState::Cordoned), (false, ManagedHostState::Enabled)]
    {
        site.desk.cordon("b", cordoned);
        site.pass(1);
        assert_eq!([site.hosts[1].state, site.hosts[2].state], [ManagedHostState::Disabled, other]);
    }
    let refusal = site.desk.migrate("v0", "b1").unwrap_err().to_string();
    assert!(refusal.contains("its manager has not enabled b1"), "{refusal}");
}

#[test]
fn a_silent_manager_makes_its_vms_unknown_and_a_blocked_vm_has_its_advice() {
    let mut site = Site { fails: |_| true, ..Site::new(1, WORKS) };
    site.pass(11);
    assert_eq!(site.desk.vm("v0").condition, Condition::Unknown);
    assert!(site.desk.migrate("v0", "b1").unwrap_err().to_string().contains("timed out"));
    site.fails = |_| false;
    site.vms[0].state = Vm::Blocked;
    site.pass(11);
    assert!(site.desk.migrate("v0", "b1").unwrap_err().to_string().contains("mend it"));
}

#[test]
fn an_address_of_several_hosts_is_diverted_to_none() {
    let Site { mut desk, .. } = Site::new(1, WORKS);
    desk.say(Connection(1), carrier(&["10.1.0.1", "192.168.122.1"], vec![]));
    desk.say(Connection(2), carrier(&["192.168.122.1"], vec![]));
    desk.told();
    (0..2).for_each(|_| desk.pass(SECOND));
    let [(_, Order::Carriers(peers)), _] = &desk.told()[..] else {
        panic!("each carrier is told once")
    };
    assert_eq!(
        format!("{:?}", peers.iter().map(|peer| &peer.addresses).collect::<Vec<_>>()),
        "[[10.1.0.1]]"
    );
}

#[test]
fn a_carried_migration_is_recorded_once_whichever_coordinator_leads() {
    let Site { mut desk, .. } = Site::new(1, WORKS);
    desk.say(Connection(1), carrier(&[], vec![carried(None, None)]));
    desk.restart();
    let source = desk.connect("a1", "a", "boot", vec![]);
    for vm in [carried(None, None), carried(Some(1), None)] {
        desk.say(source, carrier(&[], vec![vm]));
        assert_eq!(desk.phase(1), Phase::Copying);
    }
    assert_eq!(desk.told().iter().filter(|(_, order)| matches!(order, Order::Carry(_))).count(), 1);
    (0..2)
        .for_each(|_| desk.say(source, carrier(&[], vec![carried(Some(1), Some(Outcome::Moved))])));
    assert_eq!((desk.phase(1), desk.fleet.migrations().count()), (Phase::Done, 1));
}

#[test]
fn the_next_migration_is_requested_when_a_stream_has_arrived() {
    for (outcome, starts) in [(Outcome::Moved, 2), (Outcome::RolledBack, 1)] {
        let mut site = Site::new(3, (Its::Running, Vm::Busy));
        site.evacuate(10);
        assert_eq!(site.starts, 1);
        site.desk.say(Connection(1), carrier(&[], vec![carried(Some(1), Some(outcome))]));
        site.pass(10);
        assert_eq!(site.starts, starts);
    }
}

#[test]
fn a_plan_waits_for_a_new_list_unless_the_manager_fails() {
    let mut site = Site::new(1, WORKS);
    site.vms.push(ManagedVm { name: "new".into(), uuid: "new".into(), ..site.vms[0].clone() });
    site.desk.fleet.want_listing(site.desk.now, &mut Vec::new());
    assert!(site.desk.fleet.awaits_listing());
    site.pass(1);
    assert!(!site.desk.fleet.awaits_listing() && site.is_reported_empty());

    site.fails = |_| true;
    site.pass(11);
    site.desk.fleet.want_listing(site.desk.now, &mut Vec::new());
    assert!(!site.desk.fleet.awaits_listing());
}

const BREAKS_ON_TARGET: Option<(Its, Vm, bool)> = Some((Its::Failed, Vm::Blocked, true));
const BREAKS_BEFORE_START: Option<(Its, Vm, bool)> = Some((Its::Vetoed, Vm::Blocked, false));

#[test]
fn vms_that_break_on_their_targets_have_not_moved_and_hold_the_rest_until_it_is_resumed() {
    let mut site = Site { mishap: |_| BREAKS_ON_TARGET, ..Site::new(6, WORKS) };
    let id = site.evacuate(1800);
    assert_eq!((site.starts, site.outcome(id)), (2, (EvacuationState::Running, [0, 0, 2])));
    assert!(site.reason(1).contains("mend it"), "{}", site.reason(1));

    site.desk.restart();
    site.desk.fleet.set_log_version(log_version::MANAGERS);
    for host in ["a1", "b1", "b2", "b3"] {
        site.desk.connect(host, &host[..1], "boot", vec![]);
    }
    site.pass(900);
    assert_eq!(site.starts, 2, "a new leader holds, too");

    site.mishap = |_| None;
    site.pause(id, false);
    site.pass(120);
    assert_eq!(site.outcome(id), (EvacuationState::Incomplete, [4, 0, 2]));
}

#[test]
fn a_hold_that_nobody_resumes_ends_the_evacuation() {
    let mut site = Site { mishap: |_| BREAKS_ON_TARGET, ..Site::new(6, WORKS) };
    let id = site.evacuate(2 * 3600);
    assert_eq!((site.starts, site.outcome(id)), (2, (EvacuationState::Incomplete, [0, 4, 2])));
}

#[test]
fn successes_in_between_do_not_excuse_harm() {
    let mut site = Site::new(10, WORKS);
    site.mishap = |start| BREAKS_ON_TARGET.filter(|_| start % 2 == 1);
    site.evacuate(600);
    assert_eq!(site.starts, 3);
}

#[test]
fn vms_that_break_before_their_start_are_no_vetoes() {
    let mut site = Site { mishap: |_| BREAKS_BEFORE_START, ..Site::new(6, WORKS) };
    let id = site.evacuate(100);
    assert_eq!(site.starts, 2);
    assert!(site.reason(1).contains("failed before the migration began"), "{}", site.reason(1));
    // Their guests run, so the evacuation tries again by itself.
    site.mishap = |_| None;
    site.pass(120);
    assert_eq!(site.outcome(id), (EvacuationState::Incomplete, [4, 2, 0]));
}

#[test]
fn a_migration_from_before_the_harm_does_not_end_its_hold() {
    let mut site = Site::new(6, WORKS);
    site.vms[0].host = "b3".into();
    site.pass(11);
    site.mishap = |start| {
        if start <= 2 { Some((Its::Running, Vm::Busy, false)) } else { BREAKS_BEFORE_START }
    };
    let request =
        EvacuationRequest { sources: vec!["a".into(), "b3".into()], ..request("a", "b1") };
    let mut out = Vec::new();
    let id = site.desk.fleet.create_evacuation(&request, site.desk.now, &mut out).unwrap();
    site.desk.take(out);
    for vm in [1, 0] {
        site.pass(20);
        (site.vms[vm].host, site.vms[vm].state) = ("b1".into(), Vm::Running);
        site.migrations.get_mut(&format!("u{vm}")).unwrap()[0].state = Its::Completed;
    }
    site.pass(40);
    assert_eq!((site.starts, site.outcome(id).1), (4, [2, 2, 0]));
}

#[test]
fn a_vm_that_breaks_before_its_evacuation_ends_has_not_moved() {
    for (state, outcome) in [
        (Vm::Blocked, (EvacuationState::Incomplete, [1, 0, 1])),
        // Its user may do this.
        (Vm::Off, (EvacuationState::Done, [2, 0, 0])),
        (Vm::Pinned, (EvacuationState::Done, [2, 0, 0])),
    ] {
        let mut site = Site::new(2, WORKS);
        let id = site.evacuate(0);
        while site.starts < 2 {
            site.pass(1);
        }
        site.vms[0].state = state;
        site.pass(30);
        assert_eq!(site.outcome(id), outcome, "{state:?}");
    }
}

#[test]
fn a_vm_that_leaves_after_its_attempt_was_given_up_and_breaks_is_lost() {
    let mut site = Site::new(1, (Its::Running, Vm::Running));
    let id = site.evacuate(10);
    site.pause(id, true);
    site.pass(150);
    assert!(site.reason(1).contains("abandoned"), "{}", site.reason(1));
    (site.vms[0].host, site.vms[0].state) = ("b1".into(), Vm::Blocked);
    site.pass(11);
    if !site.has_ended(id) {
        site.pause(id, false);
    }
    site.pass(60);
    assert_eq!((site.starts, site.outcome(id)), (1, (EvacuationState::Incomplete, [0, 0, 1])));
}

#[test]
fn a_vm_whose_qemu_does_not_arrive_is_lost_whatever_its_manager_reports() {
    for (arrives, totals) in [(true, [1, 0, 0]), (false, [0, 0, 1])] {
        let mut site = Site { accepted: "b1", ..Site::new(1, WORKS) };
        let qemu = || Said::Strangers(unmanaged("instance-1", "u0"));
        site.desk.say(Connection(1), qemu());
        let id = site.desk.evacuate("a", "b1");
        site.pass(10);
        site.desk.say(Connection(1), Said::Strangers(Strangers::default()));
        site.desk.say(
            Connection(2),
            if arrives { qemu() } else { Said::Strangers(Strangers::default()) },
        );
        site.pass(60);
        assert_eq!(site.outcome(id).1, totals);
        assert_eq!(format!("{:?}", site.desk.fleet.problems("")).contains("no QEMU"), !arrives);
    }
}

#[test]
fn a_vm_that_is_deleted_on_its_way_has_not_moved() {
    let mut site = Site::new(1, (Its::Running, Vm::Busy));
    let id = site.evacuate(10);
    site.vms.clear();
    site.pass(10);
    assert_eq!(site.outcome(id), (EvacuationState::Done, [0, 0, 0]));
}

#[test]
fn a_refusal_is_no_outage_and_a_lasting_one_is_not_repeated() {
    let lasting: fn(&str) -> _ =
        |uuid| (uuid == "u0").then(|| ManagerError::Unmovable("SEV".into()));
    let passing: fn(&str) -> _ =
        |uuid| (uuid == "u0").then(|| ManagerError::Refused("locked".into()));
    for (refuses, starts) in [(lasting, 3), (passing, 7)] {
        let mut site = Site { refuses, ..Site::new(3, WORKS) };
        let id = site.evacuate(100);
        assert_eq!(
            (site.starts, site.outcome(id)),
            (starts, (EvacuationState::Incomplete, [2, 1, 0]))
        );
    }
}

#[test]
fn a_batch_stops_when_its_manager_harms_vms() {
    let mut site = Site { mishap: |_| BREAKS_BEFORE_START, ..Site::new(6, WORKS) };
    let request = wanted("balancer", (0..6).map(|n| wish(&format!("v{n}"), &["b1"])).collect());
    let passed = site.vms.iter().map(|vm| (vm.name.clone(), "b1".into())).collect();
    let (checked, mut out) = (Checked { passed, ..Checked::default() }, Vec::new());
    site.desk.fleet.submit_moves(&request, &checked, site.desk.now, &mut out).unwrap();
    site.desk.take(out);
    site.pass(600);
    assert_eq!(site.starts, 2);
}

#[test]
fn a_host_is_not_empty_while_its_manager_keeps_data_there_or_does_not_reach_it() {
    let changes: [fn(&mut ManagedHost); 2] =
        [|host| host.leaving.push("v9".into()), |host| host.state = ManagedHostState::Down];
    for change in changes {
        let mut site = Site::new(0, WORKS);
        change(&mut site.hosts[0]);
        site.pass(11);
        assert_eq!(site.desk.fleet.strangers_on(&["a".into()]).len(), 1);
        assert!(!site.is_reported_empty());
    }
}

#[test]
fn a_check_names_what_it_cannot_know() {
    let mut site = Site::new(0, WORKS);
    let unknown = |site: &Site| site.desk.fleet.strangers_on(&["a".into()]).len();
    assert_eq!(unknown(&site), 0);
    site.fails = |_| true;
    site.pass(11);
    assert_eq!(unknown(&site), 1, "the manager's list");
    site.fails = |_| false;
    site.pass(11);
    site.desk.handle(Event::Disconnected(Connection(1)));
    assert_eq!(unknown(&site), 1, "the agent's list");
}

#[test]
fn addresses_that_are_not_diverted_are_a_problem() {
    let Site { mut desk, .. } = Site::new(0, WORKS);
    let addresses = vec!["10.1.0.1".parse().unwrap()];
    let report = CarrierReport { addresses, omitted_addresses: 9, ..CarrierReport::default() };
    desk.say(Connection(2), Said::Carrier(report));
    let problems = format!("{:?}", desk.fleet.problems(""));
    assert!(problems.contains("9 of its addresses are not carried"), "{problems}");
}
