//! Real Nova.

use rackferry_test_support::wait_until;
use rackferry_tests::bench::limit;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::topology;
use rackferry_tests::lab::vm::VmDef;
use rackferry_tests::libvirt::san::{SERVER, San};
use rackferry_tests::nova::{Cloud, SECRET, Wishes, wait, without_port};
use rackferry_tests::trials::carrier::{LIMIT, wait_diverting};
use rackferry_tests::{runs_here, trials};
use serde_json::{Value, json};

use super::{in_lab, printed, small};

fn requests(cloud: &Cloud, id: &str) -> usize {
    cloud.nova(&format!("GET /os-migrations?instance_uuid={id}"), &Value::Null).unwrap()["migrations"].as_array().unwrap().len()
}

fn disabled(cloud: &Cloud) -> usize {
    cloud
        .nova("GET /os-services", &Value::Null)
        .unwrap()
        .to_string()
        .matches("cordoned by Rackferry")
        .count()
}

fn rack(cloud: &Cloud, id: &str) -> &'static str {
    cloud.host_of(id).unwrap().rack
}

fn plan(site: &Site) -> String {
    let file = site.lab().folder().join("plan.json");
    site.cli_json(&["plan", "a", "--to", "b", "--out", file.to_str().unwrap()]).unwrap();
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::remove_file(file).unwrap();
    text
}

/// The coordinator dies when Nova has its first request, and Nova moves a server by itself.
fn evacuate_and_restore(site: &mut Site, cloud: &Cloud, [web, db, _, own]: [&str; 4]) {
    plan(site);
    let id =
        site.cli_json(&["evacuate", "a", "--to", "b", "--yes", "--detach"]).unwrap()["id"].take();
    wait_until("Nova was asked", || requests(cloud, web) > 0);
    site.kill_coordinators();
    site.start_coordinators().unwrap();
    site.wait_connected(4).unwrap();
    cloud.migrate(own, site.lab().host("b", 2)).unwrap();
    let done = site.cli_json(&["status", "--watch", id.as_str().unwrap()]).unwrap();
    cloud.settle(own).unwrap();
    assert_eq!([db, own].map(|id| cloud.host_of(id).unwrap().name()), ["b-1", "b-2"], "{done:#}");
    assert_eq!((rack(cloud, web), requests(cloud, web), disabled(cloud)), ("b", 1, 2));

    site.cli_json(&["restore", id.as_str().unwrap(), "--yes"]).unwrap();
    assert_eq!((rack(cloud, web), rack(cloud, db), disabled(cloud)), ("a", "a", 0));
}

/// Such a stream is carried, and nothing in it is recognized.
fn leave_with_native_tls(site: &Site, cloud: &Cloud, own: &str) {
    wait_diverting(site.lab());
    let moved = site.cli_json(&["migrate", own, "--to", "a-2"]).unwrap();
    assert!(moved["wire_bytes"].as_u64() > Some(32 << 20), "{moved:#}");
    assert_eq!((moved["duplicate_bytes"].as_u64(), rack(cloud, own)), (Some(0), "a"));
}

/// A host to which Nova is moving a server is not empty.
fn arrive_unasked(site: &Site, cloud: &Cloud, own: &str) {
    site.cli_json(&["limit", "set", "core0=1Mbit"]).unwrap();
    cloud.migrate(own, site.lab().host("b", 1)).unwrap();
    wait_until("it is expected", || {
        printed(site, &["check", "b-1"]).contains("its manager is moving it here")
    });
    assert_eq!(site.cli_code(&["evacuate", "b-1", "--to", "a", "--yes"]).unwrap(), Some(4));
    site.cli_json(&["limit", "set", "core0=off"]).unwrap();
    cloud.settle(own).unwrap();
}

