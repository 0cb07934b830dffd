//! A manager's placement rules, and what its vetoes teach.

use std::sync::Arc;

use rackferry_fleet::{
    EvacuationState::Done, HostName, Limits, PreparedAt, Refusal, StayCause, Survey,
};
use rackferry_model::manager::{ManagedMigrationState as Its, ManagedVmState as Vm, ManagerCall};
use rackferry_model::rules::{Group, GroupPolicy, Rule};

use super::{Cloud, WORKS};
use crate::common::{MIB, request};

fn cloud(vms: usize) -> Cloud {
    let limits =
        Limits { manager_per_host: 1, manager_has_rules: true, attempts: 2, ..Limits::default() };
    Cloud::with(limits, vms, WORKS)
}

impl Cloud {
    fn exclude(&mut self, hosts: &[&str], is_firm: bool) {
        let excluded = hosts.iter().map(|host| (*host).into()).collect();
        self.rules.rules.push(Arc::new(Rule { why: "its zone".into(), excluded, is_firm }));
    }

    fn group(&mut self, policy: GroupPolicy) {
        let members = self.vms.iter().map(|vm| vm.name.clone()).collect();
        self.rules.group = Some(Arc::new(Group { name: "group db".into(), members, policy }));
    }

    /// As before a plan.
    fn read(&mut self) {
        self.pass(15);
        self.desk.fleet.want_rules(&["v0".into()]);
        assert!(self.desk.fleet.awaits_rules());
        self.pass(1);
        assert!(!self.desk.fleet.awaits_rules());
    }

    /// Where the VMs are after an evacuation, and how many requests that took.
    fn emptied(&mut self) -> (String, usize) {
        let id = self.evacuate(100);
        assert_eq!(self.desk.state(id), Done, "{:?}", self.migrations);
        let mut hosts: Vec<_> = self.vms.iter().map(|vm| vm.host.as_str()).collect();
        hosts.sort_unstable();
        (hosts.join(" "), self.starts)
    }

    fn refusal(&mut self) -> String {
        self.read();
        self.desk.try_evacuate(&request("a", "b")).unwrap_err().to_string()
    }
}

#[test]
fn no_request_is_vain_even_if_the_plan_has_not_known_the_rules() {
    for (is_firm, is_read) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut cloud = cloud(3);
        cloud.exclude(&["b1", "b2"], is_firm);
        if is_read {
            cloud.read();
        }
        assert_eq!(cloud.emptied(), ("b3 b3 b3".into(), 3));
    }
}

#[test]
fn a_doubt_keeps_no_vm_from_moving() {
    let mut cloud = cloud(3);
    cloud.vms.iter_mut().for_each(|vm| vm.memory_bytes = 400 * MIB);
    cloud.exclude(&["b1", "b2"], false);
    cloud.read();
    let mut survey = cloud.desk.fleet.new_survey(&request("a", "b")).unwrap().unwrap();
    survey.settle_doubts();
    assert_eq!(Vec::from_iter(survey.leaving.iter().map(|it| it.demand.avoid.len())), [2, 2, 0]);
    assert_eq!(cloud.emptied(), ("b1 b3 b3".into(), 3));
}

#[test]
fn a_firm_rule_is_named_and_the_manager_not_asked() {
    let mut cloud = cloud(1);
    cloud.exclude(&["b1", "b2", "b3"], true);
    let id = cloud.evacuate(30);
    assert!(cloud.has_ended(id) && cloud.starts == 0);
    cloud.desk.fleet.want_rules(&["v0".into()]);
    cloud.pass(1);
    assert!(cloud.desk.fleet.ruling(&"v0".into(), &[]).nowhere.unwrap().contains("its zone"));
}

#[test]
fn a_host_gets_no_more_of_a_group_than_it_may() {
    for (vms, is_read) in [(4, true), (4, false), (5, true)] {
        let mut cloud = cloud(vms);
        cloud.vms[1].host = "b2".into();
        cloud.exclude(&["b1"], true);
        cloud.group(GroupPolicy::PerHost(2));
        if is_read {
            cloud.read()
        } else {
            cloud.pass(15)
        }
        match vms {
            4 => assert_eq!(cloud.emptied(), ("b2 b2 b3 b3".into(), 3)),
            _ => assert!(cloud.refusal().contains("its group db allows 2 per host")),
        }
    }
}

#[test]
fn members_that_do_not_fit_can_be_skipped() {
    let mut cloud = cloud(5);
    cloud.group(GroupPolicy::PerHost(1));
    let refusal = cloud.refusal();
    assert!(refusal.contains("v3") && refusal.contains("v4"), "{refusal}");
    let mut skipping = request("a", "b");
    skipping.evacuation_options.skip_blocked = true;
    let id = cloud.desk.try_evacuate(&skipping).unwrap();
    let causes = cloud.desk.evacuation(id).record.left_out.iter().map(|one| one.cause);
    assert_eq!(Vec::from_iter(causes), [Some(StayCause::NoTarget); 2]);
    cloud.pass(100);
    assert_eq!(cloud.starts, 3);
}

