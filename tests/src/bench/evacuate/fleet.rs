//! VMs of a run, and the methods to move them.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rackferry_test_support::Wait;
use rustix::process::Pid;
use serde_json::{Value, json};

use super::figures::{Figures, Pauses, Spread, Transfer, VmFigures};
use super::measure::{Cpu, Sampler};
use super::oracle::{self, Bound};
use super::plan::{Method, Plan};
use super::stops::{self, StopPart};
use crate::bench::baseline::{self, Options};
use crate::bench::counters::CoreBytes;
use crate::lab::Lab;
use crate::lab::heartbeat::Handover;
use crate::lab::qmp::Qmp;
use crate::lab::site::Site;
use crate::lab::topology::{Host, RACKS};
use crate::lab::vm::{Vm, VmDef};
use crate::libvirt::{self, Libvirts};

/// More at a time would only wait for each other on two cores.
const BOOT_AT_ONCE: usize = 4;
const BOOT_WAIT: Duration = Duration::from_secs(300);
const CHECK_WAIT: Duration = Duration::from_secs(300);
/// Between two methods guests go on with what they do.
const SETTLE: Duration = Duration::from_secs(3);
const BEAT_WAIT: Duration = Duration::from_secs(20);
/// What is left behind is moved after it, unmeasured, so often.
const RETRIES: usize = 2;

/// The VMs of a run.
#[derive(Debug)]
pub struct Fleet<'a> {
    lab: &'a Lab,
    places: Vec<(Host, VmDef)>,
    /// At a time.
    moves: usize,
    /// If the VMs are its domains.
    libvirt: Option<Libvirts<'a>>,
}

/// How Rackferry is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Json,
    /// For the terminal, with progress; the JSON is asked for afterwards.
    Shown,
}

/// How one VM moved without Rackferry.
struct Plain {
    vm: String,
    seconds: f64,
    downtime_ms: f64,
    stop_ms: Option<f64>,
    failure: Option<String>,
}

/// What a method did, before it is put beside the bound.
struct Moved {
    core: CoreBytes,
    seconds: f64,
    seconds_by_coordinator: Option<f64>,
    vms: Vec<VmFigures>,
    cpu: Cpu,
    transfer: Option<Transfer>,
    stops: Vec<StopPart>,
}

impl<'a> Fleet<'a> {
    /// The VMs of a plan, all in rack `a`.
    pub fn new(lab: &'a Lab, plan: &Plan) -> Self {
        let hosts: Vec<&Host> = lab.rack(RACKS[0]).collect();
        let defs = plan.defs().into_iter().enumerate();
        let place =
            |(number, def): (usize, VmDef)| (hosts[number / plan.vms_per_host].clone(), def);
        Self { lab, places: defs.map(place).collect(), moves: plan.moves as usize, libvirt: None }
    }

    /// The VMs are domains, if there is libvirt.
    #[must_use]
    pub fn of_domains(self, libvirt: Option<Libvirts<'a>>) -> Self {
        Self { libvirt, ..self }
    }

