//! Jobs that run in several VMs: an evacuation waits for them, within its window, and other racks
//! empty meanwhile.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rackferry_test_support::Wait;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::{Lab, Topology, runs_here};
use serde_json::Value;

const INVENTORY: &str = "
version: 1
racks:
  - {name: a, hosts: [{name: a-1}]}
  - {name: b, hosts: [{name: b-1}]}
  - {name: c, hosts: [{name: c-1}]}
vms: [{name: \"mpi-[1-2]\", labels: {job: mpi}}]
";

/// A scheduler that is busy as long as it has work, and writes down what it was called for.
struct Scheduler(PathBuf);

impl Scheduler {
    fn new(folder: &Path) -> Self {
        let program = folder.join("jobs");
        let script = "echo \"$* $(paste -sd, -)\" >> \"$0.log\"
            if [ -e \"$0.work\" ]; then echo busy until 14:30; else echo idle; fi";
        rackferry_test_support::write_script(&program, script);
        Self(program)
    }

    fn works(&self, works: bool) {
        let work = self.0.with_extension("work");
        if works { fs::write(work, "").unwrap() } else { fs::remove_file(work).unwrap() }
    }

    fn last_call(&self) -> String {
        let log = fs::read_to_string(self.0.with_extension("log")).unwrap();
        log.lines().last().unwrap().to_owned()
    }

    fn wait_resumed(&self) {
        let is_resumed = || self.last_call() == "mpi resume mpi-1,mpi-2";
        assert!(Wait::within(Duration::from_secs(10)).sees(is_resumed), "{}", self.last_call());
    }
}

fn vm<'a>(evacuation: &'a Value, name: &str) -> &'a Value {
    evacuation["vms"].as_array().unwrap().iter().find(|vm| vm["vm"] == name).unwrap()
}

#[test]
fn a_rack_waits_for_a_busy_job_while_another_empties() {
    if !runs_here("a_rack_waits_for_a_busy_job_while_another_empties") {
        return;
    }
    let lab = Lab::up(&Topology { third_rack: true, ..Topology::of(1) }).unwrap();
    let folder = lab.folder().to_path_buf();
    let scheduler = Scheduler::new(&folder);
    let coordinator = format!("[jobs]\nprogram = {:?}\n", scheduler.0).leak();
    let site = Site::up(&lab, Settings { coordinator, ..Settings::default() }).unwrap();
    let places = [("a", "mpi-1"), ("a", "mpi-2"), ("a", "web"), ("b", "db")];
    for (rack, name) in places {
        let spec = format!("name = '{name}'\nmemory = '64MiB'");
        site.start_spec(lab.host(rack, 1), name, &spec).unwrap();
    }
    site.wait_listed(&places.map(|(_, name)| name)).unwrap();
    let inventory = folder.join("site.yaml");
    fs::write(&inventory, INVENTORY).unwrap();
    site.cli_json(&["inventory", "import", inventory.to_str().unwrap()]).unwrap();

    scheduler.works(true);
    let file = folder.join("plan.json");
    let plan = ["plan", "a", "--to", "c", "--out", file.to_str().unwrap()];
    let plan = site.cli_json(&plan).unwrap();
    assert!(plan.to_string().contains("job mpi is not idle: busy until 14:30"), "{plan:#}");
    assert_eq!(plan["forecast"]["busy_jobs"], 1, "{plan:#}");
    assert_eq!(scheduler.last_call(), "mpi state mpi-1,mpi-2");
    let start = ["evacuate", "a", "--to", "c", "--yes", "--detach"];
    let id = site.cli_json(&start).unwrap()["id"].as_str().unwrap().to_owned();
    let other = site.cli_json(&["evacuate", "b", "--to", "c", "--yes"]).unwrap();
    assert_eq!(other["state"], "done", "{other:#}");
    // The program may be asked, and answer, after the other rack is empty.
    let end = Instant::now() + Duration::from_secs(30);
    loop {
        let waits = site.cli_outcome(&["status", &id]).unwrap();
        let reasons = ["mpi-1", "mpi-2"].map(|name| vm(&waits, name)["wait_reason"].clone());
        assert!(reasons.iter().all(|reason| reason["code"] == "job_busy"), "{waits:#}");
        let left = &waits["forecast"];
        assert!(left["seconds"]["expected"].is_number() && left["vms_waiting"] == 2, "{waits:#}");
        let is_answer = |detail: &str| detail.starts_with("mpi: busy until 14:30; the window");
        if reasons.iter().all(|reason| reason["detail"].as_str().is_some_and(is_answer)) {
            break;
        }
        assert!(Instant::now() < end, "{waits:#}");
        sleep(Duration::from_millis(100));
    }
    scheduler.works(false);
    let moved = site.cli_json(&["status", "--watch", &id]).unwrap();
    assert_eq!(moved["state"], "done", "{moved:#}");
    scheduler.wait_resumed();

    // The way back finds the job busy for longer than its window.
    scheduler.works(true);
    let back = ["evacuate", "c", "--to", "a", "--yes", "--job-window", "3s"];
    let stayed = site.cli_outcome(&back).unwrap();
    assert_eq!(stayed["result_code"], 4, "{stayed:#}");
    assert_eq!(vm(&stayed, "web")["phase"], "done", "{stayed:#}");
    let reason = vm(&stayed, "mpi-1")["reason"].as_str().unwrap();
    assert_eq!(reason, "job mpi was not idle within 3 s: busy until 14:30", "{stayed:#}");
    scheduler.wait_resumed();

    for (rack, name) in [("c", "mpi-1"), ("c", "mpi-2"), ("a", "web"), ("a", "db")] {
        site.destroy_vm(lab.host(rack, 1), name).unwrap();
    }
    drop(site);
    lab.down().unwrap();
}
