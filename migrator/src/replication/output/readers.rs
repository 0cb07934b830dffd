//! Finds programs that get a guest's packets at its tap before the filter does (decision 99).
//!
//! The kernel passes a packet to the tap's XDP program, to packet sockets for all protocols, to
//! TCX programs, and only then to filters. A switch that reads the tap in such a way sends the
//! packet on at once. All functions block.

use std::collections::BTreeSet;
use std::{fs, io};

use super::filter::run;
use crate::process::{Process, unless_gone};
use crate::replication::error::Unfit;

/// The packet sockets of this network namespace.
const SOCKETS: &str = "/proc/thread-self/net/packet";
/// `ETH_P_ALL`. A socket for one protocol gets packets behind the filters.
const ALL_PROTOCOLS: &str = "0003";
/// The index of a socket that is bound to no device.
const ALL_DEVICES: &str = "0";
/// These programs pass no packet on. libvirt's daemons learn addresses for nwfilters.
const OBSERVERS: [&str; 5] = ["tcpdump", "dumpcap", "lldpd", "libvirtd", "virtnwfilterd"];

pub struct Readers {
    pub tap: String,
    index: u32,
    /// Inodes of the sockets of observers. Finding a socket's process reads all of `/proc`.
    harmless: BTreeSet<String>,
}

impl Readers {
    pub fn of(tap: &str) -> io::Result<Self> {
        let link = link(tap)?;
        let index = link.split(':').next().unwrap_or_default().parse().map_err(io::Error::other)?;
        Ok(Self { tap: tap.to_owned(), index, harmless: BTreeSet::new() })
    }

    /// Why packets cannot be held, if there is a reader of any kind.
    pub fn find(&mut self) -> io::Result<Option<Unfit>> {
        if has_xdp(&link(&self.tap)?) {
            return Ok(Some(self.refusal("an XDP program")));
        }
        self.find_quickly()
    }

    /// Like [`Self::find`], but without XDP programs. This is cheap enough to be repeated often.
    pub fn find_quickly(&mut self) -> io::Result<Option<Unfit>> {
        if rackferry_tcx::ingress_programs(self.index)? > 0 {
            return Ok(Some(self.refusal("a TCX program")));
        }
        let sockets = self.sockets()?;
        self.harmless.retain(|inode| sockets.contains(inode));
        for inode in &sockets - &self.harmless {
            let holders = holders(&inode)?;
            let stranger = holders.iter().find(|(_, name)| !OBSERVERS.contains(&name.as_str()));
            if stranger.is_none() && !holders.is_empty() {
                self.harmless.insert(inode);
            // A new socket is bound to no device for a moment, and any may be closed meanwhile.
            } else if self.sockets()?.contains(&inode) {
                let reader = match stranger {
                    Some((pid, name)) => format!("a packet socket of {name} (process {pid})"),
                    None => format!("a packet socket of an unknown process (inode {inode})"),
                };
                return Ok(Some(self.refusal(&reader)));
            }
        }
        Ok(None)
    }

    fn sockets(&self) -> io::Result<BTreeSet<String>> {
        // A kernel without packet sockets has no list of them.
        let listed = unless_gone(fs::read_to_string(SOCKETS))?.unwrap_or_default();
        Ok(early_sockets(&listed, &self.index.to_string()))
    }

    /// Says what a reader means for full mode, and what the operator can do.
    fn refusal(&self, reader: &str) -> Unfit {
        let tap = &self.tap;
        Unfit::new(
            format!("{reader} gets the packets of {tap} before full mode can hold them back"),
            "take it off that tap, give each card one queue without vhost-net (in a domain: \
             <driver name='qemu'/>), or use --mode standby",
        )
    }
}

fn link(tap: &str) -> io::Result<String> {
    run(&format!("ip -oneline link show dev {tap}"))
}

/// `ip` names the mode of an XDP program behind the MTU.
fn has_xdp(link: &str) -> bool {
    let mode = link.split(' ').skip_while(|word| *word != "mtu").nth(2);
    mode.is_some_and(|word| word.starts_with("xdp"))
}

/// The inodes of the sockets that get packets of the device `index` before its filters.
fn early_sockets(listed: &str, index: &str) -> BTreeSet<String> {
    let early = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
        [_, _, _, ALL_PROTOCOLS, device, .., inode] if device == index || device == ALL_DEVICES => {
            Some(inode.to_owned())
        }
        _ => None,
    };
    listed.lines().filter_map(early).collect()
}

/// The ids and names of the processes that have a socket open.
fn holders(inode: &str) -> io::Result<Vec<(u32, String)>> {
    let socket = format!("socket:[{inode}]");
    // A process that ends meanwhile, or is hidden, counts as none. Its socket is then unknown.
    let holder = |process: Process| {
        let files = process.descriptors().ok()?;
        files.iter().find(|file| file.name().is_ok_and(|it| *it.as_os_str() == *socket))?;
        Some((process.pid(), process.name().ok()?))
    };
    Ok(Process::all()?.into_iter().filter_map(holder).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sockets_for_all_protocols_at_the_tap_or_at_all_devices_come_before_the_filter() {
        for (protocol, device, is_early) in [
            ("0003", "7", true),
            ("0003", "0", true),
            ("0003", "17", false),
            ("0003", "-1", false),
            ("0800", "7", false),
            ("88cc", "0", false),
            ("0000", "0", false),
        ] {
            let listed = format!(
                "sk               RefCnt Type Proto  Iface R Rmem   User   Inode\n\
                 ffff8881 3      3    {protocol}   {device}     1 0      0      4711  \n"
            );
            let expected = BTreeSet::from_iter(is_early.then(|| "4711".to_owned()));
            assert_eq!(early_sockets(&listed, "7"), expected, "{protocol} {device}");
        }
    }

    #[test]
    fn an_xdp_program_shows_in_each_mode_and_no_name_is_taken_for_one() {
        for (mode, has) in [("xdp ", true), ("xdpgeneric ", true), ("xdpmulti ", true), ("", false)]
        {
            let link =
                format!("7: xdp0: <BROADCAST,UP> mtu 1500 {mode}qdisc mq master xdp state UP");
            assert_eq!(has_xdp(&link), has, "{link}");
        }
    }
}
