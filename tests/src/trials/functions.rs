//! Migrations of a VM that has a virtual function of a network card, while it is pinged: in Lab B,
//! whose kernel has VFIO.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::image::{self, text};
use crate::lab::site::{Settings, Site};
use crate::lab::topology::Topology;
use crate::lab::{Lab, netns};
use crate::libvirt::{self, Libvirts};
use crate::procs::{MARK, Process};

/// The VM's hardware address.
const MAC: &str = "52:54:00:77:00:02";
/// Its address; `guest.sh` has it, too.
const GUEST: &str = "10.77.0.2";
/// The card of each host, and its function.
const CARDS: [(&str, &str); 2] = [("pf0", "01:10.0"), ("pf1", "02:10.0")];
/// Arguments of the guest's kernel.
const KERNEL: &str = "console=ttyS0 quiet mitigations=off no_timer_check tsc=reliable";
/// Between two pings.
const PING_EVERY: Duration = Duration::from_millis(50);
/// An emulated guest boots within this, and uses a new card.
const PATIENCE: Duration = Duration::from_secs(120);

/// What to do.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// How often the VM moves.
    pub moves: u32,
    /// Whether it has a virtio card with the same address.
    pub standby: bool,
    /// Whether it is a domain of libvirt.
    pub libvirt: bool,
}

/// What it came to.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// Pings that were sent.
    pub pings: u32,
    /// Those without an answer.
    pub lost: u32,
    /// The longest time without an answer.
    pub gap: Duration,
}

/// Moves a VM to and fro, and reports the pings so far after each move: the emulated machine may
/// not last.
///
/// # Errors
/// It does not move, does not answer, or a host does not get its function back.
pub fn run(options: Options, report: &mut dyn FnMut(u32, Report)) -> Result<()> {
    let lab = Lab::up(&Topology::of(1))?;
    connect(&lab)?;
    let libvirts = options.libvirt.then(|| pools(&lab)).transpose()?;
    let site = Site::up(&lab, settings(&lab, options.libvirt)?)?;
    match &libvirts {
        Some(all) => all.of(lab.host("a", 1))?.start_xml("web", &domain(&lab, options.standby))?,
        None => site.start_spec(lab.host("a", 1), "web", &spec(options.standby))?,
    }
    let heard = lab.folder().join("pings");
    wait_answer(&heard)?;
    site.wait_listed(&["web"])?;
    let ping = ping(&lab, &heard)?;
    for number in 0..options.moves {
        let (from, to) = if number.is_multiple_of(2) { ("a", "b") } else { ("b", "a") };
        // An emulated QEMU may not answer at once.
        let start = Instant::now();
        let plan = lab.folder().join("plan.json");
        let plan = ["plan", from, "--to", to, "--out", plan.to_str().context("no text")?];
        while site.cli_code(&plan)? != Some(0) {
            ensure!(start.elapsed() < PATIENCE, "`rackferry plan {from} --to {to}` finds no way");
        }
        let end = site.cli_outcome(&["evacuate", from, "--to", to, "--yes"])?;
        ensure!(end["state"] == "done", "move {number}: {:#}", end["vms"]);
        wait_used([to == "a", to == "b"])?;
        wait_answer(&heard)?;
        report(number + 1, count(&fs::read_to_string(&heard)?)?);
    }
    drop(ping);
    let home = if options.moves.is_multiple_of(2) { "a" } else { "b" };
    site.cli_shown(&["host", "list"])?;
    if let Some(all) = &libvirts {
        let libvirt = all.of(lab.host(home, 1))?;
        let defined = libvirt.virsh(&["dumpxml", "--inactive", "web"])?;
        ensure!(defined.contains("network='lan'"), "its definition has no function: {defined}");
        libvirt.virsh(&["destroy", "web"])?;
    } else {
        site.destroy_vm(lab.host(home, 1), "web")?;
        let is_root = |node: PathBuf| fs::metadata(node).is_ok_and(|node| node.uid() == 0);
        ensure!(nodes()?.into_iter().all(is_root), "a function belongs to a QEMU that has ended");
    }
    wait_used([false; 2])
}

