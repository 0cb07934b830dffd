//! The dashboard in a real browser, with real VMs.

mod api;
mod browser;
mod large;

use std::time::Duration;

use browser::{Browser, ENTER, TAB};
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::{netns, topology};
use rackferry_tests::trials::dashboard;
use rackferry_tests::{Lab, Topology, runs_here};

const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// The test continues in its management network.
fn lab(hosts: u8) -> Lab {
    let lab = Lab::up(&Topology::of(hosts)).unwrap();
    netns::enter(&netns::path(&topology::management(lab.prefix()))).unwrap();
    lab
}

fn evacuate(page: &Browser) {
    page.click("Evacuate a");
    page.look("options");
    page.keys(ENTER);
    page.sees("Start this evacuation?");
    page.sees("core links");
    page.look("plan");
    page.click("Start");
    page.sees("Beside the plan");
    page.sees("copying");
}

fn limit(page: &Browser, to: &str, shown: &str) {
    page.click("Overview");
    page.click("Limit core0");
    page.keys(&format!("{to}{ENTER}"));
    page.sees(shown);
}

fn printed(site: &Site<'_>, line: &str) -> String {
    String::from_utf8(site.cli(&Vec::from_iter(line.split(' '))).unwrap().stdout).unwrap()
}

#[test]
fn an_evacuation_runs_from_the_page() {
    if !runs_here("an_evacuation_runs_from_the_page") {
        return;
    }
    let (lab, names) = (lab(2), ["web-1", "web-2", "db-1"]);
    let site = Site::up(&lab, Settings::default()).unwrap();
    dashboard::populate(&site, &names, 128).unwrap();
    let (process, address) = dashboard::start(&site, "admin").unwrap();
    let page = Browser::open(&lab, &address.url);
    page.click("a-2");
    page.click("Cordon a-2");
    page.keys(&format!("{MARKUP}{ENTER}"));
    page.sees(&format!("Cordoned: {MARKUP}"));
    page.look("host");
    limit(&page, "10Mbit", "limit 10 Mbit/s");
    evacuate(&page);
    page.click("Pause evac-1");
    page.sees("evac-1 is paused (");
    page.click("Cancel evac-1");
    page.keys(ENTER);
    limit(&page, "30Mbit", "limit 30 Mbit/s");
    page.sees("1 of 3 VMs moved");
    site.cli_json(&["limit", "set", "core0=10Mbit"]).unwrap();
    page.click("Resume evac-1");
    page.sees("copying");
    page.look("overview");
    limit(&page, "off", "no limit");
    page.click("evac-1");
    page.sees("Switch the sources off only after");
    page.sees("plan: about");
    page.look("evacuation");
    page.click("Overview");
    page.click("Uncordon a");
    page.sees(&format!("a-2 stays cordoned: {MARKUP}"));
    page.click("Events");
    page.fill("host", &format!("a-2{ENTER}"));
    page.sees(&format!("1 host: {MARKUP}"));
    page.look("events");
    assert_eq!(page.eval("document.images.length"), 0);
    assert!(page.errors().is_empty());
    drop(process);
    page.sees("The dashboard does not answer");

    assert!(printed(&site, "host show a-2").contains("cordoned by admin"));
    let events = printed(&site, "events --host a-1 --caller admin --since 2020-01-01");
    assert!(
        events.contains("as evac-1") && !events.contains(MARKUP) && !events.contains("limit-set"),
        "{events}"
    );
    assert_eq!(printed(&site, "events --until 2020-01-01"), "No events.\n");
    assert_eq!(printed(&site, "vm list --selector tier!=web").lines().count(), 2);
    let html = lab.folder().join("report.html");
    assert!(
        printed(&site, &format!("report --html {}", html.display())).contains("3 of 3 VMs moved")
    );
    page.visit(&format!("file://{}", html.display()));
    page.sees("done: 3 of 3 VMs moved");
    page.look("report");
    lab.heartbeats().check(&names, Duration::from_secs(120)).unwrap();
}

