//! Chooses how the packets of each network card reach the gate.

use std::io;

use crate::process::{Descriptor, Process, unless_gone};
use crate::qmp::{Netdev, Qmp};
use crate::replication::error::{Result, cannot, unfit};

pub enum Card {
    /// QEMU redirects the packets of this back end.
    Redirected(String),
    /// The kernel diverts those of this tap: QEMU filters neither vhost-net nor several queues.
    Diverted(String),
}

pub async fn of(qmp: &Qmp, pid: u32) -> Result<Vec<Card>> {
    choose(qmp.netdevs().await?, pid)
}

/// Without a monitor: the taps and macvtaps that QEMU has open.
pub fn of_process(pid: u32) -> Result<Vec<Card>> {
    let list = || {
        let mut queues = Vec::new();
        for file in Process::of(pid).descriptors()? {
            let fd = file.number;
            let tap = unless_gone(tap_of(&file))?.flatten();
            let path = unless_gone(file.name())?.map(|it| it.display().to_string());
            let id = tap.or(path.filter(|path| path.starts_with("/dev/tap")));
            queues.extend(id.map(|id| Netdev { id, about: format!("type=tap,fd={fd}") }));
        }
        io::Result::Ok(queues)
    };
    choose(list().map_err(cannot("list QEMU's files"))?, pid)
}

fn choose(mut queues: Vec<Netdev>, pid: u32) -> Result<Vec<Card>> {
    let has_vhost = has_vhost(pid).map_err(cannot("list QEMU's files"))?;
    queues.sort_by(|one, other| one.id.cmp(&other.id));
    let card = |queues: &[Netdev]| {
        let netdev = &queues[0];
        // QEMU does not say which of its taps have vhost-net.
        let may_have_vhost = has_vhost && netdev.get("type") == Some("tap");
        if queues.len() == 1 && !may_have_vhost {
            return Ok(Card::Redirected(netdev.id.clone()));
        }
        // The tap's name would be that of another device here.
        if !shares_network(pid).map_err(cannot("find the VM's tap"))? {
            let cause = "its taps are in another network namespace than the agent";
            return Err(unfit(cause, "use --mode standby"));
        }
        let tap = match netdev.get("fd") {
            Some(fd) => fd
                .parse()
                .map_err(io::Error::other)
                .and_then(|fd| tap_of(&Process::of(pid).descriptor(fd)))
                .map_err(cannot("find the VM's tap"))?,
            None => netdev.get("ifname").map(String::from),
        };
        tap.map(Card::Diverted).ok_or_else(|| {
            unfit(
                format!(
                    "full mode needs taps for vhost-net and several queues, and {} is a macvtap \
                     or another back end",
                    netdev.id
                ),
                "connect it to a bridge, give each <interface> a <driver name='qemu'/> with one \
                 queue, or use --mode standby",
            )
        })
    };
    queues.chunk_by(|one, other| one.id == other.id).map(card).collect()
}

fn has_vhost(pid: u32) -> io::Result<bool> {
    let files = Process::of(pid).descriptors()?;
    Ok(files.iter().any(|file| file.name().is_ok_and(|it| it.ends_with("vhost-net"))))
}

fn shares_network(pid: u32) -> io::Result<bool> {
    Ok(Process::of(pid).network()? == Process::own().network()?)
}

/// Whether a process has this tap open; false also if the process is gone.
pub fn has_tap(pid: u32, tap: &str) -> io::Result<bool> {
    for file in unless_gone(Process::of(pid).descriptors())?.into_iter().flatten() {
        let found = unless_gone(tap_of(&file))?;
        if found.flatten().is_some_and(|found| found == tap) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn tap_of(file: &Descriptor) -> io::Result<Option<String>> {
    let about = file.details()?;
    Ok(about.lines().find_map(|line| Some(line.strip_prefix("iff:")?.trim().to_owned())))
}
