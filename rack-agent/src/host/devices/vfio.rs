//! PCI devices of the host in VMs: access of a QEMU to the node of the device's group, memory that
//! cannot be swapped out, and what a network knows a virtual function by.

use std::fs;
use std::io;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use rustix::thread::{CapabilitySet, capabilities};
use tokio::process::Command;
use tokio::time::timeout;
use tracing::warn;

use super::{cards, folder, iommu_group};

/// What QEMU locks beside guest memory, bytes.
const LOCKED_BESIDE: u64 = 1 << 30;
/// What every user of VFIO opens.
const CONTAINER: &str = "/dev/vfio/vfio";
/// A driver sets up a virtual function within this.
const SET_LIMIT: Duration = Duration::from_secs(5);
/// A virtual function with this address has none.
const NO_MAC: &str = "00:00:00:00:00:00";

/// Who uses a device.
#[derive(Clone, Copy, Debug)]
pub struct User<'a> {
    /// The QEMU's process.
    pub pid: u32,
    /// Its uid, if it has one of its own.
    pub uid: Option<u32>,
    /// Memory of its guest.
    pub memory_bytes: u64,
    /// The hardware address that the guest has there.
    pub mac: Option<&'a str>,
    /// The VLAN that it is in there.
    pub vlan: Option<u16>,
}

/// The node by which the device's group is used.
fn node(device: &str) -> Option<PathBuf> {
    Some(Path::new("/dev/vfio").join(iommu_group(device)?))
}

/// What would keep [`lend`] from working for a guest with this much memory, and what to do.
pub fn lacks_rights(device: &str, memory_bytes: u64, has_uid: bool) -> Option<(String, String)> {
    let node = node(device)?;
    let own = capabilities(None).ok()?.effective;
    let limit = getrlimit(Resource::Memlock).maximum;
    let unit = "in the agent's unit: systemctl edit rackferry-agent";
    if !node.exists() {
        let fix = format!("remove PrivateDevices= {unit}");
        return Some((format!("the agent does not see {}", node.display()), fix));
    }
    if let Err(error) = fs::File::open(CONTAINER) {
        let fix = format!("add DeviceAllow=char-vfio and DeviceAllow={CONTAINER} {unit}");
        return Some((format!("the agent cannot open {CONTAINER}: {error}"), fix));
    }
    let needed = memory_bytes.saturating_add(LOCKED_BESIDE);
    let is_low = limit.is_some_and(|limit| limit < needed);
    if (is_low || has_uid) && !own.contains(CapabilitySet::SYS_RESOURCE) {
        let cause = format!("the agent may not let QEMU lock {} MiB for a device", needed >> 20);
        return Some((cause, format!("add CapabilityBoundingSet=CAP_SYS_RESOURCE {unit}")));
    }
    (has_uid && !own.contains(CapabilitySet::CHOWN)).then(|| {
        let cause = format!("the agent may not give {} to the VM's user", node.display());
        (cause, format!("add CapabilityBoundingSet=CAP_CHOWN {unit}"))
    })
}

/// Lets a QEMU use a device. Does nothing for devices other than those of PCI.
pub async fn lend(device: &str, user: &User<'_>) -> io::Result<()> {
    let Some(node) = node(device) else { return Ok(()) };
    known_by(device, user.mac, user.vlan).await?;
    if let Some(uid) = user.uid {
        chown(&node, Some(uid), None)?;
    }
    if let Some(pid) = i32::try_from(user.pid).ok().and_then(Pid::from_raw) {
        let most = user.memory_bytes.saturating_add(LOCKED_BESIDE);
        let Rlimit { current, maximum } = getrlimit(Resource::Memlock);
        let [current, maximum] = [current, maximum].map(|now| now.map(|now| now.max(most)));
        prlimit(Some(pid), Resource::Memlock, Rlimit { current, maximum })?;
    }
    Ok(())
}

/// Takes a device back from a QEMU that uses it no more: its uid may become another one's. An
/// address and a VLAN that it had for its guest are elsewhere now. Others are the site's.
pub async fn take_back(device: &str, had_mac: bool, had_vlan: bool) {
    if let Some(node) = node(device) {
        let taken = chown(&node, Some(0), None);
        let cleared = known_by(device, had_mac.then_some(NO_MAC), had_vlan.then_some(0)).await;
        if let Err(error) = taken.and(cleared) {
            warn!(device, %error, "a device was not taken back as a whole");
        }
    }
}

/// The network device of a virtual function's card, and the function's number there.
fn function(device: &str) -> Option<(String, usize)> {
    let path = folder(device)?;
    let card = path.join("physfn");
    let name = cards::uplink(&card)?;
    let own = fs::canonicalize(&path).ok()?;
    let is_own =
        |n: &usize| fs::canonicalize(card.join(format!("virtfn{n}"))).ok() == Some(own.clone());
    let count = fs::read_dir(&card).ok()?.count();
    Some((name, (0..count).find(is_own)?))
}

/// Sets the address and the VLAN by which the network knows a virtual function, or one of them.
async fn known_by(device: &str, mac: Option<&str>, vlan: Option<u16>) -> io::Result<()> {
    if mac.is_none() && vlan.is_none() {
        return Ok(());
    }
    let no_function =
        || io::Error::other("mac and vlan are for virtual functions of network cards");
    let (card, number) = function(device).ok_or_else(no_function)?;
    let mut command = Command::new("ip");
    command.args(["link", "set", "dev", &card, "vf", &number.to_string()]);
    if let Some(mac) = mac {
        command.args(["mac", mac]);
    }
    if let Some(vlan) = vlan {
        command.args(["vlan", &vlan.to_string()]);
    }
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(SET_LIMIT, command.output()).await??;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_function_that_is_named_by_its_folder_has_its_group_and_its_uplink() {
        let root = tempfile::tempdir().unwrap();
        let (card, own) = (root.path().join("card"), root.path().join("function"));
        for (name, port) in [("eth0", "pf0vf0"), ("eth1", "p0")] {
            fs::create_dir_all(card.join("net").join(name)).unwrap();
            fs::write(card.join("net").join(name).join("phys_port_name"), port).unwrap();
        }
        fs::create_dir(&own).unwrap();
        symlink(&own, card.join("virtfn1")).unwrap();
        symlink(&card, own.join("physfn")).unwrap();
        symlink("../41", own.join("iommu_group")).unwrap();
        let device = format!("vfio-pci,sysfsdev={}", own.display());
        assert_eq!(node(&device), Some("/dev/vfio/41".into()));
        assert_eq!(function(&device), Some(("eth1".to_owned(), 1)));
    }
}
