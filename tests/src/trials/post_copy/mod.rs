//! Post-copy under faults: never two copies, no VM lost, and memory that its guest finds right.
//!
//! Each round moves all guests to the other rack at once. It strikes when an agent logs a certain
//! step for the first of them, so the others are hit at earlier steps. One idle guest stays in each
//! rack, and has much of their content.

mod strike;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;
use rackferry_test_support::Wait;

use self::strike::{guard, killed_agents, strike};
use super::carrier::nft;
use super::faults::check::{check, settled, vm_list};
use super::faults::strike::qemus;
use crate::image::Qemu;
use crate::lab::hold::Point;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::vm::{Profile, VmDef};
use crate::libvirt::{self, Libvirt, Release};
use crate::{Host, Lab, Topology};

const BOOT: Duration = Duration::from_secs(240);
/// An evacuation ends within this, or is stuck.
const END: Duration = Duration::from_secs(90);
const OUTAGE: Duration = Duration::from_millis(500);
const LINK: Rate = Rate(250_000_000);
/// A single guest has this to itself, and must not converge at once.
const SINGLE_LINK: Rate = Rate(100_000_000);
const COMPLETE: &str = "post-copy is complete";
const DISK: &str = "local.img";
const DISK_BYTES: usize = 1 << 20;

/// What breaks. All but the last three must lose nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    TargetAgent,
    SourceAgent,
    /// The core link drops everything.
    Cut,
    BothAgents,
    /// All connections between the two agents are reset.
    Reset,
    Coordinator,
    /// libvirt's daemons on both hosts.
    Libvirtd,
    /// The target's agent and its libvirt.
    TargetDaemons,
    /// libvirt's daemons and then the agents are stopped in order, while the link is cut.
    Upgrade,
    /// The target's libvirt restarts again and again while QEMU owes it an answer, in the end without
    /// an agent and with a replaced guard.
    #[value(skip)]
    OwedAnswer,
    /// Both guards of a domain, and again together with both agents.
    #[value(skip)]
    Guards,
    /// The source's agent and libvirt, whose next daemon finds the guest paused by its watchdog.
    #[value(skip)]
    StoppedGuest,
    /// An operator tries `virsh reset` on the source, whose libvirt has restarted without its agent.
    #[value(skip)]
    SourceReset,
    /// An operator resumes the source's copy of an own VM, while the link is cut.
    #[value(skip)]
    SourceResumed,
    #[value(skip)]
    SourceQemu,
    #[value(skip)]
    TargetQemu,
}

/// When it breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Step {
    /// The guest runs on its target, and lacks pages.
    Running,
    /// The source has begun to leave pages out.
    Skimming,
    /// The target has loaded the devices.
    Loaded,
    /// The source has the commit.
    Committed,
    /// The target resumes the guest.
    Resuming,
    /// The last page has arrived.
    Complete,
}

