//! Rackferry itself in the lab: coordinators, an agent on every host, the command line.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rackferry_test_support::Wait;
use rackferry_test_support::settings::{self, AgentSettings};
use serde_json::Value;

use crate::image::{self, Qemu, text};
use crate::lab::Lab;
use crate::lab::certificates::{self, CA};
use crate::lab::coordinators::Coordinators;
use crate::lab::netns;
use crate::lab::topology::{self, Host};
use crate::lab::vm::VmDef;
use crate::libvirt;
use crate::procs::{MARK, Process};

const PAGE_PORT: u16 = 7401;
/// An agent connects within this, also when 24 guests boot beside it or its machine is emulated.
const CONNECT_WAIT: Duration = Duration::from_secs(90);

/// A daemon that is told to end has ended by then.
const END_WAIT: Duration = Duration::from_secs(10);

/// Lines of each daemon's log that a failed test shows.
const SHOWN_LINES: usize = 40;

/// Settings of a site that tests vary.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Bytes of guest memory a host may hand out, MiB.
    pub guest_memory_mib: u64,
    /// VMs that leave a host at a time.
    pub outgoing_per_host: u32,
    /// VMs that arrive at a host at a time.
    pub incoming_per_host: u32,
    /// VMs that move at a time.
    pub moves_total: u32,
    /// VMs of a host stopped at a time.
    pub switchovers_per_host: u32,
    /// VMs stopped at a time.
    pub switchovers_total: u32,
    /// QEMU of the hosts of rack `a` and of rack `b`.
    pub qemu: [Qemu; 2],
    /// What `[scan]` has in the settings of the agents of rack `a` and of rack `b`; empty: nothing.
    pub scan: [&'static str; 2],
    /// What the settings of the agents of rack `a` and of rack `b` have beside what the lab needs,
    /// whole lines; empty: nothing.
    pub agent: [&'static str; 2],
    /// What the settings of the coordinators have beside what the lab needs, whole sections; empty:
    /// nothing.
    pub coordinator: &'static str,
    /// The hosts have libvirt daemons ([`crate::libvirt`]), and their agents manage the domains.
    pub libvirt: bool,
    /// Each agent has its own folder at [`Site::local_disks`].
    pub local_disks: bool,
    /// The label of the domains that agents manage; none: all.
    pub label: Option<&'static str>,
    /// Devices that VMs may have beside those of the lab's guests.
    pub may_have: &'static [&'static str],
    /// Other arguments that their QEMUs may have, as a policy names them.
    pub may_use: &'static [&'static str],
    /// `RACKFERRY_LOG` of the daemons.
    pub log: String,
    /// Every link is TLS, as it is unless an operator wants otherwise.
    pub tls: bool,
    /// The RDMA device of all hosts, if they have one.
    pub rdma: Option<String>,
    /// They use it over the core link, too.
    pub rdma_core: bool,
    /// The folder that has our programs.
    pub programs: PathBuf,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            guest_memory_mib: 8192,
            outgoing_per_host: 2,
            incoming_per_host: 2,
            moves_total: 64,
            switchovers_per_host: 2,
            switchovers_total: 4,
            qemu: [Qemu::V10_0; 2],
            scan: [""; 2],
            agent: [""; 2],
            coordinator: "",
            libvirt: false,
            local_disks: false,
            label: None,
            may_have: &[],
            may_use: &[],
            log: "info".into(),
            tls: true,
            rdma: None,
            rdma_core: false,
            programs: programs(),
        }
    }
}

impl Settings {
    /// VMs leave each rack by so many pipelines.
    pub fn with_pipelines(counts: [u8; 2]) -> Self {
        Self {
            agent: counts.map(|count| &*format!("multifd_channels = {count}").leak()),
            ..Self::default()
        }
    }

    /// Every agent manages the domains of its host.
    pub fn with_libvirt() -> Self {
        Self { qemu: [libvirt::QEMU; 2], libvirt: true, ..Self::default() }
    }

    /// Every agent carries the migrations of others.
    /// They deduplicate even on the lab's unshaped links.
    pub fn with_carriers() -> Self {
        Self {
            agent: ["carrier = { divert = \"pre-copy\", prefer = \"bytes\" }"; 2],
            ..Self::default()
        }
    }

    pub fn with_default_carriers() -> Self {
        Self { agent: ["carrier = { divert = \"pre-copy\" }"; 2], ..Self::default() }
    }

    /// One of our programs.
    pub fn program(&self, name: &str) -> Command {
        Command::new(self.programs.join(name))
    }
}