#[test]
fn the_page_outlives_its_coordinator_and_serves_scripts() {
    if !runs_here("the_page_outlives_its_coordinator_and_serves_scripts") {
        return;
    }
    let (lab, names) = (lab(1), ["web-1", "db-1"]);
    let mut site = Site::up(&lab, Settings::default()).unwrap();
    dashboard::populate(&site, &names, 128).unwrap();
    let (_process, address) = dashboard::start(&site, "admin").unwrap();
    let mut script = api::serves_scripts(&site, &address);
    let page = Browser::open(&lab, &address.url);
    evacuate(&page);
    site.kill_coordinators();
    page.sees("No coordinator answers");
    page.look("outage");
    site.start_coordinators().unwrap();
    limit(&page, "off", "no limit");
    page.click("evac-3");
    page.sees("Switch the sources off only after");
    page.sees("plan: about");
    api::plan_the_way_back(&mut script);
    page.click("Bring back evac-3");
    page.click("Start");
    page.sees("evac-4");
    page.sees("2 of 2 VMs moved");
    page.click("VMs");
    page.sees("tier=db");
    page.click("db-1");
    page.sees("cancelled");
    page.look("vm");
    assert!(!page.text().contains("No coordinator") && page.errors().is_empty());
    lab.heartbeats().check(&names, Duration::from_secs(120)).unwrap();

    for (vm, dead) in [("web-1", 1), ("db-1", 2)] {
        let (pid, _) = lab.monitor(lab.host("a", 1), vm).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
        rackferry_test_support::wait_until("it is dead", || {
            printed(&site, "vm list").matches("dead").count() == dead
        });
    }
    page.click("Overview");
    page.sees("Fix: ");
    page.look("problems");
    assert_eq!(site.cli_code(&["vm", "forget", "--all"]).unwrap(), Some(2));
    assert!(
        printed(&site, "vm forget db-[0-1]").ends_with("db-1 is forgotten\nDone for 1 of 2 VMs.\n")
    );
    assert!(printed(&site, "vm forget --host a-1 --yes").contains("web-1 is forgotten"));
    page.click("VMs");
    page.sees("No VM.");
    site.kill_agent("a-1").unwrap();
    api::finish(&site, script);
}

#[test]
fn a_vm_that_was_left_behind_is_found_and_outlives_its_host() {
    if !runs_here("a_vm_that_was_left_behind_is_found_and_outlives_its_host") {
        return;
    }
    let lab = lab(1);
    let mut site = Site::up(&lab, Settings::default()).unwrap();
    dashboard::populate(&site, &["web-1", "db-1"], 128).unwrap();
    site.cli_json(&["limit", "set", "all=1Mbit"]).unwrap();
    let (_process, address) = dashboard::start(&site, "admin").unwrap();
    let page = Browser::open(&lab, &address.url);
    let lists = |names: &str| {
        let listed =
            "[...document.querySelectorAll('td[title=VM]')].map((it) => it.innerText).join()";
        rackferry_test_support::wait_until(names, || page.eval(listed) == names);
    };
    page.click("a-1");
    lists("db-1,web-1");
    page.click("Sort by VM");
    rackferry_test_support::wait_until("it ascends", || {
        page.eval("document.querySelector('th').ariaSort") == "ascending"
    });
    page.click("Sort by VM");
    lists("web-1,db-1");
    page.fill("search", "tier=web");
    lists("web-1");

    site.cli_json(&["evacuate", "a", "--to", "b", "--exclude", "db-1", "--detach"]).unwrap();
    page.click("web-1");
    page.sees("copying");
    assert!(!page.text().contains("Migrate…"));
    page.click("Cancel…");
    page.click("Cancel the migration");
    page.sees("Left behind by evac-1");
    page.sees("Not protected");
    page.look("left-behind");

    site.kill_agent("a-1").unwrap();
    for vm in ["web-1", "db-1"] {
        let (pid, _) = lab.monitor(lab.host("a", 1), vm).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    }
    page.sees("a-1 does not answer: 2 VMs may be down");
    page.click("a-1");
    page.click("Restart its VMs a-1");
    page.look("recover");
    page.keys(&format!("{TAB} {TAB}a-{ENTER}"));
    page.sees("That is not a-1");
    page.keys(&format!("1{ENTER}"));
    page.sees("New host");
    page.sees("No VM.");
    page.look("recovered");
    assert_eq!(printed(&site, "vm list --host b-1").lines().count(), 3);
    assert!(page.errors().is_empty());
}
