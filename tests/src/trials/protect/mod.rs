//! Protected guests under faults, while clients count their answers.

pub(crate) mod client;
mod fault;
pub mod installed;
pub(crate) mod network;
pub mod postgres;
pub mod rdma;

use std::fs::File;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rackferry_test_support::Wait;
use serde_json::Value;

use crate::lab::accel::Accel;
use crate::lab::site::{Settings, Site};
use crate::lab::topology;
use crate::lab::vm::{Profile, VmDef};
use crate::libvirt::{DISKS, Libvirt};
use crate::trials::faults::strike::qemus;
use crate::{Lab, Topology};
use client::{Answer, Client};
use network::Talkers;

pub use fault::Fault;

const LIMIT: Duration = Duration::from_secs(180);
const DISK_BYTES: u64 = 64 << 20;
const CLIENT_PAUSE: Duration = Duration::from_millis(20);
/// After a failover in standby mode a connection may hang for good.
const RECONNECT_AFTER: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct Options {
    /// Else standby mode.
    pub is_full: bool,
    pub budget_percent: u32,
    pub vms: u8,
    pub accel: Accel,
    /// How long they are measured before the first fault.
    pub steady: Duration,
    pub faults: Vec<Fault>,
    pub settings: Settings,
}

impl Options {
    /// One VM.
    pub fn of(is_full: bool, faults: &[Fault]) -> Self {
        let (steady, settings) = (Duration::from_secs(3), Settings::default());
        let (accel, faults) = (Accel::Tcg, faults.to_vec());
        Self { is_full, budget_percent: 5, vms: 1, accel, steady, faults, settings }
    }
}

/// Prints what the clients saw of each fault. An error if the mode's promise is broken.
pub fn run(options: &Options) -> Result<()> {
    let lab = Lab::up(&Topology::of(1))?;
    let has_libvirt = options.settings.libvirt;
    let hosts = lab.hosts().iter().filter(|_| has_libvirt);
    let daemons = hosts.map(|host| Libvirt::start(&lab, host)).collect::<Result<_>>()?;
    network::build(&lab, options.vms, has_libvirt)?;
    let site = Site::up(&lab, Settings { local_disks: !has_libvirt, ..options.settings.clone() })?;
    let mut trial = Trial { site, daemons, options, clients: Vec::new() };
    trial.run().inspect_err(|_| trial.site.show_logs())?;
    drop(trial);
    lab.down()
}

pub fn wait_until(what: &str, holds: impl FnMut() -> Result<bool>) -> Result<()> {
    Wait::within(LIMIT).every_ms(200).try_until(what, holds)
}

struct Trial<'a> {
    site: Site<'a>,
    daemons: Vec<Libvirt<'a>>,
    options: &'a Options,
    clients: Vec<Client>,
}

