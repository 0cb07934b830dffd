//! The short way of docs/install.md, on hosts that run domains of Debian's libvirt.

use anyhow::{Context, Result, ensure};

use super::{ADDRESS, Site};
use crate::lab::accel::Accel;

const COMMANDS_MAX: usize = 8;

/// Returns how many commands the reader has typed.
pub fn run(site: &Site<'_>) -> Result<usize> {
    let [source, target] = &site.hosts;
    // Debian's QEMU loses writes under emulation, so that needs --verify.
    let (kind, verify) = if site.accel == Accel::Tcg { ("qemu", " --verify") } else { ("kvm", "") };
    // libvirt takes the machines' common folder for a local one, so the disk is read-only.
    source.run(&format!(
        r#"truncate -s 1M /srv/db.img
echo "<domain type='{kind}'><name>db</name><memory>65536</memory><os><type machine='q35'>hvm</type></os>
<devices><disk><driver name='qemu' type='raw'/><source file='/srv/db.img'/><target dev='vda'/><readonly/></disk></devices></domain>" >db.xml
virsh define db.xml; virsh start db"#
    ))?;
    site.install("old")?;
    let printed = site.follow(&site.desk, "Set up the coordinator")?;
    let line = printed
        .lines()
        .find(|line| line.contains("RACKFERRY_TOKEN"))
        .context("no line to paste")?;
    let shown = site
        .page
        .block("Add each host", "sh")?
        .replace(ADDRESS, &format!("{}:7400", site.lab.seats()[0].address));
    ensure!(
        shown.trim().split("...").all(|part| line.contains(part)),
        "the page differs from {line}"
    );
    site.hosts.iter().try_for_each(|host| host.run(line).map(drop))?;
    site.wait_connected()?;
    super::wait("the domain is listed", || Ok(site.desk.run("rackferry vm list")?.contains("db")))?;
    site.follow_with(&site.desk, "Empty a rack of domains", ["r12", &format!("r12{verify}")])?;
    ensure!(source.run("virsh list --all --name")?.trim().is_empty(), "the domain has stayed");
    ensure!(target.run("virsh domstate db")?.trim() == "running", "the domain does not run");
    ensure!(source.refused(line)?.contains("exists"), "settings were overwritten");
    site.follow(&site.desk, "Set up the coordinator")?;
    target.run("virsh destroy db; virsh undefine db")?;
    let mut commands = 0;
    for (title, machines) in [
        ("On every host that runs VMs", 2),
        ("On the coordinator's host", 1),
        ("Set up the coordinator", 1),
        ("Add each host", 2),
        ("Empty a rack of domains", 1),
    ] {
        commands += site.page.block(title, "sh")?.lines().count() * machines;
    }
    ensure!(commands <= COMMANDS_MAX, "the first site takes {commands} commands");
    Ok(commands)
}
