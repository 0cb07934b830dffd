//! No safeguard of the inventory fails without a word.

use std::sync::Arc;

use rackferry_fleet::{MovePolicy, ProtectPolicy, RunState, Said, Topology, VmName};
use rackferry_model::{ProblemCode, control::Strangers, protection::ProtectionMode};

use crate::common::{Desk, vm};

fn site() -> Desk {
    let mut desk = Desk::new();
    let vms = ["db-1", "web-1", "web-2"].map(|name| vm(name, RunState::Running));
    let agent = desk.connect("a1", "a", "boot", vms.into());
    desk.say(agent, Said::Strangers(Strangers { off: vec!["off".into()], ..Default::default() }));
    desk
}

/// Gives a VM one safeguard, as an inventory does.
type Give = fn(&mut Topology, VmName);

const SAFEGUARDS: [(&str, Give); 6] = [
    ("dedup_domain", |it, vm| _ = it.dedup_domains.insert(vm, "none".into())),
    ("anti_affinity", |it, vm| _ = it.groups.insert(vm, "x".into())),
    ("suspend_group", |it, vm| _ = it.suspend_groups.insert(vm, "x".into())),
    ("job", |it, vm| _ = it.jobs.insert(vm, "x".into())),
    ("protected", |it, vm| {
        let mode = ProtectionMode::Standby;
        it.protected.insert(vm, ProtectPolicy { name: "x".into(), mode, budget_percent: None });
    }),
    ("no_post_copy", |it, vm| {
        let vms = [vm].into();
        it.policies.push(MovePolicy { vms, post_copy: Some(false), ..Default::default() });
    }),
];

fn with((label, give): (&str, Give), name: &str) -> Topology {
    let labels = Arc::new([(label.to_owned(), "x".to_owned())].into());
    let mut topology = Topology { labels: [(name.into(), labels)].into(), ..Default::default() };
    give(&mut topology, name.into());
    topology
}

/// The warnings of `doctor`: they are about no host.
fn warnings(desk: &Desk) -> Vec<(ProblemCode, String)> {
    let all = desk.fleet.problems("0.1.0").into_iter();
    all.filter(|it| it.host.as_str().is_empty()).map(|it| (it.kind, it.cause)).collect()
}

#[test]
fn doctor_and_the_import_name_each_safeguard_of_a_name_that_no_vm_has() {
    for safeguard in SAFEGUARDS {
        for (name, count) in [("db-1", 0), ("off", 0), ("db1", 1)] {
            let mut desk = site();
            desk.import(name, with(safeguard, name));
            let found = warnings(&desk);
            assert_eq!(found.len(), count, "{} of {name}: {found:?}", safeguard.0);
            assert!(found.iter().all(|(_, cause)| cause.contains(name)), "{found:?}");
            assert_eq!(desk.fleet.inventory_warnings().len(), count);
        }
    }
}

#[test]
fn an_import_names_each_safeguard_that_it_takes_away() {
    for safeguard in SAFEGUARDS {
        let mut desk = site();
        assert!(desk.fleet.inventory_losses(&with(safeguard, "db-1")).is_empty());
        desk.import("first", with(safeguard, "db-1"));
        assert!(desk.fleet.inventory_losses(&with(safeguard, "db-1")).is_empty());
        for next in [Topology::default(), with(safeguard, "db1")] {
            let lost = desk.fleet.inventory_losses(&next);
            assert!(matches!(&lost[..], [one] if one.ends_with(": db-1")), "{lost:?}");
        }
    }
}

#[test]
fn a_migration_address_at_which_no_agent_listens_is_named() {
    let mut desk = Desk::new();
    // The agents of a desk take pages at their names.
    desk.connect("10.0.0.1", "a", "boot", Vec::new());
    let with = |address: &str| Topology {
        migration_addresses: [("10.0.0.1".into(), address.parse().unwrap())].into(),
        ..Default::default()
    };
    desk.import("same", with("10.0.0.1"));
    assert_eq!(warnings(&desk), []);
    desk.import("other", with("10.112.0.1"));
    let [(code, cause)] = &warnings(&desk)[..] else { panic!("no single warning") };
    assert_eq!(*code, ProblemCode::NoEffect);
    assert!(cause.ends_with("(at 10.0.0.1, not 10.112.0.1)"), "{cause}");
}

#[test]
fn doctor_repeats_the_warnings_of_the_file() {
    let mut desk = site();
    let found = vec![("line 3: it matches no VM".to_owned(), "correct it".to_owned())];
    desk.import("file", Topology { warnings: found.clone(), ..Default::default() });
    assert_eq!(warnings(&desk), [(ProblemCode::NoEffect, found[0].0.clone())]);
}

#[test]
fn vms_without_a_label_beside_tenants_get_a_warning() {
    let cases: [(&[(&str, &str)], usize); 3] = [
        (&[("db-1", "red")], 1),
        // One VM shares with nobody.
        (&[("db-1", "red"), ("web-1", "blue")], 0),
        // This site has no tenants, only one VM that keeps to itself.
        (&[("db-1", "none")], 0),
    ];
    for (labels, count) in cases {
        let mut desk = site();
        let dedup_domains = labels.iter().map(|&(vm, its)| (vm.into(), its.into())).collect();
        desk.import("labels", Topology { dedup_domains, ..Default::default() });
        let codes: Vec<_> = warnings(&desk).into_iter().map(|(code, _)| code).collect();
        assert_eq!(codes, vec![ProblemCode::DedupDomain; count], "{labels:?}");
    }
}
