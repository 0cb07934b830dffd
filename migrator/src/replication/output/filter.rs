//! The `tc` filter that diverts a guest's packets at its tap. It outlives its agent, so it says
//! itself whose it is, and how the tap was found. Functions that are not async block.

use std::io;
use std::os::fd::OwnedFd;
use std::process::Command;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::cards::{has_tap, unless_gone};
use crate::socket::readable;

/// Before all others, so that they see each packet once: when it is released.
const FIRST: &str = "ingress pref 1 protocol all";
/// These class ids mark our filters. Their handle is the id of the QEMU process.
const QDISC_FOUND: &str = "7266:1";
const QDISC_ADDED: &str = "7266:2";
/// A result of classic BPF.
pub const MATCH: u32 = u32::MAX;
/// Least time between two checks of a filter, on a host whose filters change all the time.
const CHECK_PAUSE: Duration = Duration::from_millis(100);

/// Classic BPF with one result for packets that come straight from a tap, and one for others. A
/// tap notes its queue in each packet, counting from 1. Sending it on a veth resets that to 0.
pub fn bytecode(from_tap: u32, other: u32) -> String {
    const QUEUE: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_QUEUE).cast_unsigned();
    // ld queue; jeq #0, other; ret #from_tap; other: ret #other
    format!("bytecode 4,32\t0\t0\t{QUEUE},21\t1\t0\t0,6\t0\t0\t{from_tap},6\t0\t0\t{other}")
}

/// Runs `ip` or `tc`. Only spaces separate arguments.
pub fn run(line: &str) -> io::Result<String> {
    let (program, arguments) = line.split_once(' ').unwrap_or((line, ""));
    let output = Command::new(program).args(arguments.split(' ')).output();
    let output = output.map_err(|it| io::Error::new(it.kind(), format!("{program}: {it}")))?;
    if !output.status.success() {
        let said = format!("`{line}` says: {}", String::from_utf8_lossy(&output.stderr));
        return Err(io::Error::other(Vec::from_iter(said.split_whitespace()).join(" ")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The ingress filters of a device.
#[derive(Default)]
pub struct Filters {
    /// The QEMU process, and whether the qdisc is ours too.
    ours: Option<(u32, bool)>,
    has_first: bool,
    has_later: bool,
}

impl Filters {
    pub fn of(device: &str) -> io::Result<Self> {
        let mut filters = Self::default();
        let listed = run(&format!("tc filter show dev {device} ingress"))?;
        for line in listed.lines().filter(|line| line.starts_with("filter ")) {
            let is_first = after("pref", line) == Some("1");
            filters.has_first |= is_first;
            filters.has_later |= !is_first;
            if let Some(mark @ (QDISC_FOUND | QDISC_ADDED)) = after("flowid", line)
                && let Some(handle) = after("handle", line).and_then(|it| it.strip_prefix("0x"))
                && is_first
            {
                let pid = u32::from_str_radix(handle, 16).map_err(io::Error::other)?;
                filters.ours = Some((pid, mark == QDISC_ADDED));
            }
        }
        Ok(filters)
    }

    /// Whether another program's filter has the place that ours needs.
    pub fn is_occupied(&self) -> bool {
        self.has_first && self.ours.is_none()
    }
}

fn after<'a>(key: &str, line: &'a str) -> Option<&'a str> {
    line.split(' ').skip_while(|word| *word != key).nth(1)
}

fn devices_with_ingress_qdisc() -> io::Result<Vec<String>> {
    let listed = run("tc qdisc show")?;
    let ingress = listed.lines().filter(|line| after("parent", line) == Some("ffff:fff1"));
    Ok(ingress.filter_map(|line| after("dev", line).map(String::from)).collect())
}

/// Diverts what the process writes to `tap`. Once `to` is gone, the kernel drops it.
pub fn add(tap: &str, pid: u32, to: &str) -> io::Result<()> {
    remove_from(tap, None)?;
    let is_found = devices_with_ingress_qdisc()?.iter().any(|device| device == tap);
    if !is_found {
        run(&format!("tc qdisc add dev {tap} ingress"))?;
    }
    let added = run(&format!(
        "tc filter add dev {tap} {FIRST} handle {pid} bpf {} flowid {} \
         action mirred egress redirect dev {to}",
        bytecode(MATCH, 0),
        if is_found { QDISC_FOUND } else { QDISC_ADDED },
    ));
    if added.is_err() && !is_found {
        run(&format!("tc qdisc del dev {tap} ingress"))?;
    }
    added.map(drop)
}

/// Removes the filters of the process `of`, and those whose QEMU has left its tap.
pub fn remove(of: Option<u32>) -> io::Result<()> {
    // Without `tc`, none was added.
    for tap in unless_gone(devices_with_ingress_qdisc())?.unwrap_or_default() {
        let removed = remove_from(&tap, of);
        // Other VMs end at any time, and their taps with them.
        if removed.is_err() && devices_with_ingress_qdisc()?.contains(&tap) {
            return removed;
        }
    }
    Ok(())
}

fn remove_from(tap: &str, of: Option<u32>) -> io::Result<()> {
    let filters = Filters::of(tap)?;
    let Some((pid, has_added_qdisc)) = filters.ours else { return Ok(()) };
    if of != Some(pid) && has_tap(pid, tap)? {
        return Ok(());
    }
    let line = match has_added_qdisc && !filters.has_later {
        true => format!("tc qdisc del dev {tap} ingress"),
        false => format!("tc filter del dev {tap} {FIRST} handle {pid} bpf"),
    };
    run(&line).map(drop)
}

/// Fails when the filter is gone: libvirt and Open vSwitch replace the qdisc to change a rate.
pub async fn watch(tap: String) -> io::Result<()> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let changes = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
    bind(&changes, &SocketAddrNetlink::new(0, libc::RTMGRP_TC.cast_unsigned()))?;
    let changes = readable(changes)?;
    loop {
        let device = tap.clone();
        if spawn_blocking(move || Filters::of(&device)).await??.ours.is_none() {
            return Err(io::Error::other(format!("another program removed the filter of {tap}")));
        }
        sleep(CHECK_PAUSE).await;
        changes.readable().await?.clear_ready();
        drain(changes.get_ref())?;
    }
}

fn drain(socket: &OwnedFd) -> io::Result<()> {
    loop {
        match rustix::io::read(socket, &mut [0_u8; 1]) {
            Ok(_) | Err(Errno::NOBUFS) => {}
            Err(Errno::AGAIN) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}
