//! Real Nova with two zones, an aggregate, a trait, an anti-affinity group and two projects. Requests
//! and harm are counted in Nova's own records. All parts share one cloud, which is slow to start.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_test_support::Wait;
use serde_json::{Value, json};

use super::carrier::{LIMIT, wait_diverting};
use crate::lab::site::{Settings, Site};
use crate::lab::{topology, vm::VmDef};
use crate::nova::{Cloud, Wishes, without_port};
use crate::{Lab, Topology};

const SOON: Wait = Wait::within(Duration::from_secs(120)).every_ms(1000);
const OPERATOR_NEEDED: i32 = 8;

struct Trial<'a> {
    site: Site<'a>,
    cloud: Cloud<'a>,
    /// The servers of rack a, each with the one host of rack b that Nova accepts for it.
    targets: BTreeMap<String, String>,
    /// Those, and one in rack b.
    servers: Vec<String>,
}

pub fn run(programs: PathBuf) -> Result<()> {
    let lab = Lab::up(&Topology::of(3))?;
    let trial = Trial::up(&lab, programs)?;
    let mut failed = Vec::new();
    let mut part = |name: &'static str, work: &dyn Fn() -> Result<()>| {
        println!("\n== {name}");
        if let Err(error) = work() {
            println!("FAILED: {error:#}");
            failed.push(name);
        }
    };
    part("check knows the hosts that fit", &|| trial.check());
    part("Placement is down", &|| trial.lose_placement());
    part("the rack is emptied", &|| trial.empty());
    part("changes by others are noticed", &|| trial.notice());
    part("port bindings fail", &|| trial.fail_bindings());
    drop(trial);
    ensure!(failed.is_empty(), "these parts have failed: {failed:?}");
    lab.down()
}