/// Nova leaves the server in ERROR, and the advice mends that.
fn break_off(site: &mut Site, cloud: &Cloud, web: &str, how: impl FnOnce(&mut Site, &str)) {
    wait_diverting(site.lab());
    let id = site.cli_json(&["migrate", web, "--to", "b-1", "--dedup", "off", "--detach"]).unwrap()
        ["id"]
        .take();
    let show =
        |site: &Site| site.cli_outcome(&["migration", "show", id.as_str().unwrap()]).unwrap();
    wait_until("pages leave", || show(site)["wire_bytes"].as_u64() > Some(1 << 20));
    how(site, id.as_str().unwrap());
    wait_until("it has ended", || show(site)["phase"] == "rolled_back");
    assert_eq!(rack(cloud, web), "a");
    if cloud.server(web).unwrap()["status"] == "ERROR" {
        let advice = format!("openstack server set --state active {web}");
        assert!(show(site).to_string().contains(&advice), "{:#}", show(site));
        assert!(printed(site, &["doctor"]).contains("agents see its QEMU on a-1"));
        assert!(printed(site, &["evacuate", "a", "--to", "b", "--yes"]).contains(&advice));
        cloud.reset(web).unwrap();
    }
    wait_until("it can move", || site.cli_code(&["check", web]).unwrap() == Some(0));
}

#[test]
#[ignore = "needs OpenStack, and takes minutes"]
fn nova_evacuates_vetoes_fails_and_migrates_by_itself() {
    in_lab(2, |lab| {
        let cloud = Cloud::up(lab, Some("b-2")).unwrap();
        let project = cloud.add_project("red").unwrap();
        let group = cloud.add_anti_affinity_group(&project).unwrap();
        let any = Wishes::default();
        let apart = Wishes { group: Some(&group), ..any };
        // Only the scheduler knows what this means.
        let extra_spec = Some(("capabilities:host", "s!= a-1.lab"));
        let servers = [
            ("web", "a", 1, any),
            ("db-1", "a", 2, apart),
            ("db-2", "b", 2, Wishes { extra_spec, ..apart }),
            ("own", "b", 1, any),
        ];
        let ids = servers.map(|(name, rack, host, wishes)| {
            cloud.create_in(&project, lab.host(rack, host), &small(name), wishes).unwrap()
        });
        let ids @ [web, db, mate, own] = ids.each_ref().map(String::as_str);
        lab.heartbeats().wait_ready(&ids, LIMIT).unwrap();
        let mut site = Site::up(
            lab,
            Settings {
                log: "info,ureq=trace,ureq_proto::util=trace,rackferry_manager=trace".into(),
                ..cloud.settings()
            },
        )
        .unwrap();
        site.wait_listed(&ids).unwrap();
        wait_diverting(lab);

        let refused = printed(&site, &["migrate", db, "--to", "b-2"]);
        assert!(refused.contains("group") && requests(&cloud, db) == 0, "{refused}");
        let vetoed = printed(&site, &["migrate", mate, "--to", "a-1"]);
        assert!(
            vetoed.contains("did not accept a-1") && vetoed.contains("No valid host"),
            "{vetoed}"
        );
        evacuate_and_restore(&mut site, &cloud, ids);
        limit::import(&site).unwrap();
        leave_with_native_tls(&site, &cloud, own);
        arrive_unasked(&site, &cloud, own);
        wait_until("it is on record", || {
            printed(&site, &["events"]).contains("from a-2 to b-1: moved")
        });

        site.cli_json(&["limit", "set", "core0=4Mbit"]).unwrap();
        break_off(&mut site, &cloud, web, |site, id| drop(site.cli(&["cancel", id]).unwrap()));
        break_off(&mut site, &cloud, web, |site, _| {
            site.kill_agent("a-1").unwrap();
            site.start_agent("a-1").unwrap();
        });
        let shown = [printed(&site, &["events"]), plan(&site), lab.printed("coordinator-1")];
        assert!(!shown.concat().contains(SECRET) && !shown.concat().contains("ureq"));

        drop(site);
        cloud.migrate(web, lab.host("b", 1)).unwrap();
        cloud.settle(web).unwrap();
        assert_eq!(rack(&cloud, web), "b");
        lab.heartbeats().check(&ids, LIMIT).unwrap();
    });
}

#[test]
#[ignore = "needs OpenStack, and takes minutes"]
fn a_cloud_with_zones_gets_no_vain_request_and_its_faults_harm_two_servers() {
    if runs_here("managers") {
        trials::cloud::run(Settings::default().programs).unwrap();
    }
}

