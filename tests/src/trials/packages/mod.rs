//! The packages on machines that boot Debian: a site is made by the commands of docs/install.md,
//! evacuates, upgrades while VMs move, reboots, and is removed.

mod domains;
mod page;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_test_support::Wait;
use serde_json::Value;

use crate::lab::accel::Accel;
use crate::lab::machine::{Machine, STORAGE};
use crate::lab::rate::Rate;
use crate::{Host, Lab, Topology, image};
use page::Page;

/// The coordinator's address in the example settings.
const ADDRESS: &str = "10.0.0.5:7400";
/// The hosts of the page, and their racks.
const HOSTS: [(&str, &str); 2] = [("r12-h01", "r12"), ("r13-h01", "r13")];
/// The VM of the page, and another one that is made by the same steps.
const VMS: [&str; 2] = ["web-1", "web-2"];
/// What is waited for comes within this, also where a dozen compilers run beside it.
const WAIT: Duration = Duration::from_secs(300);
/// Earlier manuals had this unit enabled. Containers have no clock of their own, so here it waits
/// for our daemon instead: if that waits for it, the machine does not boot.
const WAIT_FOR_THE_CLOCK: &str = "mkdir /etc/systemd/system/systemd-time-wait-sync.service.d
cat >/etc/systemd/system/systemd-time-wait-sync.service.d/lab.conf <<END
[Unit]
ConditionVirtualization=
[Service]
ExecStart=
ExecStart=sh -c 'until systemctl is-active rackferry-agent rackferry-coordinator; do sleep 1; done'
END
systemctl enable systemd-time-wait-sync";

/// Folders with the packages to begin with, and with those to upgrade to.
#[derive(Clone, Debug)]
pub struct Options {
    /// To begin with.
    pub old: PathBuf,
    /// To upgrade to.
    pub new: PathBuf,
    /// What runs the guests' instructions.
    pub accel: Accel,
}

struct Site<'a> {
    lab: &'a Lab,
    accel: Accel,
    page: Page,
    /// Where the coordinator runs, and the administrator works.
    desk: Machine<'a>,
    hosts: [Machine<'a>; 2],
}

/// Goes through the life of a site, from packages to nothing.
pub fn run(options: &Options, say: &mut dyn FnMut(&str)) -> Result<()> {
    let lab = Lab::up(&Topology::of(1))?;
    let storage = Machine::storage(&lab);
    copy_packages(&options.old, &storage.join("old"))?;
    copy_packages(&options.new, &storage.join("new"))?;
    say("three machines boot");
    let mut site = Site::boot(&lab, options.accel)?;
    say(&format!(
        "from the packages to an empty rack of domains: {} commands",
        domains::run(&site)?
    ));
    site.remove()?;
    say("a site is made by hand, as docs/install.md says");
    site.install("old")?;
    site.found()?;
    site.start_vm(VMS[0])?;
    site.start_without_scope(VMS[1])?;
    site.wait_guests(0)?;
    say("a host with VMs keeps its agent");
    site.keeps_its_vms()?;
    say("the first rack is evacuated while all agents are upgraded");
    site.evacuate_and_upgrade()?;
    say("the empty host and the coordinator's reboot without a time server");
    for machine in [&mut site.hosts[0], &mut site.desk] {
        machine.run(WAIT_FOR_THE_CLOCK)?;
        machine.reboot()?;
        machine.run("systemctl is-active systemd-time-wait-sync")?;
    }
    site.wait_connected()?;
    say("everything is removed");
    for vm in VMS {
        site.hosts[1].run(&format!("rackferry-agent vm destroy {vm} --yes"))?;
    }
    site.remove()?;
    site.page.check_used()
}

/// Boots the machines with packages in their storage, says how to enter them, and leaves them to
/// the reader.
pub fn by_hand(packages: &Path, say: &mut dyn FnMut(&str)) -> Result<()> {
    let lab = Lab::up(&Topology::of(1))?;
    copy_packages(packages, &Machine::storage(&lab))?;
    say("three machines boot");
    let site = Site::boot(&lab, Accel::Tcg)?;
    let places = lab.hosts().iter().map(|host| host.address.to_string());
    let addresses = std::iter::once(lab.seats()[0].address.to_string()).chain(places);
    for (machine, address) in std::iter::once(&site.desk).chain(&site.hosts).zip(addresses) {
        say(&format!("{address}: {}", machine.entrance()?));
    }
    say(&format!(
        "packages lie in {STORAGE} of each, a kernel and disks in {STORAGE}/images; Ctrl-C ends all"
    ));
    loop {
        thread::park();
    }
}

fn copy_packages(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "deb") {
            fs::copy(&path, to.join(path.file_name().context("a file without a name")?))?;
        }
    }
    Ok(())
}

/// Tries until something holds.
fn wait(what: &str, holds: impl FnMut() -> Result<bool>) -> Result<()> {
    Wait::within(WAIT).every_ms(500).try_until(what, holds)
}