#[test]
fn a_vm_that_a_firm_rule_keeps_from_all_targets_stays_with_that_cause() {
    let mut cloud = cloud(1);
    cloud.exclude(&["b1", "b2", "b3"], true);
    cloud.read();
    let mut skipping = request("a", "b");
    skipping.evacuation_options.skip_blocked = true;
    let refused = cloud.desk.try_evacuate(&skipping);
    let Err(Refusal::NoneMovable(staying)) = refused else { panic!("{refused:?}") };
    assert_eq!(staying[0].cause, Some(StayCause::NoTarget));
}

#[test]
fn members_on_their_way_count() {
    let limits = Limits { manager_per_host: 3, manager_has_rules: true, ..Limits::default() };
    let mut cloud = Cloud::with(limits, 3, (Its::Running, Vm::Busy));
    // Somebody else is moving one.
    cloud.vms[2].host = "b1".into();
    cloud.hosts[2].arriving.push("v2".into());
    cloud.group(GroupPolicy::PerHost(1));
    cloud.pass(15);
    cloud.evacuate(30);
    assert_eq!(cloud.starts, 1);
}

#[test]
fn a_member_of_an_affinity_group_only_joins_another() {
    let mut cloud = cloud(2);
    cloud.group(GroupPolicy::Together);
    assert!(cloud.refusal().contains("its group db has no member there"));
    cloud.vms[1].host = "b2".into();
    cloud.read();
    assert_eq!(cloud.emptied(), ("b2 b2".into(), 1));
}

#[test]
fn a_deleted_group_bars_nothing_although_other_rules_are_never_shown() {
    let mut cloud = Cloud { gaps: vec!["pinned zones".into()], ..cloud(2) };
    cloud.group(GroupPolicy::Together);
    assert!(cloud.refusal().contains("its group db has no member there"));
    cloud.rules.group = None;
    cloud.read();
    assert_eq!(cloud.emptied().1, 2);
}

#[test]
fn a_host_refuses_vms_of_one_kind_or_cell_only_once() {
    for has_cells in [false, true] {
        let mut cloud = Cloud { accepted: "b3", has_cells, ..cloud(4) };
        cloud.rules.kind = (!has_cells).then_some(1);
        assert_eq!(cloud.emptied(), ("b3 b3 b3 b3".into(), 6));
    }
}

#[test]
fn unread_rules_are_a_gap_and_vetoes_leave_attempts_for_other_hosts() {
    let fails = |call: &ManagerCall| matches!(call, ManagerCall::Rules { .. });
    let mut cloud = Cloud { accepted: "b3", fails, ..cloud(1) };
    assert_eq!(cloud.emptied(), ("b3".into(), 3));
    assert_eq!(cloud.desk.fleet.ruling(&"v0".into(), &[]).gaps, ["timed out"]);
}

#[test]
fn after_a_veto_the_manager_chooses_among_the_targets() {
    let mut cloud = Cloud { accepted: "b3", chooses: true, ..cloud(1) };
    assert_eq!(cloud.emptied(), ("b3".into(), 2));
    assert_eq!(cloud.offered, ["b1", "b2", "b3"].map(HostName::new));
    let record = cloud.desk.migration(rackferry_fleet::MigrationId(2)).record;
    assert_eq!(record.target.as_str(), "b3");
}

#[test]
fn an_idle_site_reads_no_rules() {
    let mut cloud = cloud(2);
    cloud.emptied();
    cloud.fails = |call| {
        assert!(!matches!(call, ManagerCall::Rules { .. }));
        false
    };
    cloud.pass(1000);
}

#[test]
fn soft_groups_rank_hosts_and_keep_no_vm_from_moving() {
    use GroupPolicy::{RatherApart, RatherTogether};
    for (policy, vms, hosts, warnings) in [
        (RatherApart, 3, "b1 b2 b3", 0),
        (RatherApart, 4, "b1 b2 b2 b3", 1),
        (RatherTogether, 3, "b2 b2 b2", 0),
    ] {
        let mut cloud = cloud(vms);
        // Its host stays as roomy as the others.
        (cloud.vms[1].host, cloud.vms[1].memory_bytes) = ("b2".into(), 0);
        cloud.group(policy);
        cloud.read();
        let plan = cloud.desk.fleet.plan_evacuation(&request("a", "b")).unwrap();
        assert_eq!(cloud.desk.fleet.against_soft_groups(&plan.moves).len(), warnings);
        assert_eq!(cloud.emptied().0, hosts);
    }
}

