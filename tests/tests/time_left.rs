//! The time left that `status` shows, beside the real end of evacuations.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rackferry_test_support::{wait_until, write_script};
use rackferry_tests::lab::fill;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use serde_json::Value;

use crate::common::test_lab;

const INVENTORY: &str = "
version: 1
racks: [{name: a, hosts: [{name: a-1}]}, {name: b, hosts: [{name: b-1}]}]
links: [{name: core0, a: a, b: b, rate: 1Gbit}]
vms: [{name: db, labels: {job: batch}}]
";
/// Name, memory and random content in MiB.
const VMS: [(&str, u64, usize); 3] = [("web-1", 32, 1), ("web-2", 64, 4), ("db", 256, 40)];

fn start(site: &Site<'_>, (name, memory, content): (&str, u64, usize)) {
    let host = site.lab().host("a", 1);
    let monitor = format!("socket,id=labmon,path=rf-monitor-{name},abstract=on,server=on,wait=off");
    let spec = format!(
        "name = '{name}'\nmemory = '{memory}MiB'\n\
         extra_args = ['-chardev', '{monitor}', '-mon', 'chardev=labmon,mode=control']"
    );
    site.start_spec(host, name, &spec).unwrap();
    let mut random = vec![0; content << 20];
    blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut random);
    let pid = site.lab().monitor(host, name).unwrap().0.as_raw_nonzero().get().unsigned_abs();
    fill::write(pid, memory << 20, 16 << 20, &random).unwrap();
}

/// Starts an evacuation once the agents have reported the VMs' contents; its ID.
fn evacuate(site: &Site<'_>, from: &str, to: &str) -> String {
    wait_until("the contents are scanned", || {
        let file = site.lab().folder().join("plan.json");
        let plan =
            site.cli_json(&["plan", from, "--to", to, "--out", file.to_str().unwrap()]).unwrap();
        plan["forecast"]["bound_bytes"].as_u64().unwrap() > 30 << 20
    });
    let started = site.cli_json(&["evacuate", from, "--to", to, "--detach"]).unwrap();
    started["id"].as_str().unwrap().to_owned()
}

/// Follows an evacuation to its end; for each sample, whether the end lay within its interval.
fn follow(site: &Site<'_>, id: &str) -> Vec<bool> {
    let mut samples = Vec::new();
    let end = loop {
        sleep(Duration::from_millis(500));
        let status = site.cli_outcome(&["status", id]).unwrap();
        if status["state"] != "running" {
            assert_eq!(status["state"], "done", "{status:#}");
            break Instant::now();
        }
        samples.push((Instant::now(), status["forecast"]["seconds"].clone()));
    };
    let holds = |(at, left): (Instant, Value)| {
        let real = (end - at).as_secs_f64();
        let left = ["low", "expected", "high"].map(|key| left[key].as_f64().unwrap_or(f64::NAN));
        println!("{id}: {real:.1} s before the end: {left:.1?}");
        (left[0]..=left[2]).contains(&real)
    };
    samples.into_iter().map(holds).collect()
}

#[test]
#[ignore = "a measurement: takes two minutes"]
fn the_end_lies_within_the_interval_in_nine_of_ten_samples() {
    let Some(lab) = test_lab(1) else { return };
    let [program, busy, inventory] =
        ["jobs", "jobs.busy", "site.yaml"].map(|name| lab.folder().join(name));
    write_script(&program, r#"if [ -e "$0.busy" ]; then echo busy; else echo idle; fi"#);
    let coordinator = format!("[jobs]\nprogram = {program:?}\n").leak();
    let scan = ["cpu_percent = 50"; 2];
    let site = Site::up(&lab, Settings { coordinator, scan, ..Settings::default() }).unwrap();
    VMS.into_iter().for_each(|vm| start(&site, vm));
    site.wait_listed(&VMS.map(|vm| vm.0)).unwrap();

    // A link whose rate the coordinator does not know.
    lab.core().shape(Rate::mbit(12)).unwrap();
    let mut held = follow(&site, &evacuate(&site, "a", "b"));

    // A limit that is lowered after the start, and a job.
    lab.core().shape(Rate::gbit(1)).unwrap();
    fs::write(&inventory, INVENTORY).unwrap();
    site.cli_json(&["inventory", "import", inventory.to_str().unwrap()]).unwrap();
    site.cli_json(&["limit", "set", "core0=40Mbit"]).unwrap();
    fs::write(&busy, "").unwrap();
    let id = evacuate(&site, "b", "a");
    let forecast = || site.cli_outcome(&["status", &id]).unwrap()["forecast"].clone();
    let waiting = forecast();
    assert!(waiting["busy_jobs"] == 1 && waiting["seconds"].is_object(), "{waiting:#}");
    site.cli_json(&["limit", "set", "core0=10Mbit"]).unwrap();
    fs::remove_file(busy).unwrap();
    wait_until("the job is idle", || forecast()["busy_jobs"] == 0);
    held.extend(follow(&site, &id));

    let within = held.iter().filter(|held| **held).count();
    println!("{within} of {} samples within their interval", held.len());
    assert!(within > 0 && within * 10 >= held.len() * 9);
}
