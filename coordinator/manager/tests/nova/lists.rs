//! Lists stay right, and cost little.

use rackferry_manager::Manager;
use rackferry_model::manager::ManagedHostState::{Cordoned, Down};
use serde_json::json;

use crate::stand_in::{Site, name};

fn listed(hosts: usize, agents: usize, per_host: usize) -> Site {
    let site = Site::new(hosts, agents, per_host);
    site.assert_right_after(1);
    site
}

#[test]
fn servers_come_and_go_without_a_host_being_read_again() {
    let mut site = listed(4, 2, 3);
    let changes = [
        (0, 1, "ACTIVE"),
        (1, 3, "ACTIVE"),
        (9, 0, "ACTIVE"),
        (2, 0, "DELETED"),
        (3, 1, "SOFT_DELETED"),
        (99, 1, "BUILD"),
    ];
    for (id, host, status) in changes {
        site.cloud().set(id, host, status);
        site.assert_right_after(1);
    }
    site.scope.hosts.insert("C2".into());
    site.assert_right_after(1);
    assert_eq!(site.cloud().count("1&host="), 3);
}

#[test]
fn late_commits_and_a_clock_that_is_set_lose_nothing() {
    for (late, step, lists) in [(15, 0, 1), (100, 0, 6), (3600, -3600, 1), (0, 3600, 1)] {
        let site = listed(2, 2, 3);
        site.cloud().now -= late;
        site.cloud().set(99, 0, "ACTIVE");
        site.cloud().now += late + step;
        site.assert_right_after(lists);
    }
}

#[test]
fn a_change_without_a_stamp_is_found_in_time_and_at_once_where_work_depends_on_it() {
    let ways: [fn(&mut Site); 4] = [
        |site| drop(site.lists(13)),
        |site| site.scope.sources.extend(["c1".into()]),
        |site| ["3", "4"].into_iter().for_each(|id| drop(site.nova.status(id).unwrap())),
        |site| site.cloud().seconds += 3600,
    ];
    for way in ways {
        let mut site = listed(2, 2, 3);
        site.cloud().servers.remove(&3);
        site.cloud().servers.get_mut(&4).unwrap().host = 0;
        way(&mut site);
        site.assert_right_after(1);
    }
}

#[test]
fn a_cell_that_is_down_is_unknown_and_is_read_again() {
    let site = listed(400, 2, 1);
    site.cloud().set(0, 0, "DELETED");
    site.cloud().silent.insert(0);
    let listing = site.lists(2);
    assert_eq!((listing.hosts[0].state, listing.vms.len()), (Down, 1));
    site.cloud().silent.clear();
    site.cloud().set(999, 0, "ACTIVE");
    site.cloud().servers.get_mut(&999).unwrap().updated = 0;
    site.assert_right_after(4);
}

#[test]
fn a_cell_that_fails_within_a_list_empties_no_host() {
    let site = Site::new(1, 1, 3);
    site.cloud().before = Some(|cloud, line| {
        cloud.silent.extend(line.contains("detail").then_some(0));
        None
    });
    assert_eq!(site.lists(1).hosts[0].state, Down);

    let mut site = listed(1, 1, 3);
    site.scope.sources = site.scope.hosts.clone();
    site.cloud().before = Some(|cloud, line| {
        cloud.silent = line.contains("detail").then_some(0).into_iter().collect();
        None
    });
    site.assert_right_after(1);
}

#[test]
fn a_role_that_may_not_filter_by_host_does_not_read_the_cloud_for_each() {
    let site = Site::new(20, 12, 2);
    site.cloud().ignores_host = true;
    site.assert_right_after(1);
    assert_eq!(site.cloud().count("1&host="), 4);
    site.cloud().servers.remove(&0);
    site.assert_right_after(13);
    site.cloud().requests.clear();
    site.cloud().before =
        Some(|_, line| (line.contains("aggregates") || line.contains("groups")).then_some(403));
    let book = site.nova.rules(&[1, 2, 3].map(|host| name(host).as_str().into())).unwrap();
    assert_eq!((book.vms.len(), site.cloud().count("1&host=")), (6, 1));
}

#[test]
fn a_marker_may_vanish() {
    let site = Site::new(1, 1, 120);
    site.cloud().before = Some(|cloud, line| {
        cloud.servers.retain(|id, _| *id != 70 || !line.ends_with("marker=70"));
        None
    });
    assert_eq!(site.lists(1).vms.len(), 120);
    assert_eq!(site.cloud().count("marker=71"), 1);
}