#[test]
fn a_planner_gets_a_soft_group_as_a_quota_or_as_fixed_hosts() {
    for (vms, avoided, has_quota) in [(3, 0, true), (4, 2, false)] {
        let mut cloud = cloud(vms);
        cloud.group(GroupPolicy::RatherApart);
        cloud.read();
        let mut survey = cloud.desk.fleet.new_survey(&request("a", "b")).unwrap().unwrap();
        survey.settle_doubts();
        for demand in survey.leaving.iter().map(|one| &one.demand) {
            assert_eq!((demand.avoid.len(), demand.rules.quota.is_some()), (avoided, has_quota));
        }
    }
}

#[test]
fn a_soft_group_keeps_its_prepared_targets_unless_other_hosts_suit_it_better() {
    use GroupPolicy::{RatherApart, RatherTogether};
    for (policy, targets, are_kept) in [
        (RatherTogether, ["b3", "b3", "b3", "b3"], true),
        (RatherTogether, ["b3", "b3", "b2", "b2"], false),
        (RatherApart, ["b3", "b3", "b2", "b1"], true),
        (RatherApart, ["b3", "b3", "b3", "b3"], false),
    ] {
        let mut cloud = cloud(targets.len());
        cloud.group(policy);
        cloud.read();
        let mut survey = cloud.desk.fleet.new_survey(&request("a", "b")).unwrap().unwrap();
        let vms = survey.leaving.iter().map(|one| one.demand.vm.clone());
        survey.prepared = vms.zip(targets.map(|it| PreparedAt::whole(it.into(), 0))).collect();
        survey.settle_doubts();
        let all_kept = survey.around_prepared().is_some_and(|(_, rest)| rest.leaving.is_empty());
        assert_eq!(all_kept, are_kept, "{policy:?} {targets:?}");
    }
}

#[test]
fn a_soft_group_keeps_its_prepared_targets_although_another_gives_its_own_up() {
    let mut cloud = cloud(4);
    cloud.group(GroupPolicy::RatherTogether);
    cloud.read();
    let mut survey = cloud.desk.fleet.new_survey(&request("a", "b")).unwrap().unwrap();
    for one in &mut survey.leaving[2..] {
        one.demand.rules.soft.as_mut().unwrap().group = "group web".into();
    }
    let targets = ["b3", "b3", "b1", "b2"].map(|it| PreparedAt::whole(it.into(), 0));
    survey.prepared = survey.leaving.iter().map(|one| one.demand.vm.clone()).zip(targets).collect();
    survey.settle_doubts();
    let (kept, _) = survey.around_prepared().unwrap();
    assert_eq!(kept.with(vec!["other".into()]), ["b3", "b3", "b1", "other"].map(HostName::new));
}

/// The survey of a cloud whose hosts `b1` to `b3` have room for so many of its VMs.
fn survey_with_room(cloud: &mut Cloud, room: [u64; 3]) -> Survey {
    cloud.read();
    let mut survey = cloud.desk.fleet.new_survey(&request("a", "b")).unwrap().unwrap();
    let each = survey.leaving[0].demand.memory_bytes;
    for ((_, host), vms) in survey.rooms.iter_mut().zip(room) {
        host.free_bytes = vms * each;
    }
    survey
}

/// How many of the first VMs keep these prepared targets.
fn kept_of(mut survey: Survey, targets: &[&str]) -> usize {
    let vms = survey.leaving.iter().map(|one| one.demand.vm.clone());
    survey.prepared =
        vms.zip(targets.iter().map(|it| PreparedAt::whole((*it).into(), 0))).collect();
    survey.settle_doubts();
    survey.around_prepared().map_or(0, |(_, rest)| survey.leaving.len() - rest.leaving.len())
}

#[test]
fn a_prepared_vm_gives_way_to_one_whose_other_hosts_are_doubted() {
    for (room, kept) in [([1, 4, 0], 0), ([2, 4, 0], 1)] {
        let mut cloud = cloud(2);
        cloud.exclude(&["b2"], false);
        let mut survey = survey_with_room(&mut cloud, room);
        survey.leaving[0].demand.rules.doubted.clear();
        assert_eq!(kept_of(survey, &["b1"]), kept, "{room:?}");
    }
}

#[test]
fn a_prepared_soft_group_is_split_only_if_no_host_takes_it_whole() {
    for (room, targets, kept) in
        [([3, 3, 3], ["b2", "b1", "b1", "b1"], 4), ([1, 4, 0], ["b1", "b1", "b1", "b1"], 0)]
    {
        let mut cloud = cloud(targets.len());
        cloud.group(GroupPolicy::RatherTogether);
        assert_eq!(kept_of(survey_with_room(&mut cloud, room), &targets), kept, "{room:?}");
    }
}