impl Trial<'_> {
    fn run(&mut self) -> Result<()> {
        let options = self.options;
        (0..options.vms).try_for_each(|vm| self.boot(vm))?;
        let outside = topology::management(self.site.lab().prefix());
        let patience = if options.is_full { LIMIT } else { RECONNECT_AFTER };
        // Together they ask as often as one alone: emulated guests share the cores.
        let pause = CLIENT_PAUSE * options.vms.into();
        let client = |vm| Client::start(&outside, network::address(vm), patience, pause);
        self.clients = (0..options.vms).map(client).collect();
        self.answered()?;
        self.measure("unprotected")?;
        self.protect()?;
        let seeded = self.bytes()?;
        self.measure(self.mode())?;
        let now = self.bytes()?;
        for (what, [raw, core]) in
            [("first copy", seeded), ("checkpoints", [0, 1].map(|at| now[at] - seeded[at]))]
        {
            println!("{what}: {core:.1} MB on the core for {raw:.1} MB of pages");
        }
        print!("{}", String::from_utf8_lossy(&self.site.cli(&["protection", "list"])?.stdout));
        let fallbacks = self.site.lab().fallbacks();
        ensure!(fallbacks.is_empty(), "{fallbacks:#?}");
        for &fault in &options.faults {
            self.round(fault).with_context(|| fault.to_string())?;
        }
        self.for_each_vm(&["unprotect"])?;
        wait_until("the backups are gone", || {
            Ok(qemus(self.site.lab())?.len() == self.clients.len())
        })?;
        self.answered()
    }

    fn mode(&self) -> &'static str {
        if self.options.is_full { "full" } else { "standby" }
    }

    fn boot(&self, vm: u8) -> Result<()> {
        let (lab, name) = (self.site.lab(), format!("vm{vm}"));
        let def = VmDef::named(&name)
            .profile(Profile::Template)
            .memory_mib(160)
            .accel(self.options.accel);
        let counting = |text: String| text.replace("rf.hb=", "rf.counter=1 rf.hb=");
        if let [first, second] = &self.daemons[..] {
            second.disks()?;
            File::create(first.disks()?.join(&name))?.set_len(DISK_BYTES)?;
            let devices = format!(
                "<mac address='{}'/><driver name='qemu'/></interface>
                 <disk type='file'><source file='{DISKS}/{name}'/><target dev='vdb'/></disk>",
                network::mac(vm)
            );
            first.start_xml(&name, &counting(first.xml(&def)).replace("</interface>", &devices))?;
        } else {
            File::create(self.site.disks_of("a-1")?.join(&name))?.set_len(DISK_BYTES)?;
            let spec = counting(def.spec()?) + &network::card(vm);
            let spec = format!("{spec}[[disk]]\npath = {:?}", self.site.local_disks()?.join(&name));
            self.site.start_spec(lab.host("a", 1), &name, &spec)?;
        }
        lab.heartbeats().wait_ready(&[&name], LIMIT)
    }

    fn for_each_vm(&self, command: &[&str]) -> Result<()> {
        let run = |vm| self.site.cli_json(&[command, &[&format!("vm{vm}")]].concat()).map(drop);
        (0..self.options.vms).try_for_each(run)
    }

    fn list(&self) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(
            self.site.cli_json(&["protection", "list"])?["protections"].take(),
        )?)
    }

    fn protect(&self) -> Result<()> {
        let budget = self.options.budget_percent.to_string();
        self.for_each_vm(&["protect", "--detach", "--mode", self.mode(), "--budget", &budget])?;
        wait_until("all are protected", || {
            let all = self.list()?;
            ensure!(all.iter().all(|vm| vm["reason"] == ""), "{all:#?}");
            Ok(all.iter().all(|vm| vm["state"] == "protected"))
        })
    }

    /// Waits until each VM has a checkpoint of a later moment than now. Reports lag by a second,
    /// so one rise does not show that.
    fn checkpointed(&self) -> Result<()> {
        for _ in 0..3 {
            let before = self.list()?;
            let has_risen = |(now, before): (&Value, &Value)| {
                now["state"] == "protected" && now["checkpoints"] != before["checkpoints"]
            };
            wait_until("checkpoints come", || Ok(self.list()?.iter().zip(&before).all(has_risen)))?;
        }
        Ok(())
    }

    /// Megabytes of pages, and on the core.
    fn bytes(&self) -> Result<[f64; 2]> {
        let raw: u64 = self.list()?.iter().filter_map(|vm| vm["logical_bytes"].as_u64()).sum();
        Ok([raw, self.site.lab().core().bytes()?.total()].map(|bytes| bytes as f64 / 1e6))
    }

    fn answered(&self) -> Result<()> {
        let now = Instant::now();
        wait_until("all answer", || Ok(self.clients.iter().all(|it| it.since(now).len() > 3)))
    }

    fn measure(&self, what: &str) -> Result<()> {
        let began = Instant::now();
        sleep(self.options.steady);
        self.answered()?;
        let all = self.clients[0].since(began);
        let (first, last) = (all[0], all[all.len() - 1]);
        let (time, clock) = (last.at - first.at, last.guest_clock - first.guest_clock);
        let (each, lag) = (time / (all.len() as u32 - 1), 1.0 - clock.div_duration_f64(time));
        println!(
            "{what}: an answer every {each:.0?}; the guest's clock lags by {:.1} %",
            lag * 100.0
        );
        Ok(())
    }

    fn round(&mut self, fault: Fault) -> Result<()> {
        let (began, talkers) = (Instant::now(), Talkers::watch(self.site.lab()));
        if !self.options.is_full {
            self.checkpointed()?;
        }
        self.answered()?;
        self.strike(fault)?;
        self.answered()?;
        self.checkpointed()?;
        let talkers = talkers.end()?;
        ensure!(self.options.vms > 1 || talkers.len() <= 2, "two hosts sent in turns: {talkers:?}");
        let (mut silence, mut lost) = (Duration::ZERO, 0);
        for answers in self.clients.iter().map(|client| client.since(began)) {
            for &[last, next] in answers.array_windows() {
                let Answer { count, on_disk, connection, at, .. } = next;
                ensure!(count == on_disk, "disk and memory differ: {next:?}");
                ensure!(count > answers[0].count, "older than a confirmed checkpoint: {next:?}");
                let is_next = count == last.count + 1 && connection == last.connection;
                ensure!(is_next || !self.options.is_full, "{next:?} follows {last:?}");
                lost += (last.count + 1).saturating_sub(count);
                silence = silence.max(at - last.at);
            }
        }
        ensure!(lost == 0 || fault != Fault::Planned, "{lost} answers are lost");
        let host = self.list()?[0]["host"].take();
        println!(
            "{fault}: {lost} answers lost, none for {silence:.2?}; runs on {host}; sent: {talkers:?}"
        );
        Ok(())
    }
}