impl Step {
    /// Who logs it, 0 for the source and 1 for the target, and how.
    fn line(self) -> (usize, &'static str) {
        match self {
            Self::Skimming => (0, "post-copy begins"),
            Self::Loaded => (1, "to=Loaded"),
            Self::Committed => (0, "to=Stopping"),
            Self::Resuming => (1, "to=Resuming"),
            Self::Running => (1, "outcome=Running"),
            Self::Complete => (1, COMPLETE),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Options {
    /// The rounds. They are repeated until there were `moves` migrations by post-copy. The death of
    /// a QEMU ends the trial.
    pub rounds: Vec<(Fault, Step)>,
    pub moves: usize,
    /// Guests that move in each round.
    pub vms: usize,
    /// How long the link stays cut.
    pub cut: Duration,
    pub qemu: Qemu,
    /// The last guest has a disk that is copied along.
    pub local_disk: bool,
    /// With this the guests are domains.
    pub libvirt: Option<Release>,
    /// Where the daemons' logs go.
    pub logs: PathBuf,
}

/// Gives the number of migrations that were completed by post-copy.
pub fn run(options: &Options, say: &mut dyn FnMut(String)) -> Result<usize> {
    let lab = Lab::up(&Topology::of(1))?;
    let result = Trial::begin(&lab, options).and_then(|mut trial| trial.rounds(say));
    fs::create_dir_all(&options.logs)?;
    for log in fs::read_dir(lab.folder().join("logs"))?.flatten() {
        fs::copy(log.path(), options.logs.join(log.file_name()))?;
    }
    let moves = result.with_context(|| format!("logs in {}", options.logs.display()))?;
    lab.down()?;
    Ok(moves)
}

struct Trial<'a> {
    site: Site<'a>,
    libvirts: Vec<Libvirt<'a>>,
    /// Source and target of the next round.
    hosts: [&'a Host; 2],
    moving: Vec<String>,
    all: BTreeSet<String>,
    options: &'a Options,
}

fn guest(name: &str, qemu: Qemu, rate_kib: u32) -> VmDef {
    let mut def = VmDef::named(name).memory_mib(96).profile(Profile::Hot);
    (def.guest.fill_mib, def.guest.rate_kib) = (4, rate_kib);
    def.guest.wss_mib = if rate_kib == 0 { 0 } else { (rate_kib / 2048).max(4) };
    if qemu == Qemu::V7_2 { def.uneven() } else { def }
}

impl<'a> Trial<'a> {
    fn begin(lab: &'a Lab, options: &'a Options) -> Result<Self> {
        let hosts = ["a", "b"].map(|rack| lab.host(rack, 1));
        let start = |host| Some(Libvirt::start_with(lab, host, options.libvirt?, libvirt::QEMU));
        let libvirts = hosts.into_iter().filter_map(start).collect::<Result<Vec<_>>>()?;
        libvirts.iter().try_for_each(|libvirt| libvirt.disks().map(drop))?;
        let at_once = options.vms as u32;
        let local_disks = options.local_disk && libvirts.is_empty();
        let lines = format!("local_disks = [{:?}]\n", lab.folder().join("local"));
        let settings = Settings {
            local_disks,
            agent: [if local_disks { &*lines.leak() } else { "" }; 2],
            log: "info,rackferry_migrator=debug,rackferry_fleet=debug".into(),
            libvirt: options.libvirt.is_some(),
            qemu: [options.qemu; 2],
            outgoing_per_host: at_once,
            incoming_per_host: at_once,
            switchovers_per_host: at_once,
            switchovers_total: at_once,
            ..Settings::default()
        };
        let site = Site::up(lab, settings)?;
        let moving: Vec<_> = (1..=options.vms).map(|number| format!("busy-{number}")).collect();
        // The first pass of a single guest is short, and must leave enough pages for the fault.
        let rate = if options.vms == 1 { 40_960 } else { 2048 };
        let busy = moving.iter().map(|name| (hosts[0].clone(), guest(name, options.qemu, rate)));
        let idle =
            |host: &Host| (host.clone(), guest(&format!("idle-{}", host.rack), options.qemu, 0));
        // A single guest is for short tests.
        let idle = hosts.map(idle).into_iter().filter(|_| options.vms > 1);
        let places: Vec<_> = idle.chain(busy).collect();
        let all = places.iter().map(|(_, def)| def.name.clone()).collect();
        let trial = Self { site, libvirts, hosts, moving, all, options };
        trial.site.boot_by(&places, 4, BOOT, |host, def| trial.boot(host, def))?;
        trial.site.wait_listed(&Vec::from_iter(trial.all.iter().map(String::as_str)))?;
        Ok(trial)
    }

    fn libvirt(&self, host: &Host) -> Option<&Libvirt<'a>> {
        self.libvirts.iter().find(|libvirt| libvirt.host == *host)
    }

    fn disk(&self, host: &Host) -> Result<PathBuf> {
        let own = || self.site.disks_of(&host.name());
        Ok(self.libvirt(host).map_or_else(own, Libvirt::disks)?.join(DISK))
    }

    fn boot(&self, host: &Host, def: &VmDef) -> Result<()> {
        let (mut spec, mut devices) = (def.spec()?, String::new());
        if self.options.local_disk && self.moving.last() == Some(&def.name) {
            fs::write(self.disk(host)?, vec![1; DISK_BYTES])?;
            spec = format!("{spec}[[disk]]\npath = {:?}", self.site.local_disks()?.join(DISK));
            let source = format!("file='{}/{DISK}'", libvirt::DISKS);
            devices = libvirt::bare::disk("vdb", "type='raw'", &source, "");
        }
        match self.libvirt(host) {
            Some(libvirt) => libvirt.start_domain_with(def, &devices),
            None => self.site.start_spec(host, &def.name, &spec),
        }
    }

    fn rounds(&mut self, say: &mut dyn FnMut(String)) -> Result<usize> {
        let options = self.options;
        let mut moves = 0;
        for (done, &(fault, step)) in options.rounds.iter().cycle().enumerate() {
            if done >= options.rounds.len() && moves >= options.moves {
                break;
            }
            ensure!(moves * 2 + 2 >= done, "too few migrations turn to post-copy");
            let round = format!("{fault:?} at {step:?}");
            let mut log = Tail::of(self.site.lab(), self.hosts[1])?;
            let (lab, vms, target) = (self.site.lab(), self.moving.clone(), self.hosts[1].name());
            let is_over = AtomicBool::new(false);
            let disturbed = thread::scope(|scope| {
                scope.spawn(|| check_on_arrival(lab, vms, &target, &is_over));
                let disturbed = self.disturbed(fault, step);
                is_over.store(true, Ordering::Relaxed);
                disturbed
            });
            let (id, incomplete) = disturbed.context(round.clone())?;
            if fault == Fault::SourceResumed {
                return Ok(moves);
            }
            if matches!(fault, Fault::SourceQemu | Fault::TargetQemu) {
                return self.check_lost(&id).context(round).map(|()| moves);
            }
            self.settle().context(round.clone())?;
            let completed = self.completed(&id, &log.read()?)?;
            moves += completed;
            say(format!(
                "{round}: {incomplete} lacked pages, {completed} moved by post-copy, {moves} in all"
            ));
            self.hosts.reverse();
        }
        Ok(moves)
    }

    /// Starts an evacuation of the busy guests.
    fn start(&self) -> Result<String> {
        let [from, to] = self.hosts.map(|host| host.rack);
        let idle = format!("idle-{from}");
        let mut order =
            vec!["evacuate", from, "--to", to, "--post-copy", "--no-cordon", "--detach"];
        if self.all.contains(&idle) {
            order.extend(["--exclude", &idle]);
        }
        let started = self.site.cli_outcome(&order)?;
        Ok(started["id"].as_str().context("an evacuation has no id")?.to_owned())
    }

    /// Moves the VMs with a fault. Gives the evacuation, and how many VMs lacked pages then.
    fn disturbed(&mut self, fault: Fault, step: Step) -> Result<(String, usize)> {
        let (side, line) = step.line();
        let mut log = Tail::of(self.site.lab(), self.hosts[side])?;
        let mut source_log = Tail::of(self.site.lab(), self.hosts[0])?;
        self.site.lab().core().shape(if self.moving.len() == 1 { SINGLE_LINK } else { LINK })?;
        // A debug build keeps the last pages of a single guest back until the fault has come.
        let must_lack = self.moving.len() == 1 && step != Step::Complete;
        let arm = || self.site.lab().arm(&self.hosts[1].name(), Point::LastPagesDue);
        let last_pages = must_lack.then(arm).transpose()?;
        let id = self.start()?;
        let is_struck = AtomicBool::new(false);
        let Self { site, libvirts, hosts, moving, .. } = self;
        let (site, hosts) = (&*site, *hosts);
        let folder = folder(site, hosts[1]);
        let lacks = |vm: &&String| folder.join(vm).join("post-copy-lacks").exists();
        let incomplete = thread::scope(|scope| {
            let forcing = scope.spawn(|| force(site, &id, &is_struck));
            let mut wait = || {
                if step == Step::Running || moving.len() == 1 {
                    // Else the guest would lack few pages, or none, when the fault comes.
                    source_log.wait_for(Step::Skimming.line().1, || forcing.is_finished())?;
                    site.lab().core().shape(Rate(8_000_000 * moving.len() as u64))?;
                }
                log.wait_for(line, || forcing.is_finished())
            };
            let struck = wait();
            is_struck.store(true, Ordering::Relaxed);
            let struck = struck.and_then(|()| strike(site, libvirts, hosts, fault));
            let incomplete = moving.iter().filter(lacks).count();
            drop(last_pages);
            forcing.join().map_err(|_| anyhow!("a thread has panicked"))??;
            struck.map(|()| incomplete)
        })?;
        if fault != Fault::SourceResumed {
            self.repair(fault)?;
            force(&self.site, &id, &AtomicBool::new(false))?;
        }
        Ok((id, incomplete))
    }

    /// Counts the migrations that have ended by post-copy. A target may also be complete, and then
    /// rolled back.
    fn completed(&self, evacuation: &str, log: &str) -> Result<usize> {
        let status = self.site.cli_outcome(&["status", evacuation])?;
        let done =
            status["vms"].as_array().into_iter().flatten().filter(|it| it["phase"] == "done");
        let numbers = done.filter_map(|it| it["id"].as_str()?.strip_prefix("mig-"));
        let lines: String = log.lines().filter(|line| line.contains(COMPLETE)).collect();
        Ok(numbers.filter(|number| lines.contains(&format!("session={number} "))).count())
    }

    fn repair(&mut self, fault: Fault) -> Result<()> {
        if fault == Fault::Coordinator {
            self.site.kill_coordinators();
        }
        thread::sleep(if fault == Fault::Cut { self.options.cut } else { OUTAGE });
        if fault == Fault::Upgrade {
            self.libvirts.iter_mut().try_for_each(Libvirt::start_daemon)?;
            self.hosts.into_iter().try_for_each(|host| self.site.restart_agent(&host.name()))?;
        }
        if fault == Fault::Guards {
            self.libvirts.iter_mut().try_for_each(Libvirt::start_daemon)?;
            for host in self.hosts {
                self.site.kill_agent(&host.name())?;
                self.site.start_agent(&host.name())?;
                // The source's too, although its lock has ended.
                guard(&self.site, host, None)?;
            }
        }
        self.site.lab().core().heal()?;
        self.site.lab().core().shape(LINK)?;
        for host in self.hosts.iter().filter(|_| fault == Fault::Reset) {
            nft(host, "delete table ip fault")?;
        }
        for host in killed_agents(&self.hosts, fault) {
            self.site.kill_agent(&host.name())?;
            self.site.start_agent(&host.name())?;
        }
        self.libvirts.iter_mut().try_for_each(Libvirt::start_daemon)?;
        self.site.start_coordinators()?;
        self.site.wait_connected(2)
    }

    /// Moves what was rolled back, and checks everything.
    fn settle(&self) -> Result<()> {
        let stayed = || {
            let listed = settled(&self.site, END)?;
            let target = self.hosts[1].name();
            let stayed = |vm: &&String| listed.get(*vm).is_none_or(|vm| vm.host != target);
            anyhow::Ok(self.moving.iter().filter(stayed).cloned().collect::<Vec<_>>())
        };
        let mut left = stayed()?;
        if !left.is_empty() {
            force(&self.site, &self.start()?, &AtomicBool::new(false))?;
            left = stayed()?;
        }
        ensure!(left.is_empty(), "{left:?} did not move without a fault");
        self.check_disk()?;
        check(&self.site, &self.all)?;
        if self.options.local_disk && !self.libvirts.is_empty() {
            // The old image of a domain would block its return.
            fs::remove_file(self.disk(self.hosts[0])?)?;
        }
        Ok(())
    }

    fn check_disk(&self) -> Result<()> {
        if self.options.local_disk {
            ensure!(
                fs::read(self.disk(self.hosts[1])?)? == vec![1; DISK_BYTES],
                "its disk differs"
            );
        }
        Ok(())
    }

    /// The only guest is reported as lost, does not hang on its target, and can be started there.
    fn check_lost(&self, evacuation: &str) -> Result<()> {
        let status = self.site.cli_outcome(&["status", evacuation])?;
        ensure!(status["vms"][0]["phase"] == "failed", "{status}");
        Wait::within(END).retry(|| {
            // A domain that is off leaves the list.
            let listed = vm_list(&self.site)?;
            ensure!(listed.values().all(|vm| vm.condition == "dead"), "{listed:?}");
            let left = qemus(self.site.lab())?;
            ensure!(left.iter().all(|qemu| qemu.host != self.hosts[1].name()), "{left:?}");
            Ok(())
        })?;
        let heartbeats = self.site.lab().heartbeats();
        ensure!(heartbeats.wait_beat(&self.moving[0], OUTAGE).is_err(), "the guest runs again");
        heartbeats.assert_healthy()?;
        self.check_disk()?;
        let (vm, target) = (&self.moving[0], self.hosts[1]);
        let folder = folder(&self.site, target).join(vm);
        match self.libvirt(target) {
            Some(libvirt) => drop(libvirt.virsh(&["start", vm])?),
            None => {
                self.site.start_spec(target, vm, &fs::read_to_string(folder.join("spec.toml"))?)?;
            }
        }
        Wait::within(END).retry(|| {
            let listed = vm_list(&self.site)?;
            let here = listed.get(vm).filter(|vm| vm.host == target.name());
            ensure!(here.is_some_and(|vm| vm.condition == "running"), "{listed:?}");
            // A source stays until now if its target died before it was reported running.
            let left = qemus(self.site.lab())?;
            ensure!(left.len() == 1, "{left:?}");
            Ok(())
        })?;
        ensure!(!folder.join("post-copy-lacks").exists(), "its new QEMU waits for pages");
        Ok(())
    }
}

/// Has each guest check its memory as soon as it runs on its target: soon it would have rewritten a
/// wrong page.
fn check_on_arrival(lab: &Lab, mut vms: Vec<String>, target: &str, is_over: &AtomicBool) {
    let guests = lab.heartbeats();
    while !is_over.load(Ordering::Relaxed) {
        vms.retain(|vm| {
            guests.host_of(vm).as_deref() != Some(target) || guests.say(vm, "check\n").is_err()
        });
        thread::sleep(Duration::from_millis(10));
    }
}

/// Has the folders of a host's VMs.
fn folder(site: &Site, host: &Host) -> PathBuf {
    site.lab().folder().join(host.name()).join("state/vms")
}

/// Has each migration turn to post-copy after its first pass, until the evacuation ends or `stop`.
fn force(site: &Site, id: &str, stop: &AtomicBool) -> Result<()> {
    let began = Instant::now();
    let mut forced = BTreeSet::new();
    while !stop.load(Ordering::Relaxed) {
        let status = match site.cli_outcome(&["status", id]) {
            Err(_) if stop.load(Ordering::Relaxed) => break,
            status => status?,
        };
        if status["state"] != "running" {
            break;
        }
        ensure!(began.elapsed() < END, "{id} is stuck: {}", status["vms"]);
        let all = status["vms"].as_array().into_iter().flatten();
        for one in all
            .filter(|one| ["queued", "preparing", "copying"].iter().any(|it| one["phase"] == *it))
        {
            let id = one["id"].as_str().context("a migration has no id")?;
            // The coordinator may have been killed meanwhile.
            if !stop.load(Ordering::Relaxed) && forced.insert(id.to_owned()) {
                site.cli(&["force-switchover", id])?;
            }
        }
        thread::sleep(Duration::from_millis(150));
    }
    Ok(())
}

/// What the agents of a host log from now on.
struct Tail(File, Vec<u8>);

impl Tail {
    fn of(lab: &Lab, host: &Host) -> Result<Self> {
        let mut file = File::open(lab.log_path(&format!("agent-{}", host.name())))?;
        file.seek(SeekFrom::End(0))?;
        Ok(Self(file, Vec::new()))
    }

    fn read(&mut self) -> Result<std::borrow::Cow<'_, str>> {
        self.0.read_to_end(&mut self.1)?;
        Ok(String::from_utf8_lossy(&self.1))
    }

    fn wait_for(&mut self, text: &str, is_over: impl Fn() -> bool) -> Result<()> {
        loop {
            let was_over = is_over();
            if self.read()?.contains(text) {
                return Ok(());
            }
            ensure!(!was_over, "no agent has logged `{text}`");
            self.1.drain(..self.1.len().saturating_sub(text.len()));
            thread::sleep(Duration::from_millis(1));
        }
    }
}