fn guest(name: &str) -> VmDef {
    VmDef::named(name).memory_mib(128)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl<'a> Trial<'a> {
    fn up(lab: &'a Lab, programs: PathBuf) -> Result<Self> {
        println!("\n== Keystone, Placement and Nova start, with three hosts per rack");
        let cloud = Cloud::up(lab, None)?;
        cloud.add_aggregate("availability_zone", "east", &["a-1", "a-2", "b-1", "b-2"])?;
        cloud.add_aggregate("availability_zone", "west", &["a-3", "b-3"])?;
        cloud.add_aggregate("disks", "fast", &["a-1", "b-2"])?;
        cloud.add_trait("CUSTOM_LICENSED", &["a-2", "b-1"])?;
        let (red, blue) = (cloud.add_project("red")?, cloud.add_project("blue")?);
        let group = cloud.add_anti_affinity_group(&blue)?;
        let any = Wishes { has_port: true, ..Wishes::default() };
        let with = |key, value| Wishes { extra_spec: Some((key, value)), ..any };
        let west = Wishes { zone: Some("west"), ..any };
        let apart = Wishes { zone: Some("east"), group: Some(&group), ..any };
        let mut targets = BTreeMap::new();
        for (name, project, source, wishes, target) in [
            ("fast", &red, 1, with("aggregate_instance_extra_specs:disks", "fast"), "b-2"),
            ("licensed", &red, 2, with("trait:CUSTOM_LICENSED", "required"), "b-1"),
            ("db-1", &blue, 2, apart, "b-1"),
            ("west-1", &red, 3, west, "b-3"),
            ("west-2", &blue, 3, west, "b-3"),
        ] {
            let id = cloud.create_in(project, lab.host("a", source), &guest(name), wishes)?;
            println!("{id} is {name}, and fits only {target}");
            targets.insert(id, target.to_owned());
        }
        let mate = cloud.create_in(&blue, lab.host("b", 2), &guest("db-2"), apart)?;
        let servers: Vec<_> = targets.keys().cloned().chain([mate]).collect();
        let ids: Vec<_> = servers.iter().map(String::as_str).collect();
        lab.heartbeats().wait_ready(&ids, LIMIT)?;
        let usual = cloud.settings();
        let coordinator = format!("{}dedup_domains = \"project\"\n", usual.coordinator).leak();
        let site = Site::up(lab, Settings { programs, coordinator, ..usual })?;
        SOON.retry(|| site.wait_listed(&ids))?;
        wait_diverting(lab);
        Ok(Self { site, cloud, targets, servers })
    }

    /// Prints a command and its output, and returns that with the exit code.
    fn show(&self, line: &str) -> Result<(i32, String)> {
        let output = self.site.cli(&Vec::from_iter(line.split(' ')))?;
        let code = output.status.code().context("a signal has ended rackferry")?;
        let text = String::from_utf8([output.stderr, output.stdout].concat())?;
        println!("$ rackferry {line}\n{text}(exit code {code})");
        Ok((code, text))
    }

    /// The live migrations that Nova was asked for.
    fn requests(&self) -> Result<usize> {
        let mut count = 0;
        for id in &self.servers {
            let mut marker = String::new();
            loop {
                let line = format!("GET /servers/{id}/os-instance-actions{marker}");
                let page = self.cloud.nova(&line, &Value::Null)?["instanceActions"].take();
                count += items(&page).filter(|it| it["action"] == "live-migration").count();
                let Some(last) = items(&page).last().and_then(|it| it["request_id"].as_str())
                else {
                    break;
                };
                marker = format!("?marker={last}");
            }
        }
        Ok(count)
    }

    fn check(&self) -> Result<()> {
        let mut wrong = Vec::new();
        for (id, target) in &self.targets {
            for host in ["b-1", "b-2", "b-3"] {
                let (code, text) = self.show(&format!("check {id} --to {host}"))?;
                // No API shows whether the scheduler filters by aggregates, so those only warn.
                let passes = code == 0 && !text.contains("aggregate");
                if passes != (host == target) || text.contains("not all known") {
                    wrong.push((id, host));
                }
            }
        }
        ensure!(wrong.is_empty(), "check is wrong about {wrong:?}");
        for vm in items(&self.site.cli_json(&["vm", "list"])?["vms"]) {
            let server = self.cloud.server(vm["name"].as_str().context("no name")?)?;
            let project = server["tenant_id"].as_str().context("no project")?;
            ensure!(vm["dedup_domain"] == format!("project:{project}"), "not of {project}: {vm}");
        }
        ensure!(self.show("doctor")?.0 == 0, "doctor finds problems");
        Ok(())
    }

    fn empty(&self) -> Result<()> {
        let before = self.requests()?;
        let checked = self.show("check a --to b")?.0;
        let file = self.site.lab().folder().join("plan.json").display().to_string();
        let plan = self.site.cli_outcome(&["plan", "a", "--to", "b", "--out", &file])?;
        let code = self.show("evacuate a --to b --yes --timeout 10m")?.0;
        let requests = self.requests()? - before;
        println!("Nova has had {requests} requests for {} servers", self.targets.len());
        ensure!((checked, code) == (0, 0), "check has ended with {checked}, evacuate with {code}");
        ensure!(requests == self.targets.len(), "some requests were in vain");
        for (id, target) in &self.targets {
            let is_it = |it: &Value| it["vm"] == *id && it["target_host"] == *target;
            ensure!(items(&plan["moves"]).any(is_it), "{id} was not planned for {target}: {plan}");
            ensure!(self.cloud.host_of(id)?.name() == *target, "{id} is not on {target}");
            ensure!(self.is_bound_in(id, "b"), "the port of {id} has stayed");
        }
        let fallbacks = self.site.lab().fallbacks();
        ensure!(fallbacks.is_empty(), "{fallbacks:#?}");
        let ids: Vec<_> = self.servers.iter().map(String::as_str).collect();
        self.site.lab().heartbeats().check(&ids, LIMIT).map(drop)
    }

    fn is_bound_in(&self, id: &str, rack: &str) -> bool {
        self.cloud.ports().host_of(id).is_some_and(|host| host.starts_with(rack))
    }

    /// Evacuates three hosts until that holds, and cancels. Returns the servers in ERROR, and what
    /// the command has printed.
    fn evacuate_into_a_hold(&self, from: &str, to: &str) -> Result<(Vec<&str>, String)> {
        let before = self.requests()?;
        let (code, text) = self.show(&format!("evacuate {from} --to {to} --yes --timeout 10m"))?;
        let id = text
            .split([' ', ':', '\n'])
            .rfind(|word| word.starts_with("evac-"))
            .context("it has not begun")?;
        self.show(&format!("cancel {id}"))?;
        let mut harmed = Vec::new();
        for id in &self.servers {
            if self.cloud.server(id)?["status"] == "ERROR" {
                ensure!(text.contains(id), "{id} is in ERROR, and not named");
                harmed.push(id.as_str());
            }
        }
        let requests = self.requests()? - before;
        println!("{} servers are in ERROR after {requests} requests", harmed.len());
        ensure!((harmed.len(), requests) == (2, 2), "two were expected");
        ensure!(code == OPERATOR_NEEDED && text.contains("on hold"), "it is not on hold");
        Ok((harmed, text))
    }

    fn lose_placement(&self) -> Result<()> {
        let control_plane = topology::management(self.site.lab().prefix());
        let held = without_port(&control_plane, 8778, || self.evacuate_into_a_hold("a", "b"))?;
        self.servers.iter().try_for_each(|id| self.cloud.reset(id))?;
        SOON.try_until("all can move", || Ok(self.site.cli_code(&["check", "a"])? == Some(0)))?;
        ensure!(!held?.1.contains("did not accept"), "a target is blamed");
        Ok(())
    }

    fn fail_bindings(&self) -> Result<()> {
        self.cloud.ports().are_stuck = true;
        let (harmed, text) = self.evacuate_into_a_hold("b", "a")?;
        ensure!(text.contains("0 of 6 VMs moved"), "broken servers count as moved");
        ensure!(text.contains("activate their bindings"), "the advice lacks the ports");
        self.cloud.ports().are_stuck = false;
        for id in harmed {
            self.cloud.reset(id)?;
            let is_cut_off = self.cloud.host_of(id)?.rack == "a" && self.is_bound_in(id, "b");
            ensure!(is_cut_off, "the advice is wrong: a reset has mended {id}");
        }
        Ok(())
    }

    /// Within a rack no carrier sees a migration, so only Nova's lists tell of it.
    fn notice(&self) -> Result<()> {
        let lab = self.site.lab();
        let id = self.cloud.create(lab.host("b", 1), &guest("late"))?;
        let is_listed_on = |what: &str, host: Option<&str>| {
            SOON.try_until(what, || {
                let list = self.site.cli_json(&["vm", "list"])?;
                let vm = items(&list["vms"]).find(|vm| vm["name"] == id);
                Ok(vm.and_then(|vm| vm["host"].as_str()) == host)
            })
            .inspect(|()| println!("{what}"))
        };
        let created = is_listed_on("a new server is listed", Some("b-1"));
        self.cloud.migrate(&id, lab.host("b", 2))?;
        self.cloud.settle(&id)?;
        let moved = is_listed_on("a moved server is on its new host", Some("b-2"));
        self.cloud.nova(&format!("DELETE /servers/{id}"), &Value::Null)?;
        let kept = SOON.try_until("a server that can be restored counts", || {
            let output = self.site.cli(&["check", "b-2"])?;
            Ok(String::from_utf8([output.stdout, output.stderr].concat())?.contains("SOFT_DELETED"))
        });
        self.cloud.nova(&format!("POST /servers/{id}/action"), &json!({ "forceDelete": null }))?;
        created.and(moved).and(kept).and(is_listed_on("a deleted server is gone", None))
    }
}
