//! A network for guests beside the lab's others, and which hosts send on it.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::Lab;
use crate::lab::{netns, topology};

/// Of the bridge in the management namespace.
const INDEX: u32 = 900;
/// Its ports are named after their hosts, behind this.
const PORT: &str = "g-";
const SAMPLE_EVERY: Duration = Duration::from_millis(5);

/// Gives each host a tap per VM. Hosts with libvirt have their bridge already.
pub fn build(lab: &Lab, vms: u8, has_libvirt: bool) -> Result<()> {
    let outside = topology::management(lab.prefix());
    let bridge = format!(
        "link add guests index {INDEX} address 02:00:00:00:00:01 up type bridge mcast_snooping 0\n"
    );
    netns::ip(Some(&outside), &bridge)?;
    netns::inside(&outside, || fs::write("/proc/sys/net/ipv6/conf/guests/disable_ipv6", "0"))??;
    for host in lab.hosts() {
        let port = format!("{PORT}{}", host.name());
        let mut script = format!(
            "{}link add guest0 master guests up type veth peer name {port} netns {outside}\n",
            if has_libvirt { String::new() } else { bridge.replace(":01", ":02") }
        );
        for vm in 0..vms {
            script += &format!("tuntap add tap{vm} mode tap\nlink set tap{vm} master guests up\n");
        }
        netns::ip(Some(&host.namespace), &script)?;
        netns::ip(Some(&outside), &format!("link set {port} master guests up\n"))?;
    }
    Ok(())
}

/// The section of a VM's spec.
pub fn card(vm: u8) -> String {
    format!("[[nic]]\ntap = 'tap{vm}'\nmac = '{}'\n", mac(vm))
}

pub fn mac(vm: u8) -> String {
    format!("52:54:00:00:00:{vm:02x}")
}

/// Where its counter listens.
pub fn address(vm: u8) -> SocketAddr {
    let ip = Ipv6Addr::new(0xfe80, 0, 0, 0, 0x5054, 0xff, 0xfe00, vm.into());
    SocketAddrV6::new(ip, 7, 0, INDEX).into()
}

/// Watches the packet counters of the hosts' ports.
pub struct Talkers(mpsc::Sender<()>, JoinHandle<Result<Vec<String>>>);

impl Talkers {
    pub fn watch(lab: &Lab) -> Self {
        let (outside, (stop, stopped)) = (topology::management(lab.prefix()), mpsc::channel());
        let watch = move || {
            netns::enter(&netns::path(&outside))?;
            let (mut turns, mut before) = (Vec::new(), received()?);
            while stopped.recv_timeout(SAMPLE_EVERY) == Err(RecvTimeoutError::Timeout) {
                let (now, last) = (received()?, turns.last().cloned());
                let talked = now.keys().filter(|host| now[*host] != before[*host]);
                turns.extend(talked.filter(|host| last.as_ref() != Some(*host)).cloned());
                before = now;
            }
            Ok(turns)
        };
        Self(stop, thread::spawn(watch))
    }

    /// The hosts in the order in which they took turns.
    pub fn end(self) -> Result<Vec<String>> {
        drop(self.0);
        self.1.join().map_err(|_| anyhow!("the watcher panicked"))?
    }
}

fn received() -> Result<BTreeMap<String, String>> {
    let packets = |line: &str| {
        let (host, counts) = line.trim().strip_prefix(PORT)?.split_once(':')?;
        Some((host.to_owned(), counts.split_whitespace().nth(1)?.to_owned()))
    };
    Ok(fs::read_to_string("/proc/thread-self/net/dev")?.lines().filter_map(packets).collect())
}