#[test]
fn a_failed_list_is_no_list_but_loses_neither_hosts_nor_changes() {
    let site = Site::new(8, 8, 1);
    site.cloud().before = Some(|_, line| line.contains("host=c7").then_some(504));
    site.list_after(10).unwrap_err();
    site.cloud().set(99, 1, "ACTIVE");
    site.list_after(40).unwrap_err();
    site.cloud().before = None;
    site.assert_right_after(1);
    assert_eq!(site.cloud().count("host=c1"), 1);
}

#[test]
fn a_storm_on_other_hosts_costs_one_page() {
    let site = listed(50, 1, 20);
    (0..1000).for_each(|id| site.cloud().set(id, (id + 1) % 50, "MIGRATING"));
    site.cloud().bytes = 0;
    site.assert_right_after(1);
    assert!(site.cloud().bytes < 300_000);
}

#[test]
fn only_migrations_that_touch_our_hosts_cost_a_request_and_only_once() {
    let site = Site::new(3, 1, 10);
    let ours = [
        (10, "VERIFY_RESIZE", "finished", 0, 1),
        (11, "MIGRATING", "running", 1, 0),
        (12, "ACTIVE", "running", 1, 0),
    ];
    let others = (20..30).map(|id| (id, "MIGRATING", "running", 2, 1));
    for (id, server, status, from, to) in others.chain(ours) {
        site.cloud().servers.get_mut(&id).unwrap().status = server;
        let record = json!({
            "id": id, "uuid": format!("m{id}"), "instance_uuid": id.to_string(), "status": status,
            "source_compute": name(from), "dest_compute": name(to), "updated": 0,
        });
        site.cloud().migrations.push(record);
    }
    site.cloud().before = Some(|_, line| line.ends_with("/12").then_some(500));
    assert_eq!(site.lists(1).hosts[0].arriving.len(), 2, "what Nova does not show may arrive");
    site.cloud().before = None;
    let host = site.lists(1).hosts.remove(0);
    assert_eq!((&host.leaving, &host.arriving), (&vec!["10".into()], &vec!["11".into()]));
    assert_eq!(site.cloud().count("/servers/2"), 0);
    site.cloud().requests.clear();
    assert_eq!(site.lists(1).hosts[0], host);
    assert_eq!(site.cloud().requests.len(), 3);
    site.cloud().set(10, 1, "ACTIVE");
    assert!(site.lists(1).hosts[0].leaving.is_empty());
}

#[test]
fn the_next_list_has_a_cordon() {
    let site = listed(400, 5, 0);
    site.nova.disable(&name(0).as_str().into(), true).unwrap();
    assert_eq!(site.lists(1).hosts[0].state, Cordoned);
}

#[test]
fn a_refused_password_is_sent_once_and_an_application_credential_rarely() {
    let credential = "application_credential_id: a, application_credential_secret: wrong";
    for (wrong, logins) in [("password: wrong", 1), (credential, 3)] {
        let site = Site::new(1, 1, 1);
        site.save(wrong);
        for seconds in [0, 10, 10, 10, 1_000_000] {
            assert!(site.list_after(seconds).unwrap_err().text().contains("401"));
            site.nova.status("0").unwrap_err();
        }
        assert_eq!(site.cloud().requests.len(), logins);
        site.save("password: right");
        site.assert_right_after(1);
    }
}

/// Bytes a minute, with 20 servers on each host.
fn idle(hosts: usize, agents: usize, minutes: usize) -> usize {
    let site = listed(hosts, agents, 20);
    let first = site.cloud().bytes / 1000;
    site.lists(12);
    site.cloud().bytes = 0;
    site.cloud().requests.clear();
    site.assert_right_after(6 * minutes);
    let cloud = site.cloud();
    let (bytes, requests) = (cloud.bytes / minutes, cloud.requests.len() / minutes);
    println!(
        "{} servers, agents on {agents} of {hosts} hosts: first list {first} kB, then {} kB and {requests} requests a minute",
        cloud.servers.len(),
        bytes / 1000
    );
    bytes
}

#[test]
fn a_larger_cloud_costs_no_more() {
    assert!(idle(600, 2, 2) < idle(100, 2, 2) * 11 / 10);
}

#[test]
#[ignore = "measures: it reads 20,000 servers"]
fn idle_load_on_nova() {
    for (small, large) in [(2, 2), (100, 1000)] {
        let (small, large) = (idle(100, small, 10), idle(1000, large, 10));
        assert!(large <= 2_000_000 && large < small * 11 / 10);
    }
}
