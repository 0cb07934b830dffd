use rackferry_model::rules::{GroupPolicy, RuleBook};
use serde_json::{Value, from_value, json};

use super::read::{self, Failure};
use super::{extra_specs::matches, scheduler};

const HOSTS: [(&str, &str); 4] = [("a", "one"), ("b", "one"), ("c", "two"), ("d", "nova")];

/// Its pages have one entry each.
fn cloud(path: &str) -> Value {
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let last = query.rsplit('=').next().unwrap();
    let provider = |uuid, root| json!({ "uuid": uuid, "root_provider_uuid": root });
    let group = |policy: &str, member: &str| {
        let rules = json!({ "max_server_per_host": 2 });
        json!({ "server_groups": [{ "id": last, "name": "g\n", "policy": policy, "rules": rules, "members": [member] }] })
    };
    match (path, last) {
        ("/os-aggregates", _) => json!({ "aggregates": [
            { "hosts": ["a", "b"], "metadata": { "availability_zone": "one" } },
            { "hosts": ["a", "c"], "metadata": { "disk": "hdd, ssd", "filter_tenant_id2": "p,q" } },
            { "hosts": ["b", "d"], "metadata": { "filter_tenant_id": "p" } },
        ] }),
        ("/os-server-groups", "0") => group("soft-anti-affinity", "soft"),
        ("/os-server-groups", "1") => group("affinity", "near"),
        ("/os-server-groups", "2") => group("anti-affinity", "far"),
        ("/os-server-groups", _) => json!({ "server_groups": [] }),
        ("/os-hypervisors/detail", _) => {
            let next = HOSTS.iter().map(|it| it.0).find(|host| *host > last);
            let node = next.map(|host| json!({ "id": host, "service": { "host": host } }));
            json!({ "hypervisors": Vec::from_iter(node), "hypervisors_links": [{}] })
        }
        ("/resource_providers", "FAST") => {
            json!({ "resource_providers": [provider("a", "a"), provider("gpu", "d")] })
        }
        ("/resource_providers", "SHARED") => {
            json!({ "resource_providers": [provider("nfs", "nfs")] })
        }
        ("/v2/images/i", _) => json!({ "trait:FAST": "required", "trait:a&b": "required" }),
        other => panic!("{other:?}"),
    }
}

/// For one server on `a`, with these fields.
fn book(fields: &Value, status: fn(&str, &str) -> u16) -> RuleBook {
    let get = |api: &str, path: &str| {
        let mut server = json!({
            "id": "s", "OS-EXT-SRV-ATTR:host": "a", "tenant_id": "p", "image": "", "pinned_availability_zone": null,
        });
        let all = server.as_object_mut().unwrap();
        all.extend(fields.as_object().unwrap().clone());
        all.retain(|key, _| api == "compute 2.96" || key != "pinned_availability_zone");
        match status(api, path) {
            200 if path.starts_with("/servers") => Ok(json!({ "servers": [server] })),
            200 => Ok(cloud(path)),
            status => Err(Failure { status, why: "no".into() }),
        }
    };
    let service = |(host, zone)| {
        from_value(json!({ "host": host, "zone": zone, "status": "enabled" })).unwrap()
    };
    let Ok(facts) = read::facts(&get, HOSTS.map(service).into(), &["a".into()]) else {
        panic!("no servers")
    };
    scheduler::rules(&facts)
}

/// The hosts that each rule excludes; in capitals if it is firm.
fn excluded(book: &RuleBook) -> String {
    let each = book.vms.values().flat_map(|vm| &vm.rules).map(|rule| {
        let hosts: String = rule.excluded.iter().map(|host| host.as_str()).collect();
        if rule.is_firm { hosts.to_uppercase() } else { hosts }
    });
    each.collect::<Vec<_>>().join(" ")
}

fn flavor(key: &str, value: &str) -> Value {
    json!({ "flavor": { "extra_specs": { key: value } } })
}

#[test]
fn only_what_nova_always_enforces_is_firm() {
    for (fields, hosts) in [
        (json!({}), ""),
        (json!({ "pinned_availability_zone": "one" }), "CD"),
        (json!({ "pinned_availability_zone": "nova" }), "abc"),
        (flavor("trait:FAST", "required"), "BC"),
        (flavor("trait1:FAST", "required"), "BC"),
        (flavor("trait:FAST", "forbidden"), "A"),
        (flavor("trait1:FAST", "forbidden"), ""),
        (flavor("trait:SHARED", "required"), ""),
        (json!({ "image": { "id": "i" } }), "bc"),
        (flavor("aggregate_instance_extra_specs:disk", "ssd"), "bd"),
        (flavor("disk", "<or> nvme <or> ssd"), "bd"),
        (flavor("hw:disk", "ssd"), ""),
        (flavor("note", "of the operator"), ""),
        (json!({ "tenant_id": "q" }), "bd bd"),
    ] {
        let book = book(&fields, |_, _| 200);
        assert_eq!((excluded(&book).as_str(), book.gaps.len()), (hosts, 0), "{fields}");
    }
}

#[test]
fn groups_are_found_on_every_page() {
    let policies =
        [GroupPolicy::RatherApart, GroupPolicy::Together, GroupPolicy::PerHost(2)].map(Some);
    for (id, policy) in ["soft", "near", "far"].into_iter().zip(policies) {
        let group = book(&json!({ "id": id }), |_, _| 200).vms.pop_first().unwrap().1.group;
        assert_eq!(group.as_ref().map(|it| it.policy), policy);
        assert!(group.is_none_or(|it| !it.name.contains('\n')));
    }
}

#[test]
fn older_novas_and_credentials_leave_gaps_and_bar_no_host() {
    let mut fields = json!({ "pinned_availability_zone": "one" });
    let old = book(&fields, |api, _| if api == "compute 2.96" { 406 } else { 200 });
    assert_eq!((excluded(&old).as_str(), old.gaps.len()), ("cd", 1));
    fields["flavor"] = flavor("trait:FAST", "required")["flavor"].take();
    fields["image"] = json!({ "id": "i" });
    let narrow = book(&fields, |_, path| if path.starts_with("/servers") { 200 } else { 401 });
    assert_eq!((excluded(&narrow).as_str(), narrow.gaps.len()), ("cd", 4));
}

#[test]
fn an_unreadable_image_hides_no_other() {
    let server = |id: &str| json!({ "id": id, "OS-EXT-SRV-ATTR:host": "a", "tenant_id": "p", "image": { "id": id } });
    let get = |_: &str, path: &str| {
        assert!(!path.starts_with("/os-server-groups") || path.contains("limit="));
        match path {
            "/v2/images/h" => Err(Failure { status: 403, why: "no".into() }),
            _ if path.starts_with("/servers") => {
                Ok(json!({ "servers": [server("h"), server("i")] }))
            }
            _ => Ok(cloud(path)),
        }
    };
    let Ok(facts) = read::facts(&get, Vec::new(), &["a".into()]) else { panic!("no servers") };
    assert!(facts.images["i"].contains("FAST"));
    assert_eq!(facts.gaps, ["traits of images: no"]);
}

#[test]
fn extra_specs_have_operators() {
    for wanted in
        ["12", "= 9", ">= 12", "<= 12", "== 12.0", "!= 1", "s< 9", "<in> 2", "<all-in> 2 1"]
    {
        assert!(matches("12", wanted), "{wanted}");
    }
    for wanted in ["", "1", "= 13", "== x", "s== 12.0", "s> 9", "<or> 1 <or> 2", "<all-in> 2 3"] {
        assert!(!matches("12", wanted), "{wanted}");
    }
}
