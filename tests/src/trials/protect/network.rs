//! A network for guests beside the lab's others, and which hosts send on it.

use std::fs;
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use nix::errno::Errno;
use nix::net::if_::if_indextoname;
use nix::sys::socket::{
    AddressFamily, LinkAddr, SockFlag, SockProtocol, SockType, recvfrom, setsockopt, socket,
    sockopt,
};

use crate::Lab;
use crate::lab::{netns, topology};

/// The interface index of the bridge in the management namespace.
const INDEX: u32 = 900;
/// Its ports are named after their hosts, behind this.
const PORT: &str = "g-";
const BUFFER_BYTES: usize = 32 << 20;
const READ_EVERY: Duration = Duration::from_millis(5);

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

/// Captures the packets on the hosts' ports.
pub struct Talkers(mpsc::Sender<()>, JoinHandle<Result<Vec<String>>>);

impl Talkers {
    pub fn watch(lab: &Lab) -> Self {
        let (outside, (stop, stopped)) = (topology::management(lab.prefix()), mpsc::channel());
        let watch = move || {
            netns::enter(&netns::path(&outside))?;
            let capture = socket(
                AddressFamily::Packet,
                SockType::Raw,
                SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
                SockProtocol::EthAll,
            )?;
            setsockopt(&capture, sockopt::RcvBufForce, &BUFFER_BYTES)?;
            let mut turns = Vec::new();
            while stopped.recv_timeout(READ_EVERY) == Err(RecvTimeoutError::Timeout) {
                turns.extend(senders(&capture)?);
                turns.dedup();
            }
            ensure!(!turns.is_empty(), "no packet was captured");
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

/// The host of each captured packet that came in by a host's port.
fn senders(capture: &OwnedFd) -> Result<Vec<String>> {
    let mut hosts = Vec::new();
    loop {
        let link = match recvfrom::<LinkAddr>(capture.as_raw_fd(), &mut [0; 14]) {
            Err(Errno::EAGAIN) => return Ok(hosts),
            received => received?.1,
        };
        if let Some(link) = link.filter(|link| link.pkttype() != nix::libc::PACKET_OUTGOING) {
            let port = if_indextoname(link.ifindex() as u32)?;
            hosts.extend(port.to_str()?.strip_prefix(PORT).map(String::from));
        }
    }
}