/// Gives each host its card, and a bridge between that and standby cards.
fn connect(lab: &Lab) -> Result<()> {
    for (rack, (card, _)) in ["a", "b"].into_iter().zip(CARDS) {
        let namespace = &lab.host(rack, 1).namespace;
        netns::ip(None, &format!("link set {card} netns {namespace}\n"))?;
        netns::ip(
            Some(namespace),
            &format!(
                "link add vms type bridge\ntuntap add vm0 mode tap\nlink set vm0 master vms up\n\
                 link set {card} master vms up\nlink set vms up\n"
            ),
        )?;
    }
    netns::ip(None, "addr add 10.77.0.1/24 dev wire0\n")
}

fn settings(lab: &Lab, libvirt: bool) -> Result<Settings> {
    if libvirt {
        return Ok(Settings { libvirt, ..Settings::default() });
    }
    let agent = [
        "devices = { lan = ['01:10.0'] }\nallow_unconnected_taps = true",
        "devices = { lan = ['02:10.0'] }\nallow_unconnected_taps = true",
    ];
    Ok(Settings { agent, programs: programs(lab)?, ..Settings::default() })
}

/// libvirt on both hosts, with a network that hands out the functions of the host's card.
fn pools(lab: &Lab) -> Result<Libvirts<'_>> {
    lab.hosts().iter().try_for_each(|host| libvirt::show_cards(lab, host))?;
    // The lab's libvirt leaves the owners of files alone.
    nodes()?.iter().try_for_each(|node| chown(node, Some(libvirt::QEMU_USER), None))?;
    let all = Libvirts::start(lab)?;
    for (rack, (card, _)) in ["a", "b"].into_iter().zip(CARDS) {
        let path = lab.folder().join(format!("{card}.xml"));
        let pool = format!("<forward mode='hostdev' managed='no'><pf dev='{card}'/></forward>");
        fs::write(&path, format!("<network><name>lan</name>{pool}</network>"))?;
        all.of(lab.host(rack, 1))?.virsh(&["net-create", &text(&path)])?;
    }
    Ok(all)
}

fn domain(lab: &Lab, standby: bool) -> String {
    let card = format!(
        "<interface type='bridge'><mac address='{MAC}'/><source bridge='vms'/><model type='virtio'/>
           <teaming type='persistent'/></interface>"
    );
    format!(
        "<domain type='kvm' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>web</name><memory unit='MiB'>192</memory><vcpu>1</vcpu>
  <os><type machine='q35'>hvm</type><kernel>{}</kernel><initrd>{}</initrd><cmdline>{KERNEL}</cmdline></os>
  <features><acpi/></features>
  <devices>
    <emulator>{}</emulator>{}
    <interface type='network'><mac address='{MAC}'/><source network='lan'/></interface>
    <controller type='usb' model='none'/><memballoon model='none'/>
  </devices>
  <qemu:commandline><qemu:env name='{MARK}' value='{}'/></qemu:commandline>
</domain>",
        text(&image::lab_b_kernel()),
        text(&image::lab_b_guest()),
        text(&libvirt::QEMU.binary()),
        if standby { &card } else { "" },
        lab.prefix()
    )
}

fn spec(standby: bool) -> String {
    let nic = format!("[[nic]]\ntap = 'vm0'\nmac = '{MAC}'\nstandby = true\n");
    format!(
        "name = 'web'\nmemory = '192MiB'\naccel = 'kvm'\n[boot]\nkernel = {:?}\ninitrd = {:?}\n\
         append = '{KERNEL}'\n{}\
         [[device]]\nkind = 'lan'\ndetach = 'running'\nmac = '{MAC}'\n",
        image::lab_b_kernel(),
        image::lab_b_guest(),
        if standby { &nic } else { "" }
    )
}

