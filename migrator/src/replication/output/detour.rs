//! Leads a guest's packets from its tap to a tap of the gate, and back (decision 99).
//!
//! ```text
//! VM's tap ── filter ──▶ outer ═══ veth ═══ inner ◀──▶ gate's tap
//!     ▲────────────────────┘              (in a namespace of their own)
//! ```
//!
//! They return unchanged, with their offloads, as if the guest had just sent them. Only the gate's
//! tap keeps the namespace, so all but the filter ends with its descriptor. All functions block.

use std::os::fd::{AsFd, OwnedFd};
use std::{fs, io, thread};

use nix::sched::{CloneFlags, unshare};
use nix::unistd::gettid;
use tun_rs::{DeviceBuilder, Layer};

use super::filter::{self, MATCH, bytecode, run};
use crate::process::unless_gone;
use crate::replication::error::{Result, cannot, unfit};

/// The most that a tap takes.
const MTU: u32 = 65_521;
/// Packets that wait in the kernel until the gate reads them.
const UNREAD_PACKETS: u32 = 4096;
const TC_ACT_OK: u32 = 0;
const TC_ACT_SHOT: u32 = 2;

/// Builds a detour that is connected to nothing.
pub fn check(tap: &str) -> Result<()> {
    let address = address_of(tap).map_err(cannot("find the VM's tap"))?;
    in_new_namespace(|| build("lo", &address)).map_err(|error| {
        unfit(
            "for vhost-net and several queues, full mode needs the program tc and the kernel \
             modules veth, sch_ingress, cls_bpf and act_mirred",
            format!("install them, or use --mode standby ({error})"),
        )
    })?;
    Ok(())
}

/// Returns the gate's tap. Each packet follows a virtio header.
pub fn open(tap: &str, pid: u32) -> io::Result<OwnedFd> {
    let (own, outer) = build(tap, &address_of(tap)?)?;
    filter::add(tap, pid, &outer)?;
    Ok(own)
}

fn address_of(tap: &str) -> io::Result<String> {
    let listed = run(&format!("ip -brief link show dev {tap}"))?;
    let address = listed.split_whitespace().nth(2).map(String::from);
    address.ok_or_else(|| io::Error::other(format!("{tap} has no address")))
}

/// The outer end gets the address of the VM's tap: it decides whether a packet is for this host.
fn build(tap: &str, address: &str) -> io::Result<(OwnedFd, String)> {
    let outer = format!("rfgate{:08x}", rand::random::<u32>());
    let host = gettid();
    let own = in_new_namespace(|| {
        let own = DeviceBuilder::default().name("gate").layer(Layer::L2).offload(true);
        let own = own.enable(false).build_sync()?.as_fd().try_clone_to_owned()?;
        rustix::io::ioctl_fionbio(&own, true)?;
        run(&format!(
            "ip link add name inner numtxqueues 1 type veth \
             peer name {outer} address {address} netns {host}"
        ))?;
        run("tc qdisc add dev gate root noqueue")?;
        forward("gate", "egress", "inner")?;
        forward("inner", "egress", "gate")?;
        set_up("gate")?;
        set_up("inner")?;
        Ok(own)
    })?;
    forward(&outer, "ingress", tap)?;
    // What the host's daemons send on each device must not come back as the guest's.
    run(&format!("tc filter add dev {outer} egress bpf da {}", bytecode(TC_ACT_OK, TC_ACT_SHOT)))?;
    set_up(&outer)?;
    Ok((own, outer))
}

/// Passes all that `from` receives to one side of `to`.
fn forward(from: &str, side: &str, to: &str) -> io::Result<()> {
    run(&format!("tc qdisc add dev {from} clsact"))?;
    let action = format!("action mirred {side} redirect dev {to}");
    run(&format!("tc filter add dev {from} ingress bpf {} {action}", bytecode(MATCH, MATCH)))?;
    Ok(())
}

/// Without IPv6, which would send packets of its own.
fn set_up(device: &str) -> io::Result<()> {
    let ipv6 = format!("/proc/sys/net/ipv6/conf/{device}/disable_ipv6");
    unless_gone(fs::write(ipv6, "1"))?;
    run(&format!("ip link set dev {device} mtu {MTU} txqueuelen {UNREAD_PACKETS} up")).map(drop)
}

fn in_new_namespace<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let inside = || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        work()
    };
    let done = thread::scope(|scope| scope.spawn(inside).join());
    done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