impl<'a> Site<'a> {
    fn boot(lab: &'a Lab, accel: Accel) -> Result<Self> {
        let desk = Machine::boot(lab, "desk", &lab.seats()[0].namespace)?;
        let [first, second] = lab.hosts() else { anyhow::bail!("two racks of one host") };
        let boot = |host: &Host, name| Machine::boot(lab, name, &host.namespace);
        let hosts = [boot(first, HOSTS[0].0)?, boot(second, HOSTS[1].0)?];
        for host in &hosts {
            host.run("ip link add br0 type bridge; ip link set br0 up")?;
        }
        Ok(Self { lab, accel, page: Page::read(), desk, hosts })
    }

    /// Does what the page says below bold words; what that prints.
    fn follow(&self, machine: &Machine<'_>, title: &str) -> Result<String> {
        machine.run(self.page.block(title, "sh")?)
    }

    /// Follows the page with other values than the example's.
    fn follow_with(
        &self,
        machine: &Machine<'_>,
        title: &str,
        [example, ours]: [&str; 2],
    ) -> Result<String> {
        let lines = self.page.block(title, "sh")?;
        ensure!(lines.contains(example), "{title:?} of docs/install.md has no {example}");
        machine.run(&lines.replace(example, ours))
    }

    /// Runs the command line; its JSON.
    fn rackferry(&self, arguments: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.desk.run(&format!("rackferry {arguments} -o json"))?)?)
    }

    /// Installs the packages of a folder on all machines, or upgrades to them.
    fn install(&self, folder: &str) -> Result<()> {
        self.install_coordinator(folder)?;
        self.install_agents(folder)?;
        self.desk.refused("systemctl is-active rackferry-coordinator")?;
        for host in &self.hosts {
            host.refused("systemctl is-active rackferry-agent")?;
        }
        Ok(())
    }

    fn install_coordinator(&self, folder: &str) -> Result<()> {
        let lines = self.page.block("On the coordinator's host", "sh")?;
        self.desk.run(&format!("cd {STORAGE}/{folder}\n{lines}")).map(drop)
    }

    /// The last host first: it receives the VMs.
    fn install_agents(&self, folder: &str) -> Result<()> {
        let lines = self.page.block("On every host that runs VMs", "sh")?;
        let install = |host: &Machine<'_>| host.run(&format!("cd {STORAGE}/{folder}\n{lines}"));
        self.hosts.iter().rev().try_for_each(|host| install(host).map(drop))
    }

    fn found(&self) -> Result<()> {
        self.follow(&self.desk, "Start the coordinator")?;
        for ((machine, host), (name, rack)) in self.hosts.iter().zip(self.lab.hosts()).zip(HOSTS) {
            let token = self.follow_with(&self.desk, "Create a token", [HOSTS[0].0, name])?;
            self.follow(machine, "Write the settings")?;
            let settings = [
                format!("s/^host = .*/host = \"{name}\"/"),
                format!("s/^rack = .*/rack = \"{rack}\"/"),
                format!("s/{ADDRESS}/{}:7400/", self.lab.seats()[0].address),
                format!("s/^listen = .*/listen = \"{}:7401\"/", host.address),
                // Emulated VMs move without --verify in sites of tests only.
                "s/^guest_memory_mib = .*/guest_memory_mib = 1024\\nallow_lost_writes = true/"
                    .into(),
            ];
            machine.run(&format!("sed -i '{}' /etc/rackferry/agent.toml", settings.join(";")))?;
            // It has no certificate: the administrator is told, and the service tries on.
            machine.refused("systemctl start rackferry-agent")?;
            self.follow_with(machine, "Start the agent", ["...", token.trim()])?;
        }
        self.wait_connected()?;
        self.follow(&self.desk, "Look at the site").map(drop)
    }

    fn wait_connected(&self) -> Result<()> {
        wait("all hosts connect", || {
            // A coordinator that starts does not answer yet.
            let Ok(list) = self.rackferry("host list") else { return Ok(false) };
            let hosts = list["hosts"].as_array().context("a list of hosts")?;
            Ok(hosts.iter().filter(|host| host["connected"] == true).count() == HOSTS.len())
        })
    }

    /// Starts the VM of the page under a name, with a guest of the lab in it.
    fn start_vm(&self, name: &str) -> Result<()> {
        for host in &self.hosts {
            self.follow_with(host, "Connect the VM's network", [VMS[0], name])?;
        }
        let storage = Machine::storage(self.lab);
        File::create(storage.join(format!("{name}.img")))?.set_len(1 << 20)?;
        let spec = self.page.block("Start a VM", "toml")?.replace(VMS[0], name);
        let spec = spec.replace("2GiB", "131080KiB").replace("kvm", self.accel.name());
        let file = |path: PathBuf| {
            format!("'{STORAGE}/images/{}'", path.file_name().unwrap_or_default().display())
        };
        let boot = format!(
            "[boot]\nkernel = {}\ninitrd = {}\nappend = 'console=ttyS0 quiet no_timer_check mitigations=off panic=-1 \
             rf.profile=unique rf.fill=48 rf.hb=500'\n",
            file(image::kernel()),
            file(image::initrd())
        );
        fs::write(storage.join(format!("{name}.toml")), spec + &boot)?;
        self.follow_with(&self.hosts[0], "Start a VM", [VMS[0], name]).map(drop)
    }

    /// Leaves a VM in the agent's control group, as earlier agents did.
    fn start_without_scope(&self, name: &str) -> Result<()> {
        let first = &self.hosts[0];
        first.run("mount --bind /bin/false /usr/bin/busctl")?;
        self.start_vm(name)?;
        first.run("systemctl restart rackferry-agent; umount /usr/bin/busctl")?;
        self.wait_connected()?;
        let metrics = first.run(
            r#"bash -c 'exec 3<>/dev/tcp/127.0.0.1/9401; printf "GET /metrics HTTP/1.0\r\n\r\n" >&3; cat <&3'"#,
        )?;
        ensure!(metrics.contains("{kind=\"no_scope\"} 1\n"), "no fallback is counted: {metrics}");
        Ok(())
    }

    /// Waits until both guests have said something on a host since now.
    fn wait_guests(&self, host: usize) -> Result<()> {
        let logs = VMS.map(|vm| format!("/var/lib/rackferry/agent/vms/{vm}/serial.log"));
        let lengths = || -> Result<Vec<u64>> {
            let said = self.hosts[host].run(&format!("stat -c %s {}", logs.join(" ")))?;
            said.lines().map(|line| Ok(line.parse()?)).collect()
        };
        let before = lengths()?;
        wait("guests go on", || Ok(lengths()?.iter().zip(&before).all(|(now, then)| now > then)))
    }

    fn keeps_its_vms(&self) -> Result<()> {
        let first = &self.hosts[0];
        let qemus = || first.run("pgrep --full '[-]name web-'");
        let before = qemus()?;
        self.follow(first, "A reboot ends the VMs of a host")?;
        let purge = self.page.block("Remove a host", "sh")?;
        for line in [purge, "reboot", &format!("systemctl stop rackferry-agent; {purge}")] {
            let said = first.refused(line)?;
            ensure!(said.contains("VMs run on this host: 2."), "{line}: {said}");
        }
        first.run("systemctl restart rackferry-agent")?;
        let scopes = first.run("systemctl show --property=Slice --value 'rackferry-vm-*'")?;
        ensure!(scopes.matches("machine.slice").count() == VMS.len(), "scopes are in {scopes}");
        // More often than systemd starts a service again by default.
        first.run(
            "until [ $(systemctl show --property=NRestarts --value rackferry-agent) -ge 7 ]; do \
             systemctl kill --signal=KILL rackferry-agent || true; sleep 0.2; done",
        )?;
        ensure!(qemus()? == before, "VMs end with their agent");
        self.wait_connected()
    }

    fn evacuate_and_upgrade(&self) -> Result<()> {
        // They are still on their way when the last package is there.
        self.lab.core().shape(Rate::mbit(10))?;
        let order = format!("{} --yes", self.page.block("Empty the rack", "sh")?.trim());
        let mut evacuation = self.desk.command(&order)?.spawn()?;
        wait("VMs are on their way", || {
            ensure!(evacuation.try_wait()?.is_none(), "the evacuation does not begin");
            let list = self.rackferry("migration list")?;
            Ok(list["migrations"].as_array().is_some_and(|moves| !moves.is_empty()))
        })?;
        wait("the target needs its agent", || {
            let said = self.hosts[1].run("rackferry-agent check-removal 2>&1 || true")?;
            Ok(said.contains("has an open migration"))
        })?;
        self.install_agents("new")?;
        ensure!(evacuation.try_wait()?.is_none(), "the VMs have moved before the upgrade");
        self.lab.core().shape(Rate::gbit(1))?;
        let ended = evacuation.wait()?;
        ensure!(ended.success(), "the evacuation ended with {ended}");
        self.wait_guests(1)?;
        self.install_coordinator("new")?;
        self.wait_connected()
    }

    fn remove(&self) -> Result<()> {
        for host in &self.hosts {
            self.follow(host, "Remove a host")?;
        }
        self.follow(&self.desk, "Remove the coordinator")?;
        self.desk.run("test -s /var/lib/rackferry-coordinator.purged.*/coordinator.redb")?;
        for machine in self.hosts.iter().chain([&self.desk]) {
            self.follow(machine, "A purge keeps what may be the only copy")?;
            let left = machine.run(
                "find / -xdev -name '*rackferry*' -not -path '/proc/*'; getent passwd rackferry || true; \
                 systemctl list-units --all --plain --no-legend 'rackferry*'; pidof rackferry-agent rackferry-coordinator qemu-system-x86_64 || true",
            )?;
            ensure!(left.is_empty(), "left behind: {left}");
        }
        Ok(())
    }
}