/// Our programs, with an agent that sees the cards of its network namespace: the kernel lists them
/// by who has mounted the folder.
fn programs(lab: &Lab) -> Result<PathBuf> {
    let (folder, own) = (lab.folder().join("programs"), Settings::default().programs);
    fs::create_dir(&folder)?;
    for program in ["rackferry", "rackferry-coordinator"] {
        symlink(own.join(program), folder.join(program))?;
    }
    let agent = folder.join("rackferry-agent");
    let script = format!(
        "#!/bin/sh\nexec unshare --mount sh -c 'mount -t sysfs sysfs /sys 2>/dev/null; exec \"$0\" \"$@\"' {} \"$@\"\n",
        own.join("rackferry-agent").display()
    );
    fs::write(&agent, script)?;
    fs::set_permissions(&agent, fs::Permissions::from_mode(0o755))?;
    Ok(folder)
}

fn ping(lab: &Lab, heard: &Path) -> Result<Process> {
    let every = PING_EVERY.as_secs_f64().to_string();
    let mut command = Command::new(image::lab_b_packages().join("bin/busybox"));
    command.args(["ping", "-i", &every, GUEST]);
    Process::start_here(lab.prefix(), "ping", command.stdout(File::create(heard)?))
}

fn wait_answer(heard: &Path) -> Result<()> {
    let start = Instant::now();
    loop {
        let busybox = image::lab_b_packages().join("bin/busybox");
        let answered =
            Command::new(busybox).args(["ping", "-c", "1", "-W", "1", GUEST]).output()?;
        if answered.status.success() {
            return Ok(());
        }
        ensure!(start.elapsed() < PATIENCE, "the guest does not answer; {}", heard.display());
    }
}

/// What a QEMU opens to use the function of each host.
fn nodes() -> Result<Vec<PathBuf>> {
    let node = |(_, function)| {
        let group = fs::read_link(format!("/sys/bus/pci/devices/0000:{function}/iommu_group"))?;
        Ok(Path::new("/dev/vfio").join(group.file_name().context("a group has no name")?))
    };
    CARDS.into_iter().map(node).collect()
}

/// Waits until the function of each host is in use, or not.
fn wait_used(wanted: [bool; 2]) -> Result<()> {
    let (start, nodes) = (Instant::now(), nodes()?);
    loop {
        let processes = fs::read_dir("/proc")?.flatten();
        let files = processes.filter_map(|process| fs::read_dir(process.path().join("fd")).ok());
        let open = files.flatten().flatten().filter_map(|file| fs::read_link(file.path()).ok());
        let open: BTreeSet<PathBuf> = open.collect();
        let used: Vec<bool> = nodes.iter().map(|node| open.contains(node)).collect();
        if used == wanted {
            return Ok(());
        }
        ensure!(start.elapsed() < PATIENCE, "functions in use: {used:?}, not {wanted:?}");
        sleep(Duration::from_secs(1));
    }
}

fn count(heard: &str) -> Result<Report> {
    let number = |line: &str| line.split_once("seq=")?.1.split(' ').next()?.parse().ok();
    let answered: BTreeSet<u32> = heard.lines().filter_map(number).collect();
    let last = answered.last().context("no ping was answered")?;
    let pairs = answered.iter().zip(answered.iter().skip(1));
    let longest = pairs.map(|(one, next)| next - one).max().unwrap_or(1);
    let pings = last + 1;
    Ok(Report { pings, lost: pings - answered.len() as u32, gap: PING_EVERY * longest })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_counted_once_and_gaps_between_them() {
        let heard = "PING\n64 bytes from x: seq=0 ttl=64\nseq=1 ttl\nseq=1 ttl (DUP!)\nseq=5 ttl\n";
        let Report { pings, lost, gap } = count(heard).unwrap();
        assert_eq!((pings, lost, gap), (6, 3, PING_EVERY * 4));
    }
}
