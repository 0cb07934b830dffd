//! What the page gets of a site.

use rackferry_client::{Site, v1, view::Vm};
use serde_json::{Value, json};

use super::{
    views,
    window::{GLANCE, Window},
};

fn window(query: Value) -> Window {
    serde_json::from_value(query).unwrap()
}

fn vm(name: &str, host: &str, mib: u64) -> v1::Vm {
    v1::Vm { name: name.into(), host: host.into(), memory_bytes: mib << 20, ..Default::default() }
}

#[test]
fn a_list_is_searched_and_sorted_before_it_is_cut() {
    let vms =
        vec![vm("vm-10", "a", 512), vm("vm-9", "a", 2048), vm("Web", "a", 64), vm("vm-1", "b", 1)];
    let site = Site::default().after(v1::WatchSiteResponse { vms, ..Default::default() });
    for (query, wanted) in [
        (json!({}), "Web vm-10 vm-9"),
        (json!({"sort": "vm"}), "vm-9 vm-10 Web"),
        (json!({"sort": "-host"}), "Web vm-10 vm-9"),
        (json!({"sort": "-memory", "limit": 2}), "vm-9 vm-10"),
        (json!({"sort": "memory", "search": "vm", "offset": 1}), "vm-9"),
    ] {
        let rows = views::vms(&site, Some("a"), &window(query)).rows;
        assert_eq!(Vec::from_iter(rows.iter().map(|vm| &*vm.name)).join(" "), wanted);
    }
}

#[test]
fn a_search_understands_a_selector_or_says_why_not() {
    let labelled = |(name, tier): (&str, &str)| v1::Vm {
        labels: [("tier".to_owned(), tier.to_owned())].into(),
        ..vm(name, "a", 1)
    };
    let vms = [("db-1", "db"), ("web-1", "web"), ("web-2", "web shop")].map(labelled).into();
    let site = Site::default().after(v1::WatchSiteResponse { vms, ..Default::default() });
    for (search, wanted, warns) in [
        ("tier != db", "web-1 web-2", false),
        ("tier= db", "db-1", false),
        ("tier, tier!=web", "db-1 web-2", false),
        ("tier=web shop", "web-2", false),
        ("-2 tier!=db", "web-2", false),
        ("web tier != db", "", true),
        ("tier in (db)", "", true),
    ] {
        let found = views::vms(&site, None, &window(json!({"search": search})));
        let names = Vec::from_iter(found.rows.iter().map(|vm| &*vm.name)).join(" ");
        assert_eq!((&*names, !found.warnings.is_empty()), (wanted, warns), "{search}");
    }
}

#[test]
fn an_unknown_column_is_refused_with_the_known_ones() {
    for sort in ["downtime", "", "-", "--memory"] {
        let refusal = window(json!({"sort": sort})).checked::<Vm>().err().unwrap();
        assert!(json!(refusal).to_string().contains("rack, memory"));
    }
}

#[test]
fn a_vm_shows_its_protection_and_why_it_stayed_until_it_moves() {
    let evacuation = |id: &str, reason: &str| v1::Evacuation {
        id: id.into(),
        created_unix_ms: 10,
        left_out: vec![v1::StayingVm { vm: "db".into(), host: "a".into(), reason: reason.into() }],
        ..Default::default()
    };
    let site = Site::default().after(v1::WatchSiteResponse {
        vms: vec![vm("db", "a", 1), vm("web", "a", 1)],
        evacuations: vec![evacuation("evac-9", "paused"), evacuation("evac-10", "excluded")],
        protections: vec![v1::Protection { vm: "db".into(), ..Default::default() }],
        ..Default::default()
    });
    let page = |site: &Site, name| json!(views::vm(site, name, &GLANCE).unwrap());
    let db = page(&site, "db");
    assert_eq!(db["protection"]["vm"], "db");
    assert_eq!(db["left_behind"], json!({"evacuation_id": "evac-10", "reason": "excluded"}));
    let web = page(&site, "web");
    assert!(web["protection"].is_null() && web["left_behind"].is_null());

    let moved_back = v1::Migration {
        vm: "db".into(),
        phase: v1::Phase::Done.into(),
        ended_unix_ms: 20,
        ..Default::default()
    };
    for change in [
        v1::WatchSiteResponse { migrations: vec![moved_back], ..Default::default() },
        v1::WatchSiteResponse { vms: vec![vm("db", "b", 1)], ..Default::default() },
    ] {
        assert!(page(&site.clone().after(change), "db")["left_behind"].is_null());
    }
}

#[test]
fn an_empty_host_may_be_off_without_an_alarm() {
    let host = |name: &str, connected, vms| v1::Host {
        name: name.into(),
        connected,
        vms,
        ..Default::default()
    };
    let hosts = vec![host("up", true, 1), host("emptied", false, 0), host("dead", false, 1)];
    let site = Site::default().after(v1::WatchSiteResponse { hosts, ..Default::default() });
    assert!(views::silent_hosts(&site).iter().map(|host| &host.name).eq(["dead"]));
}