    /// libvirt on every host, if the VMs are domains.
    pub fn libvirt(&self) -> Option<&Libvirts<'a>> {
        self.libvirt.as_ref()
    }

    /// Boots them through their hosts' agents, or by libvirt.
    pub fn boot(&self, site: &Site) -> Result<()> {
        libvirt::boot(self.libvirt(), site, &self.places, BOOT_AT_ONCE, BOOT_WAIT)
    }

    /// Moves all VMs to the other rack and back, unmeasured.
    pub fn warm_up(&self, site: &Site) -> Result<()> {
        for (from, to) in [(RACKS[0], RACKS[1]), (RACKS[1], RACKS[0])] {
            let outcome =
                site.cli_outcome(&["evacuate", from, "--to", to, "--no-cordon", "--yes"])?;
            ensure!(outcome["totals"]["done"] == self.places.len(), "the first moves: {outcome}");
            self.wait_beats()?;
        }
        Ok(())
    }

    /// Ends the coordinators and all agents; the VMs go on.
    pub fn stop_daemons(&self, site: &mut Site) -> Result<()> {
        site.kill_coordinators();
        self.lab.hosts().iter().try_for_each(|host| site.kill_agent(&host.name()))
    }

    /// Takes over the VMs of agents that have ended.
    pub fn take_over(&self) -> Result<Vec<Vm>> {
        let take = |(_, def): &(Host, VmDef)| self.lab.attach(self.host_of(&def.name)?, def);
        self.places.iter().map(take).collect()
    }

    /// Lets every guest check its whole memory.
    pub fn check(&self) -> Result<()> {
        self.lab.heartbeats().check(&self.names(), CHECK_WAIT)
    }

    /// The rack that the VMs are in, and the other one.
    pub fn racks(&self) -> Result<(&'static str, &'static str)> {
        let from = self.host_of(self.names()[0])?.rack;
        Ok((from, other(from)))
    }

    /// What each VM's memory holds, counted while it is paused.
    pub fn counted(&self) -> Result<Vec<(String, Bound)>> {
        let count = |vm: &&str| {
            let (pid, mut qmp) = self.lab.monitor(self.host_of(vm)?, vm)?;
            Ok(((*vm).to_owned(), self.bound(std::iter::once((pid, &mut qmp)))?))
        };
        self.names().iter().map(count).collect()
    }

    /// What the memories of all VMs hold together: a content that several have counts once.
    pub fn counted_together(&self) -> Result<Bound> {
        self.bound(self.monitors()?.iter_mut().map(|(pid, qmp)| (*pid, qmp)))
    }

    /// Bytes per second that the first VM changes, by samples of QEMU 8.2 or later. A page counts once
    /// in 100 ms, so the guest writes more.
    pub(super) fn dirty_rate(&self) -> Result<f64> {
        let vm = self.names()[0];
        let (_, mut qmp) = self.lab.monitor(self.host_of(vm)?, vm)?;
        let mut rates = Vec::new();
        for _ in 0..9 {
            let how =
                json!({ "calc-time": 100, "calc-time-unit": "millisecond", "sample-pages": 4096 });
            qmp.execute("calc-dirty-rate", how)?;
            let rate =
                || qmp.execute("query-dirty-rate", json!({})).map(|it| it["dirty-rate"].as_f64());
            rates
                .push(Wait::within(BEAT_WAIT).try_find(rate)?.context("QEMU gives no dirty rate")?);
        }
        Ok(Spread::of(rates.into_iter()).median * f64::from(1 << 20))
    }

    /// Moves all VMs to the other rack with Rackferry.
    pub fn rackferry(&self, site: &Site, method: Method, call: Call) -> Result<Figures> {
        let bound = self.counted_together()?;
        self.settle()?;
        let (from, to) = self.racks()?;
        let dedup = method.dedup().context("not a method of Rackferry's")?;
        let how: &[&str] = match method {
            Method::Bytes => &["--prefer=bytes"],
            Method::Postcopy => &["--post-copy", "--disruption=none"],
            _ => &["--prefer=time"],
        };
        let order = ["evacuate", from, "--to", to, "--no-cordon", "--dedup", dedup, "--yes"];
        let order = [&order[..], how].concat();
        let marks = stops::marks(self.lab);
        let sampler = Sampler::start(self.lab.prefix())?;
        let (before, start) = (self.lab.core().bytes()?, Instant::now());
        let mut outcome = match call {
            Call::Json => site.cli_outcome(&order)?,
            Call::Shown => json!(site.cli_shown(&order)?.code()),
        };
        let (seconds, core) = (start.elapsed().as_secs_f64(), self.lab.core().bytes()? - before);
        let cpu = sampler.finish()?;
        // The pause of the last one ends with its first beat.
        self.wait_beats()?;
        if call == Call::Shown {
            outcome = last_evacuation(site)?;
        }
        let vms = self.of_rackferry(&outcome, start);
        let moved = Moved {
            core,
            seconds,
            seconds_by_coordinator: coordinator_seconds(&outcome),
            vms,
            cpu,
            transfer: Some(Transfer::of(&outcome["totals"])),
            stops: stops::since(self.lab, &marks),
        };
        for _ in 0..RETRIES {
            if self.names().iter().all(|vm| self.host_of(vm).is_ok_and(|host| host.rack == to)) {
                break;
            }
            site.cli_outcome(&order)?;
        }
        self.figures(method, from, moved, bound)
    }

    /// Moves VMs to the other rack with stock QEMU.
    pub fn stock(&self, mut vms: Vec<Vm>, method: Method) -> Result<(Vec<Vm>, Figures)> {
        let bound = self.bound(vms.iter_mut().map(|vm| (vm.process.pid(), &mut vm.qmp)))?;
        let stock = method.stock().context("not a method of stock QEMU")?;
        let (at_once, tls) = (Some(self.moves), method.is_encrypted());
        let options = Options { at_once, tls, ..Options::new(stock) };
        self.plain(method, bound, || {
            let place = |vm: Vm| {
                let to = self.lab.host(other(vm.host.rack), vm.host.number).clone();
                (vm, to)
            };
            let (vms, outcome) =
                baseline::evacuate(self.lab, vms.into_iter().map(place).collect(), options)?;
            let moves = outcome.moves.into_iter().map(|one| Plain {
                seconds: one.total_ms as f64 / 1e3,
                downtime_ms: one.downtime_ms as f64,
                stop_ms: Some(one.paused_ms),
                failure: (one.status != "completed").then_some(one.status),
                vm: one.vm,
            });
            Ok((vms, (outcome.core, outcome.seconds, moves.collect())))
        })
    }

    /// Moves all domains to the other rack with libvirt's own migration.
    pub fn virsh(&self) -> Result<Figures> {
        let libvirt = self.libvirt.as_ref().context("the VMs are no domains")?;
        let bound = self.counted_together()?;
        let moved = self.plain(Method::Virsh, bound, || {
            let places = self.names().into_iter().map(|vm| Ok((vm, self.host_of(vm)?)));
            let places = places.collect::<Result<Vec<_>>>()?;
            let (start, before) = (Instant::now(), self.lab.core().bytes()?);
            let moves = baseline::at_a_time(places, self.moves, |(vm, from)| {
                let begin = Instant::now();
                let moved = libvirt.migrate(vm, from, self.lab.host(other(from.rack), from.number));
                Plain {
                    vm: vm.to_owned(),
                    seconds: begin.elapsed().as_secs_f64(),
                    downtime_ms: *moved.as_ref().unwrap_or(&0) as f64,
                    stop_ms: None,
                    failure: moved.err().map(|error| format!("{error:#}")),
                }
            });
            let (seconds, after) = (start.elapsed().as_secs_f64(), self.lab.core().bytes()?);
            Ok(((), (after - before, seconds, moves)))
        });
        moved.map(|((), figures)| figures)
    }

    /// Measures an evacuation without Rackferry: what it gives, and bytes on the core link, seconds
    /// and the moves.
    fn plain<T>(
        &self,
        method: Method,
        bound: Bound,
        evacuate: impl FnOnce() -> Result<(T, (CoreBytes, f64, Vec<Plain>))>,
    ) -> Result<(T, Figures)> {
        self.settle()?;
        let (from, _) = self.racks()?;
        let sampler = Sampler::start(self.lab.prefix())?;
        let start = Instant::now();
        let (vms, (core, seconds, moves)) = evacuate()?;
        let cpu = sampler.finish()?;
        self.wait_beats()?;
        let figures = |one: Plain| VmFigures {
            seconds: one.seconds,
            blackout_ms: self.blackout_ms(&one.vm, start),
            qemu_downtime_ms: one.downtime_ms,
            wire_bytes: None,
            stop_ms: one.stop_ms,
            failure: one.failure,
            vm: one.vm,
        };
        let moved = Moved {
            core,
            seconds,
            seconds_by_coordinator: None,
            vms: moves.into_iter().map(figures).collect(),
            cpu,
            transfer: None,
            stops: Vec::new(),
        };
        Ok((vms, self.figures(method, from, moved, bound)?))
    }

    fn figures(&self, method: Method, from: &str, moved: Moved, bound: Bound) -> Result<Figures> {
        self.lab.heartbeats().assert_healthy()?;
        let CoreBytes { forward, backward } = moved.core;
        let (there, back) =
            if from == RACKS[0] { (forward, backward) } else { (backward, forward) };
        Ok(Figures {
            method,
            from: from.into(),
            core_forward_bytes: there,
            core_backward_bytes: back,
            seconds: moved.seconds,
            seconds_by_coordinator: moved.seconds_by_coordinator,
            pauses: Pauses::of(&moved.vms),
            vms: moved.vms,
            cpu: moved.cpu,
            ratio_to_bound: moved.core.total() as f64 / bound.bytes.max(1) as f64,
            bound,
            transfer: moved.transfer,
            stops: moved.stops,
        })
    }

    fn of_rackferry(&self, outcome: &Value, start: Instant) -> Vec<VmFigures> {
        let told: BTreeMap<&str, &Value> = outcome["vms"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|vm| Some((vm["vm"].as_str()?, vm)))
            .collect();
        let figures = |name: &&str| {
            let Some(told) = told.get(name) else {
                return VmFigures {
                    vm: (*name).into(),
                    seconds: 0.0,
                    blackout_ms: None,
                    qemu_downtime_ms: 0.0,
                    wire_bytes: None,
                    stop_ms: None,
                    failure: Some("not part of the evacuation".into()),
                };
            };
            let ms = |name: &str| told[name].as_u64().unwrap_or(0);
            let why = |phase: &str| format!("{phase}: {}", told["reason"].as_str().unwrap_or(""));
            VmFigures {
                vm: (*name).into(),
                seconds: ms("ended_unix_ms").saturating_sub(ms("started_unix_ms")) as f64 / 1e3,
                blackout_ms: self.blackout_ms(name, start),
                qemu_downtime_ms: ms("qemu_downtime_ms") as f64,
                wire_bytes: told["wire_bytes"].as_u64(),
                stop_ms: told["blackout_ms"].as_u64().map(|ms| ms as f64),
                failure: told["phase"].as_str().filter(|phase| *phase != "done").map(why),
            }
        };
        self.names().iter().map(figures).collect()
    }

    /// The longest pause at a handover since a moment. Beats of the old QEMU that were heard late
    /// are no handover.
    fn blackout_ms(&self, vm: &str, since: Instant) -> Option<f64> {
        let (_, def) = self.places.iter().find(|(_, def)| def.name == vm)?;
        let handovers = self.lab.heartbeats().log(vm).handovers();
        let forward = |one: &&Handover| one.first.at > since && one.first.number > one.last.number;
        let pauses = handovers.iter().filter(forward).map(|one| one.blackout(def.guest.heartbeat));
        pauses.max().map(|pause| pause.as_secs_f64() * 1e3)
    }

    /// Pauses all VMs, computes the bound, lets them go on.
    fn bound<'q>(&self, qemus: impl Iterator<Item = (Pid, &'q mut Qmp)>) -> Result<Bound> {
        let mut qemus: Vec<_> = qemus.collect();
        for (_, qmp) in &mut qemus {
            qmp.execute("stop", json!({}))?;
        }
        let pids: Vec<_> = qemus.iter().map(|(pid, _)| *pid).collect();
        let memory = self.places.first().map_or(0, |(_, def)| u64::from(def.memory_kib()) << 10);
        let bound = oracle::bound(&pids, memory);
        for (_, qmp) in &mut qemus {
            qmp.execute("cont", json!({}))?;
        }
        bound
    }

    fn monitors(&self) -> Result<Vec<(Pid, Qmp)>> {
        self.names().iter().map(|vm| self.lab.monitor(self.host_of(vm)?, vm)).collect()
    }

    fn settle(&self) -> Result<()> {
        thread::sleep(SETTLE);
        self.wait_beats()?;
        self.lab.heartbeats().assert_healthy()
    }

    fn wait_beats(&self) -> Result<()> {
        let beats = |vm: &&str| self.lab.heartbeats().wait_beat(vm, BEAT_WAIT).map(drop);
        self.names().iter().try_for_each(beats)
    }

    /// Where a VM beats.
    fn host_of(&self, vm: &str) -> Result<&'a Host> {
        let name = self.lab.heartbeats().host_of(vm).with_context(|| format!("{vm} is silent"))?;
        let found = self.lab.hosts().iter().find(|host| host.name() == name);
        found.with_context(|| format!("{vm} beats on {name}, which is no host of the lab"))
    }

    /// The VMs' names.
    pub fn names(&self) -> Vec<&str> {
        self.places.iter().map(|(_, def)| def.name.as_str()).collect()
    }
}

fn other(rack: &str) -> &'static str {
    if rack == RACKS[0] { RACKS[1] } else { RACKS[0] }
}

fn last_evacuation(site: &Site) -> Result<Value> {
    let mut all = site.cli_json(&["status"])?;
    let list = all["evacuations"].as_array_mut().context("no list of evacuations")?;
    list.sort_by_key(|one| one["created_unix_ms"].as_u64());
    list.pop().context("there was no evacuation")
}

fn coordinator_seconds(outcome: &Value) -> Option<f64> {
    let moments = |name: &str| -> Vec<u64> {
        let vms = outcome["vms"].as_array().into_iter().flatten();
        vms.filter_map(|vm| vm[name].as_u64()).collect()
    };
    let first = moments("started_unix_ms").into_iter().min()?;
    let last = moments("ended_unix_ms").into_iter().max()?;
    Some(last.saturating_sub(first) as f64 / 1e3)
}