/// Returns the bytes of a server's migration on the link, and those that came from storage.
fn bytes_of_move(site: &Site, id: &str, to: &str) -> [u64; 2] {
    let moved = site.cli_json(&["migrate", id, "--to", to]).unwrap();
    [&moved["wire_bytes"], &moved["saving"]["storage_bytes"]].map(|it| it.as_u64().unwrap())
}

#[test]
#[ignore = "needs OpenStack, and takes minutes"]
fn servers_at_ceph_leave_their_page_cache_behind() {
    in_lab(1, |lab| {
        let san = San::connect(lab).unwrap();
        let mut ceph = san.ceph(SERVER).unwrap();
        let cloud = Cloud::on_ceph(lab, &san, &mut ceph).unwrap();
        // Projects share no content, so the first server's memory does not serve the second.
        let ids = ["red", "blue"].map(|name| {
            let project = cloud.add_project(name).unwrap();
            let guest = VmDef::named(name);
            cloud.create_in(&project, lab.host("a", 1), &guest, Wishes::default()).unwrap()
        });
        let ids @ [red, blue] = ids.each_ref().map(String::as_str);
        lab.heartbeats().wait_ready(&ids, LIMIT).unwrap();
        assert_eq!(ceph.run("rbd children images/a@snap").unwrap().lines().count(), 2);
        let settings = cloud.settings();
        let coordinator = format!("{}dedup_domains = 'project'\n", settings.coordinator).leak();
        let site = Site::up(lab, Settings { coordinator, ..settings }).unwrap();
        site.wait_listed(&ids).unwrap();
        wait_diverting(lab);
        // A manager's migration does not wait for the reads, so they must be faster than the link.
        lab.core().shape(Rate::mbit(20)).unwrap();

        wait_until("doctor advises it", || {
            printed(&site, &["doctor"]).contains("add rbd:vms to `storage`")
        });
        let [unnamed, _] = bytes_of_move(&site, red, "b-1");
        let rack_of = |it| format!("{{name: {it}, hosts: [{{name: {it}-1}}], storage: [rbd:vms]}}");
        let inventory = format!("version: 1\nracks: [{}, {}]\n", rack_of("a"), rack_of("b"));
        site.import_inventory(&inventory).unwrap();
        let [named, from_storage] = bytes_of_move(&site, blue, "b-1");
        assert!(named < unnamed * 3 / 4 && from_storage > 0, "{named} of {unnamed}");

        lab.core().shape(Rate::gbit(10)).unwrap();
        site.cli_json(&["evacuate", "b", "--to", "a", "--yes"]).unwrap();
        assert_eq!(ids.map(|id| rack(&cloud, id)), ["a"; 2]);
        lab.heartbeats().check(&ids, LIMIT).unwrap();
        assert_eq!(lab.fallbacks(), [""; 0]);
        // An image that a reader still had open could not be deleted.
        for id in ids {
            cloud
                .nova(&format!("POST /servers/{id}/action"), &json!({ "forceDelete": null }))
                .unwrap();
        }
        wait("the disks are deleted", || Ok(ceph.run("rbd list vms")?.is_empty())).unwrap();
    });
}

fn status(site: &Site, id: &str) -> Value {
    site.cli_outcome(&["status", id]).unwrap()
}

/// Waits until so many VMs of an evacuation are like this.
fn wait_for_vms(site: &Site, id: &str, count: usize, is_it: impl Fn(&Value) -> bool) {
    let found =
        || status(site, id)["vms"].as_array().unwrap().iter().filter(|vm| is_it(vm)).count();
    wait("the VMs of the evacuation", || Ok(found() >= count)).unwrap();
}

/// The hosts of the servers in ERROR, by id.
fn in_error<'a>(cloud: &Cloud, ids: &'a [String]) -> Vec<(&'a str, Value)> {
    let servers = ids.iter().map(|id| (id.as_str(), cloud.server(id).unwrap()));
    let broken = servers.filter(|(_, server)| server["status"] == "ERROR");
    broken.map(|(id, server)| (id, server["OS-EXT-SRV-ATTR:host"].clone())).collect()
}

