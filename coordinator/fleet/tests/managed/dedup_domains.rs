//! No agent is told that VMs of different tenants may share content.

use rackferry_fleet::{
    Connection, Dedup, MigrationId, Order, ProblemCode, Refusal, RunState, Said, Strangers,
    Topology, log_version,
};
use rackferry_model::DedupDomains;
use rackferry_model::carrier::CarrierReport;
use rackferry_model::dedup_domain::Sharing;

use super::{Cloud, WORKS};
use crate::common::{Desk, SECOND, vm};

/// One VM for each of these projects.
fn cloud(sharing: Option<Sharing>, projects: &[&str]) -> Cloud {
    let mut cloud = Cloud::new(projects.len(), WORKS);
    for (vm, project) in cloud.vms.iter_mut().zip(projects) {
        vm.project = (!project.is_empty()).then(|| (*project).to_owned());
    }
    cloud.desk.limits.sharing = sharing;
    cloud.desk.dedup_domains = true;
    cloud.desk.restart();
    cloud.desk.fleet.set_log_version(log_version::LATEST);
    cloud.desk.connect("a1", "a", "boot", vec![]);
    cloud.pass(2);
    cloud
}

fn label(desk: &mut Desk, labels: &[(&str, &str)]) {
    let dedup_domains = labels.iter().map(|&(vm, value)| (vm.into(), value.into())).collect();
    desk.import("labels", Topology { dedup_domains, ..Topology::default() });
}

fn table(desk: &Desk, host: &str) -> DedupDomains {
    let last = desk.orders.iter().rev().find_map(|(to, order)| match order {
        Order::DedupDomains(table) if *to == desk.agent(host) => Some((**table).clone()),
        _ => None,
    });
    last.expect("it has a table")
}

fn foreign(desk: &Desk) -> Vec<String> {
    table(desk, "a1").foreign.iter().map(|(uuid, its)| format!("{uuid} {its}")).collect()
}

fn problems(desk: &Desk) -> String {
    let all = desk.fleet.problems("").into_iter();
    all.filter(|it| it.kind == ProblemCode::DedupDomain).map(|it| it.cause).collect()
}

#[test]
fn projects_share_one_dedup_domain_with_a_warning_until_an_operator_decides() {
    let Cloud { desk, .. } = cloud(None, &["p", "q", "q"]);
    assert_eq!(table(&desk, "a1"), DedupDomains::one());
    assert!(problems(&desk).starts_with("2 projects share"));
    for Cloud { desk, .. } in [cloud(Some(Sharing::Site), &["p", "q"]), cloud(None, &["p", "p"])] {
        assert_eq!((table(&desk, "a1"), problems(&desk)), (DedupDomains::one(), String::new()));
    }
}

#[test]
fn a_vm_whose_project_is_not_known_shares_nothing() {
    let Cloud { mut desk, .. } = cloud(Some(Sharing::Project), &["p", "q", ""]);
    let uuids = [("v0".to_owned(), "unlisted".to_owned())].into();
    desk.say(desk.agent("a1"), Said::Strangers(Strangers { uuids, ..Strangers::default() }));
    desk.report(desk.agent("a1"), vec![]);
    assert_eq!(foreign(&desk), ["u0 project:p", "u1 project:q"]);
    assert!(problems(&desk).contains("without a project, such as v2"));
    desk.restart();
    desk.connect("a1", "a", "boot", vec![]);
    assert_eq!(table(&desk, "a1"), DedupDomains::default(), "before the first list");
}

#[test]
fn only_a_label_of_a_uuid_leads_out_of_a_project() {
    let Cloud { mut desk, .. } = cloud(Some(Sharing::Project), &["p", "q", "r", "s", "t"]);
    let labels = [("u0", "x"), ("U1", "x"), ("v2", "x"), ("u3", "project:p"), ("v4", "none")];
    label(&mut desk, &labels);
    assert_eq!(foreign(&desk), ["u0 label:x", "u1 label:x", "u2 label:x@r", "u3 label:project:p"]);
    assert_eq!(desk.vm("v2").dedup_domain.unwrap().as_str(), "label:x@r");
}