/// A running site. Its processes end with it; the VMs too.
#[derive(Debug)]
pub struct Site<'a> {
    lab: &'a Lab,
    settings: Settings,
    coordinators: Coordinators<'a>,
    agents: Vec<(Host, Option<Process>)>,
}

impl<'a> Site<'a> {
    /// Starts the coordinators and an agent on every host, and waits until all know each other.
    pub fn up(lab: &'a Lab, settings: Settings) -> Result<Self> {
        let agents = lab.hosts().iter().map(|host| (host.clone(), None)).collect();
        let mut site = Self { lab, settings, coordinators: Coordinators::of(lab), agents };
        if site.settings.tls {
            certificates::init(&site.settings, &site.folder(CA)?)?;
        }
        site.start_coordinators()?;
        for index in 0..site.agents.len() {
            site.start_agent_at(index)?;
        }
        site.wait_connected(site.agents.len()).inspect_err(|_| site.show_logs())?;
        Ok(site)
    }

    /// The lab it lives in.
    pub fn lab(&self) -> &'a Lab {
        self.lab
    }

    /// How it was set up.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    fn folder(&self, name: &str) -> Result<PathBuf> {
        let folder = self.lab.folder().join(name);
        fs::create_dir_all(&folder)?;
        Ok(folder)
    }

    /// The folder of local disks, as specs name it.
    pub fn local_disks(&self) -> Result<PathBuf> {
        self.folder("local")
    }

    /// What one host has there.
    pub fn disks_of(&self, host: &str) -> Result<PathBuf> {
        self.folder(&format!("{host}/local"))
    }

    /// Where the certificates of a holder are, if there is TLS.
    fn certificates(&self, whose: &str) -> Option<PathBuf> {
        self.settings.tls.then(|| self.lab.folder().join(CA).join(whose))
    }

    /// The site's coordinators.
    pub fn coordinators(&self) -> &Coordinators<'a> {
        &self.coordinators
    }

    /// Starts the coordinators that do not run.
    pub fn start_coordinators(&mut self) -> Result<()> {
        let tls = settings::tls(self.certificates("coordinator").as_deref());
        self.coordinators.start(&self.settings, &tls)
    }

    pub fn kill_coordinator(&mut self, id: u8) -> Result<()> {
        self.coordinators.kill(id)
    }

    /// Kills the coordinator that leads. Its number.
    pub fn kill_leader(&mut self) -> Result<u8> {
        let leader = self.leader()?;
        self.coordinators.kill(leader)?;
        Ok(leader)
    }

    /// The number of the coordinator that leads, as soon as one does.
    pub fn leader(&self) -> Result<u8> {
        Wait::within(CONNECT_WAIT).retry(|| {
            let cluster = self.cli_json(&["cluster", "status"]).context("no coordinator leads")?;
            let id = cluster["leader_id"].as_u64().and_then(|id| u8::try_from(id).ok());
            let running = id.filter(|id| self.coordinators.runs(*id));
            running.with_context(|| format!("no coordinator leads: {cluster}"))
        })
    }

    /// Kills every coordinator at once, as a power failure would.
    pub fn kill_coordinators(&mut self) {
        self.coordinators.kill_all();
    }

    /// Has the only coordinator begin anew, as after a restore. It knows no VM then.
    pub fn restore_coordinator(&mut self) -> Result<()> {
        self.kill_coordinators();
        let name = self.coordinators.names().next().context("there is no coordinator")?;
        let mut command = self.settings.program("rackferry-coordinator");
        command.arg("--config").arg(self.lab.folder().join(name).join("coordinator.toml"));
        let output = command.args(["recover", "--force-single", "--yes"]).output()?;
        anyhow::ensure!(output.status.success(), "{output:?}");
        self.start_coordinators()?;
        self.leader().map(drop)
    }

    fn index(&self, host: &str) -> Result<usize> {
        self.agents.iter().position(|(h, _)| h.name() == host).context("no such host in the lab")
    }

    /// The settings file of a host's agent.
    pub fn agent_config(&self, host: &Host) -> PathBuf {
        self.lab.folder().join(host.name()).join("agent.toml")
    }

    /// Starts the agent of a host (again).
    pub fn start_agent(&mut self, host: &str) -> Result<()> {
        self.start_agent_at(self.index(host)?)
    }

    fn start_agent_at(&mut self, index: usize) -> Result<()> {
        let host = self.agents[index].0.clone();
        let folder = self.folder(&host.name())?;
        let rack = usize::from(host.rack != "a");
        let qemu = self.settings.qemu[rack];
        let scan = match self.settings.scan[rack] {
            "" => String::new(),
            settings => format!("\n[scan]\n{settings}\n"),
        };
        let libvirt = if self.settings.libvirt {
            let labels = self.settings.label.map(|label| format!("libvirt.labels = [{label:?}]\n"));
            let labels = labels.unwrap_or_default();
            format!("libvirt.local_disks = [\"{}\"]\n{labels}", libvirt::DISKS)
        } else {
            String::new()
        };
        let own = self.certificates(&host.name());
        // TCG of that age loses writes of its guests now and then; what tests look for is something
        // else.
        let lossy = if qemu == Qemu::V7_2 { "allow_lost_writes = true\n" } else { "" };
        let rdma = self.settings.rdma.as_ref().map_or_else(String::new, |device| {
            let core = if self.settings.rdma_core {
                "core = \"trusted\"\ncore_disks = true\n"
            } else {
                ""
            };
            format!("[rdma]\nfabric = \"trusted\"\n{core}device = \"{device}\"\narena_mib = 64\n")
        });
        let agent = AgentSettings {
            host: &host.name(),
            rack: host.rack,
            coordinator: &self.coordinators.addresses(),
            listen: &format!("{}:{PAGE_PORT}", host.address),
            state_dir: &folder.join("state"),
            guest_memory_mib: self.settings.guest_memory_mib,
        };
        let tls = settings::tls(own.as_deref());
        let qemu = settings::qemu(&qemu.binary(), &qemu.firmware());
        let path = self.agent_config(&host);
        agent.write(
            &path,
            &[lossy, &libvirt, self.settings.agent[rack], &tls, &qemu, &rdma, &scan],
        )?;
        // Earlier agents do not know it, and do not read it either.
        fs::write(path.with_file_name("policy.toml"), self.policy())?;
        if let Some(own) = &own {
            certificates::join(self, &host, own)?;
        }
        let mut command = self.settings.program("rackferry-agent");
        if self.settings.local_disks {
            let agent = std::mem::replace(&mut command, Command::new("unshare"));
            // The agent finds its taps in the sysfs of its own namespace.
            let mounts = r#"mount -t sysfs sys /sys; mount --bind "$0" "$1"; shift; exec "$@""#;
            command.args(["--mount", "sh", "-ec", mounts]);
            command.args([self.disks_of(&host.name())?, self.local_disks()?]);
            command.arg(agent.get_program());
        }
        command.arg("--config").arg(&path).env("RACKFERRY_LOG", &self.settings.log);
        command.env(rackferry_hold::VARIABLE, self.lab.holds(&host.name()));
        let name = format!("agent-{}", host.name());
        let spawn = if self.settings.libvirt { libvirt::spawn_agent } else { Lab::spawn };
        self.agents[index].1 = Some(spawn(self.lab, &host, &name, &mut command)?);
        Ok(())
    }

    /// What the lab's VMs may have on every host: images and firmware, and a serial line and a
    /// monitor for the lab.
    fn policy(&self) -> String {
        let mut extra_args = ["-chardev socket", "-device isa-serial", "-mon labmon", "-bios *"]
            .map(str::to_owned)
            .to_vec();
        extra_args.extend(self.settings.may_have.iter().map(|device| format!("-device {device}")));
        extra_args.extend(self.settings.may_use.iter().map(|option| (*option).to_owned()));
        // Earlier agents do not know the key.
        let domains = if self.settings.libvirt { "domains = true\n" } else { "" };
        format!(
            "paths = [{:?}, {:?}, {:?}]\nextra_args = {extra_args:?}\n{domains}",
            image::cache(),
            self.lab.folder(),
            libvirt::DISKS,
        )
    }

    /// Kills the agent of a host, as a power failure would; its VMs go on.
    pub fn kill_agent(&mut self, host: &str) -> Result<()> {
        let index = self.index(host)?;
        if let Some(process) = self.agents[index].1.take() {
            process.kill();
        }
        Ok(())
    }

    /// Has whatever is started from now on taken from another folder of programs.
    pub fn use_programs(&mut self, folder: &Path) {
        self.settings.programs = folder.to_path_buf();
    }

    /// Has coordinators that are started from now on take other [`Settings::coordinator`].
    pub fn set_coordinator(&mut self, sections: &'static str) {
        self.settings.coordinator = sections;
    }

    /// The same for [`Settings::agent`].
    pub fn set_agents(&mut self, lines: [&'static str; 2]) {
        self.settings.agent = lines;
    }

    /// Ends the agent of a host in order; its VMs go on.
    pub fn stop_agent(&mut self, host: &str) -> Result<()> {
        let index = self.index(host)?;
        if let Some(process) = self.agents[index].1.take() {
            process.terminate(END_WAIT)?;
        }
        Ok(())
    }

    /// Ends the agent of a host in order, and starts it again from the folder of programs of now.
    pub fn restart_agent(&mut self, host: &str) -> Result<()> {
        self.stop_agent(host)?;
        self.start_agent_at(self.index(host)?)
    }

    /// Ends a coordinator in order, and starts it again from the folder of programs of now.
    pub fn restart_coordinator(&mut self, id: u8) -> Result<()> {
        self.coordinators.end(id, END_WAIT)?;
        self.start_coordinators()
    }

    /// The agents that run.
    pub fn agents(&self) -> impl Iterator<Item = (&Host, &Process)> {
        self.agents.iter().filter_map(|(host, process)| Some((host, process.as_ref()?)))
    }

    /// The agent of a host.
    pub fn agent(&self, host: &str) -> Result<&Process> {
        let found = self.agents().find(|(other, _)| other.name() == host);
        found.map(|(_, process)| process).with_context(|| format!("no agent runs on {host}"))
    }

    /// Waits until `count` agents are connected.
    pub fn wait_connected(&self, count: usize) -> Result<()> {
        let deadline = Instant::now() + CONNECT_WAIT;
        let mut last = String::from("nothing");
        while Instant::now() < deadline {
            match self.cli_json(&["host", "list"]) {
                Ok(list) => {
                    let hosts = list["hosts"].as_array().cloned().unwrap_or_default();
                    let live = hosts.iter().filter(|h| h["connected"] == true).count();
                    if live >= count {
                        return Ok(());
                    }
                    last = format!("{live} of {count} agents connected");
                }
                Err(error) => last = format!("{error:#}"),
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        bail!("the site does not come up: {last}")
    }

    /// Runs the command line for its JSON, again and again while the coordinator has not come up.
    pub fn cli_patient(&self, arguments: &[&str]) -> Result<Value> {
        Wait::within(CONNECT_WAIT).retry(|| self.cli_json(arguments))
    }

    /// Starts a VM on a host through its agent.
    pub fn start_vm(&self, host: &Host, def: &VmDef) -> Result<()> {
        self.start_spec(host, &def.name, &def.spec()?)
    }

    /// Starts a VM on a host through its agent, by the text of a spec file.
    pub fn start_spec(&self, host: &Host, name: &str, spec: &str) -> Result<()> {
        let path = self.lab.folder().join(format!("{name}.toml"));
        fs::write(&path, spec)?;
        self.order_agent(host, &["start", &text(&path)])
    }

    /// Ends a VM for good through its agent, or removes what is left of a dead one: also of one
    /// that died in a migration.
    pub fn destroy_vm(&self, host: &Host, name: &str) -> Result<()> {
        self.order_agent(host, &["destroy", name, "--yes", "--force"])
    }

    /// Has the agent of a host leave a VM alone that it did not start.
    pub fn detach_vm(&self, host: &Host, name: &str) -> Result<()> {
        self.order_agent(host, &["detach", name])
    }

    fn order_agent(&self, host: &Host, order: &[&str]) -> Result<()> {
        let mut command = self.settings.program("rackferry-agent");
        command.arg("--config").arg(self.agent_config(host)).arg("vm").args(order);
        let output = command.output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{order:?}: {said}");
        Ok(())
    }

    /// Makes a host's agent take over a VM that was started outside of Rackferry, by its monitor.
    pub fn attach_vm(&self, host: &Host, def: &VmDef, monitor: &Path) -> Result<()> {
        let spec = format!("{}\n[attach]\nqmp = \"{}\"\n", def.spec()?, monitor.display());
        self.start_spec(host, &def.name, &spec)
    }

    /// Waits until the coordinator knows VMs.
    pub fn wait_listed(&self, vms: &[&str]) -> Result<()> {
        let deadline = Instant::now() + CONNECT_WAIT;
        loop {
            let list = self.cli_json(&["vm", "list"])?;
            let known: Vec<&str> = list["vms"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|vm| vm["name"].as_str())
                .collect();
            if vms.iter().all(|vm| known.contains(vm)) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "the coordinator knows only {known:?}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Boots VMs through their agents, `at_once` at a time, until all are ready.
    pub fn boot(&self, vms: &[(Host, VmDef)], at_once: usize, limit: Duration) -> Result<()> {
        self.boot_by(vms, at_once, limit, |host, def| self.start_vm(host, def))
    }

    /// Boots VMs in the caller's way, `at_once` at a time, until all are ready.
    pub fn boot_by(
        &self,
        vms: &[(Host, VmDef)],
        at_once: usize,
        limit: Duration,
        start: impl Fn(&Host, &VmDef) -> Result<()>,
    ) -> Result<()> {
        for group in vms.chunks(at_once.max(1)) {
            group.iter().try_for_each(|(host, def)| start(host, def))?;
            let names: Vec<&str> = group.iter().map(|(_, def)| def.name.as_str()).collect();
            self.lab.heartbeats().wait_ready(&names, limit)?;
        }
        Ok(())
    }

    /// Runs the command line on the management network.
    pub fn cli(&self, arguments: &[&str]) -> Result<Output> {
        let mut command = self.command(arguments);
        let namespace = topology::management(self.lab.prefix());
        Ok(netns::inside(&namespace, || command.output())??)
    }

    /// The exit code of the command line; none if a signal ended it.
    pub fn cli_code(&self, arguments: &[&str]) -> Result<Option<i32>> {
        Ok(self.cli(arguments)?.status.code())
    }

    /// Runs the command line for the terminal of the caller: with progress, if it is one.
    pub fn cli_shown(&self, arguments: &[&str]) -> Result<ExitStatus> {
        let mut command = self.command(arguments);
        let namespace = topology::management(self.lab.prefix());
        Ok(netns::inside(&namespace, || command.status())??)
    }

    /// Runs the command line for its JSON, whatever the exit code: of an evacuation that left VMs
    /// behind too.
    pub fn cli_outcome(&self, arguments: &[&str]) -> Result<Value> {
        let output = self.cli(&[arguments, &["--output", "json"]].concat())?;
        let said = String::from_utf8_lossy(&output.stdout);
        let complained = String::from_utf8_lossy(&output.stderr);
        let value: Value = serde_json::from_str(&said)
            .with_context(|| format!("rackferry {arguments:?}: not JSON: {said}{complained}"))?;
        ensure!(value["error"].is_null(), "rackferry {arguments:?}: {}", value["error"]);
        Ok(value)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        self.command_as("admin", arguments)
    }

    pub(crate) fn command_as(&self, holder: &str, arguments: &[&str]) -> Command {
        let mut command = self.settings.program("rackferry");
        // One that waits for an evacuation ends with the lab, too.
        command
            .env(MARK, self.lab.prefix())
            .args(["--coordinator", &self.coordinators.addresses()])
            .arg("--tls")
            .arg(self.certificates(holder).unwrap_or_else(|| "off".into()))
            .args(arguments);
        command
    }

    /// Runs the command line for its JSON; an exit code other than 0 is an error that shows what it
    /// said.
    pub fn cli_json(&self, arguments: &[&str]) -> Result<Value> {
        let output = self.cli(&[arguments, &["--output", "json"]].concat())?;
        let said = String::from_utf8_lossy(&output.stdout);
        let complained = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "rackferry {arguments:?}: {}: {said}{complained}",
            output.status
        );
        serde_json::from_str(&said).with_context(|| format!("not JSON: {said}{complained}"))
    }
}

impl Drop for Site<'_> {
    /// A test that fails shows what the daemons said last.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.show_logs();
        }
    }
}

impl Site<'_> {
    /// Prints what the daemons have logged last. Failures come first: CI cuts long output.
    pub(crate) fn show_logs(&self) {
        let agents = self.agents.iter().map(|(host, _)| format!("agent-{}", host.name()));
        let names: Vec<String> = self.coordinators.names().chain(agents).collect();
        for marks in [&[" WARN ", " ERROR ", "outcome=RolledBack"][..], &[""]] {
            for name in &names {
                let printed = self.lab.printed(name);
                let is_marked = |line: &&str| marks.iter().any(|mark| line.contains(mark));
                let lines: Vec<&str> = printed.lines().filter(is_marked).collect();
                for line in &lines[lines.len().saturating_sub(SHOWN_LINES)..] {
                    eprintln!("{name}: {line}");
                }
            }
        }
    }
}

/// The folder of our programs, as built by `cargo xtask test` or named by `RACKFERRY_BIN`.
fn programs() -> PathBuf {
    let built = || {
        let root =
            Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests lies below the root");
        let target =
            std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from);
        target.join("release")
    };
    std::env::var_os("RACKFERRY_BIN").map_or_else(built, PathBuf::from)
}