/// The conductor sets ERROR before it has a target.
fn evacuate_without_placement(site: &Site, cloud: &Cloud, ids: &[String]) {
    without_port(&topology::management(site.lab().prefix()), 8778, || {
        site.cli_json(&["evacuate", "a", "--to", "b", "--yes", "--detach"]).unwrap();
        wait_for_vms(site, "evac-1", 2, |vm| vm["phase"] == "rolled_back");
        let shown = printed(site, &["status", "evac-1"]);
        println!("{shown}");
        assert!(shown.contains("on hold") && !shown.contains("did not accept"), "{shown}");
        site.cli(&["cancel", "evac-1"]).unwrap();
    })
    .unwrap();
    let broken = in_error(cloud, ids);
    assert!(broken.len() == 2 && broken.iter().all(|(_, host)| host == "a-1.lab"), "{broken:?}");
    broken.iter().for_each(|(id, _)| cloud.reset(id).unwrap());
    wait("they can move", || Ok(site.cli_code(&["check", "a"])? == Some(0))).unwrap();
}

/// The target cannot reach Neutron after the copy, and Nova sets ERROR there.
fn evacuate_without_neutron(site: &Site, cloud: &Cloud, ids: &[String]) {
    let order = |words: &[&str]| drop(site.cli_json(words).unwrap());
    order(&["limit", "set", "core0=1Mbit"]);
    order(&["evacuate", "a", "--to", "b", "--yes", "--detach"]);
    for harmed in 1..=2 {
        order(&["limit", "set", "core0=1Mbit"]);
        order(&["resume", "evac-2"]);
        let copies = |vm: &Value| vm["phase"] == "copying" && vm["wire_bytes"].as_u64() > Some(0);
        wait_for_vms(site, "evac-2", 1, copies);
        // The next one must not be asked for while Neutron is away.
        if harmed == 1 {
            order(&["pause", "evac-2"]);
        } else {
            order(&["cordon", "b"]);
        }
        without_port(&site.lab().host("b", 1).namespace, 9292, || {
            order(&["limit", "set", "core0=off"]);
            wait_for_vms(site, "evac-2", harmed, |vm| vm["phase"] == "failed");
        })
        .unwrap();
    }
    let held = site.cli(&["status", "--watch", "evac-2"]).unwrap();
    let shown = String::from_utf8(held.stdout).unwrap();
    println!("{shown}");
    assert_eq!(held.status.code(), Some(8), "{shown}");
    let broken = in_error(cloud, ids);
    assert!(broken.len() == 2 && broken.iter().all(|(_, host)| host == "b-1.lab"), "{broken:?}");
    for text in ["0 of 3 VMs moved", "on hold", "ports", broken[0].0, broken[1].0] {
        assert!(shown.contains(text), "{text}: {shown}");
    }
}

#[test]
#[ignore = "needs OpenStack, and takes minutes"]
fn servers_that_nova_puts_into_error_have_not_moved_and_hold_the_rest() {
    in_lab(1, |lab| {
        let cloud = Cloud::up(lab, None).unwrap();
        let ids = ["one", "two", "three"]
            .map(|name| cloud.create(lab.host("a", 1), &small(name)).unwrap());
        let site = Site::up(lab, cloud.settings()).unwrap();
        site.wait_listed(&ids.each_ref().map(String::as_str)).unwrap();
        wait_diverting(lab);
        limit::import(&site).unwrap();
        evacuate_without_placement(&site, &cloud, &ids);
        evacuate_without_neutron(&site, &cloud, &ids);

        let left = ids.iter().find(|id| cloud.server(id).unwrap()["status"] == "ACTIVE").unwrap();
        cloud.nova(&format!("DELETE /servers/{left}"), &Value::Null).unwrap();
        let is_deleted = || Ok(cloud.server(left)?["status"] == "SOFT_DELETED");
        wait("it is deleted", is_deleted).unwrap();
        wait_until("its disks count", || printed(&site, &["check", "a"]).contains("SOFT_DELETED"));
    });
}