/// A labelled VM begins to move between agents that know dedup domains, or do not.
fn moving(knows: [bool; 2]) -> (Desk, [Connection; 2]) {
    let mut desk = Desk::new();
    desk.fleet.set_log_version(log_version::LATEST);
    desk.dedup_domains = knows[0];
    let vms = ["db", "web"].map(|name| vm(name, RunState::Running));
    let source = desk.connect("a1", "a", "boot", vms.into());
    desk.dedup_domains = knows[1];
    let target = desk.connect("b1", "b", "boot", vec![]);
    label(&mut desk, &[("db", "x")]);
    desk.migrate("db", "b1").unwrap();
    desk.say(target, Said::TargetReady(MigrationId(1)));
    (desk, [source, target])
}

#[test]
fn a_target_knows_the_dedup_domain_before_it_prepares() {
    let (mut desk, _) = moving([true; 2]);
    let at = desk.orders.iter().position(|(_, it)| matches!(it, Order::PrepareTarget(_)));
    desk.orders.truncate(at.unwrap());
    assert_eq!(table(&desk, "b1").of_vm("db").unwrap().as_str(), "label:x");
    assert_eq!(table(&desk, "a1").of_vm("web").unwrap().as_str(), "default");
    assert_eq!(table(&desk, "a1").of_vm("new"), None);
    label(&mut desk, &[]);
    assert_eq!(table(&desk, "a1"), DedupDomains::one());
}

#[test]
fn older_agents_neither_deduplicate_nor_carry() {
    for knows in [[true, true], [true, false], [false, true]] {
        let (mut desk, agents) = moving(knows);
        for (agent, last) in agents.into_iter().zip([1u8, 2]) {
            let addresses = vec![[10, 0, 0, last].into()];
            desk.say(agent, Said::Carrier(CarrierReport { addresses, ..Default::default() }));
        }
        desk.pass(SECOND);
        let (mut modes, mut peers) = (Vec::new(), 0);
        for (_, order) in desk.told() {
            match order {
                Order::PrepareTarget(it) => modes.push(it.options.dedup),
                Order::StartSource(it) => modes.push(it.options.dedup),
                Order::Carriers(all) => peers += all.len(),
                _ => {}
            }
        }
        let expected = if knows == [true; 2] { (Dedup::Rack, 4) } else { (Dedup::Off, 1) };
        assert_eq!((modes, peers), (vec![expected.0; 2], expected.1), "{knows:?}");
        assert_eq!(problems(&desk).contains("too old"), knows != [true; 2]);
    }
}

#[test]
fn labels_wait_for_all_coordinators() {
    let mut fleet = Desk::new().fleet;
    let dedup_domains = [("db".into(), "x".into())].into();
    let topology = Topology { dedup_domains, ..Topology::default() };
    assert_eq!(fleet.may_import(&topology), Ok(()));
    fleet.set_log_version(log_version::DEDUP_DOMAINS - 1);
    assert_eq!(fleet.may_import(&topology), Err(Refusal::OlderCoordinator));
}

#[test]
fn labels_that_join_projects_or_match_no_vm_get_a_warning() {
    let Cloud { mut desk, .. } = cloud(Some(Sharing::Project), &["p", "p", "q"]);
    label(&mut desk, &[("u0", "x"), ("U1", "x"), ("v2", "x")]);
    assert_eq!(problems(&desk), "");
    let Cloud { mut desk, .. } = cloud(Some(Sharing::Project), &["p", "q"]);
    label(&mut desk, &[("u0", "x"), ("u1", "x"), ("web", "none")]);
    let found = problems(&desk);
    assert!(found.contains("label:x joins 2") && found.contains("web (1 in all)"), "{found}");
}

#[test]
fn an_evacuation_names_its_hosts_without_a_carrier() {
    let Cloud { mut desk, .. } = Cloud::new(1, WORKS);
    desk.say(desk.agent("a1"), Said::Carrier(CarrierReport::default()));
    let id = desk.evacuate("a", "b2");
    assert!(desk.fleet.carrier_warning(id).unwrap().starts_with("no carrier works on b2:"));
}
