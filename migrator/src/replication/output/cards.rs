//! Chooses how the packets of each network card reach the gate.

use std::fs;
use std::io;
use std::path::Path;

use crate::qmp::{Netdev, Qmp};
use crate::replication::error::ReplicationError::Refused;
use crate::replication::error::{Result, cannot};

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
        for file in fs::read_dir(format!("/proc/{pid}/fd"))? {
            let file = file?;
            let fd = file.file_name().to_string_lossy().into_owned();
            let tap = unless_gone(tap_of(format!("/proc/{pid}/fdinfo/{fd}").as_ref()))?.flatten();
            let path = unless_gone(fs::read_link(file.path()))?.map(|it| it.display().to_string());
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
            let why =
                "its taps are in another network namespace than the agent; use --mode standby";
            return Err(Refused(why.into()));
        }
        let tap = match netdev.get("fd") {
            Some(fd) => tap_of(format!("/proc/{pid}/fdinfo/{fd}").as_ref())
                .map_err(cannot("find the VM's tap"))?,
            None => netdev.get("ifname").map(String::from),
        };
        tap.map(Card::Diverted).ok_or_else(|| {
            Refused(format!(
                "full mode needs taps for vhost-net and several queues, and {} is a macvtap or \
                 another back end; connect it to a bridge, give each <interface> a <driver \
                 name='qemu'/> with one queue, or use --mode standby",
                netdev.id
            ))
        })
    };
    queues.chunk_by(|one, other| one.id == other.id).map(card).collect()
}

fn has_vhost(pid: u32) -> io::Result<bool> {
    let mut files = fs::read_dir(format!("/proc/{pid}/fd"))?.flatten();
    Ok(files.any(|file| fs::read_link(file.path()).is_ok_and(|it| it.ends_with("vhost-net"))))
}

fn shares_network(pid: u32) -> io::Result<bool> {
    Ok(fs::read_link(format!("/proc/{pid}/ns/net"))? == fs::read_link("/proc/self/ns/net")?)
}

/// False also if the process is gone.
pub fn has_tap(pid: u32, tap: &str) -> io::Result<bool> {
    for file in unless_gone(fs::read_dir(format!("/proc/{pid}/fdinfo")))?.into_iter().flatten() {
        let found = unless_gone(file.and_then(|file| tap_of(&file.path())))?;
        if found.flatten().is_some_and(|found| found == tap) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn tap_of(fdinfo: &Path) -> io::Result<Option<String>> {
    let about = fs::read_to_string(fdinfo)?;
    Ok(about.lines().find_map(|line| Some(line.strip_prefix("iff:")?.trim().to_owned())))
}

pub fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
