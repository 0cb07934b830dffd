//! The four guests: what they print, and what they are told.

use std::fs;
use std::io::Write;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_test_support::Wait;

use super::switch::Switch;
use crate::image;
use crate::lab::site::Site;
use crate::lab::topology::Host;
use crate::lab::{Lab, netns};

/// Their ranks; `init.sh` knows as many.
pub const RANKS: [usize; 4] = [0, 1, 2, 3];
/// Whatever is waited for has happened by then, also on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(240);
/// What a guest needs beside its noise, MiB.
const MEMORY_MIB: u32 = 144;
/// Lines of each guest that a failed trial shows.
const SHOWN_LINES: usize = 25;

/// The name of a guest's VM.
pub fn name(rank: usize) -> String {
    format!("rank-{rank}")
}

/// Waits until something is found.
pub fn wait<T>(what: &str, look: impl FnMut() -> Option<T>) -> Result<T> {
    Wait::within(PATIENCE).find(look).with_context(|| format!("not within {PATIENCE:?}: {what}"))
}

/// What an application has counted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Messages that have arrived, each for the first time.
    pub received: u64,
    /// Numbers that were skipped.
    pub lost: u64,
    /// Numbers that came again.
    pub doubled: u64,
    /// Messages that it sent again since a peer lacked them.
    pub repeated: u64,
    /// The next number that it expects from each rank.
    pub from: Vec<u64>,
}

impl Counts {
    fn read(line: &str) -> Option<Self> {
        let from = line.split_once(" from=")?.1.split(',').map(|number| number.parse().ok());
        Some(Self {
            received: field(line, "received")?,
            lost: field(line, "lost")?,
            doubled: field(line, "doubled")?,
            repeated: field(line, "repeated")?,
            from: from.collect::<Option<Vec<_>>>().filter(|from| from.len() == RANKS.len())?,
        })
    }
}

/// The number of `KEY=NUMBER` in a line.
pub fn field(line: &str, key: &str) -> Option<u64> {
    line.split(' ').find_map(|word| word.strip_prefix(key)?.strip_prefix('=')?.parse().ok())
}

/// The guests of a lab.
#[derive(Clone, Copy)]
pub struct Guests<'a>(pub &'a Lab);

impl<'a> Guests<'a> {
    /// Boots them in rack `a`.
    pub fn boot(self, site: &Site<'_>, noise_mib: u32) -> Result<()> {
        for (rank, host) in RANKS.into_iter().zip([1, 1, 2, 2]) {
            site.start_spec(self.0.host("a", host), &name(rank), &self.spec(rank, noise_mib))?;
        }
        for rank in RANKS {
            wait("the guests boot", || self.lines(rank, "init: ready").pop())?;
        }
        site.wait_listed(&RANKS.map(name).each_ref().map(String::as_str))
    }

    fn spec(self, rank: usize, noise_mib: u32) -> String {
        let (name, netdev) = (name(rank), Switch::netdev(rank));
        let typed = format!("socket,id=typed,path={name},abstract=on,server=on,wait=off");
        format!(
            "name = '{name}'\nmemory = '{}MiB'\ngroup_port = true\nserial = 'file:{}'\n\
             extra_args = ['-netdev', '{netdev}', '-chardev', '{typed}', '-device', 'isa-serial,chardev=typed,index=1']\n\
             [boot]\nkernel = {:?}\ninitrd = {:?}\n\
             append = 'console=ttyS0 quiet mitigations=off no_timer_check nokaslr tsc=reliable rank={rank} noise={noise_mib}'\n\
             [[device]]\nkind = 'rail'\ndetach = 'running'\n",
            MEMORY_MIB + noise_mib,
            self.console(rank).display(),
            image::lab_b_kernel(),
            image::group_guest(),
        )
    }

    fn console(self, rank: usize) -> PathBuf {
        self.0.folder().join("logs").join(format!("{}.log", name(rank)))
    }

    /// The whole lines of a guest's console that have a text.
    pub fn lines(self, rank: usize, text: &str) -> Vec<String> {
        let printed = fs::read(self.console(rank)).unwrap_or_default();
        let printed = String::from_utf8_lossy(&printed);
        let whole = printed.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        whole.filter(|line| line.contains(text)).map(|line| line.trim_end().to_owned()).collect()
    }

    /// Where a guest runs.
    pub fn host(self, site: &Site<'_>, rank: usize) -> Result<&'a Host> {
        let list = site.cli_patient(&["vm", "list"])?;
        let vm = list["vms"].as_array().into_iter().flatten().find(|vm| vm["name"] == name(rank));
        let host =
            self.0.hosts().iter().find(|host| vm.is_some_and(|vm| vm["host"] == host.name()));
        host.with_context(|| format!("{} runs nowhere: {list:#}", name(rank)))
    }

    /// Has a guest's shell run a command.
    pub fn tell(self, site: &Site<'_>, rank: usize, command: &str) -> Result<()> {
        let address = SocketAddr::from_abstract_name(name(rank))?;
        let namespace = &self.host(site, rank)?.namespace;
        let mut line = netns::inside(namespace, || UnixStream::connect_addr(&address))??;
        let did = || self.lines(rank, "init: did").len();
        let before = did();
        line.write_all(format!("{command}\n").as_bytes())?;
        wait(command, || (did() > before).then_some(()))
    }

    /// Starts all applications anew, and waits until they talk.
    pub fn start(self, site: &Site<'_>, option: &str) -> Result<()> {
        RANKS.into_iter().try_for_each(|rank| self.tell(site, rank, "stop"))?;
        let printed = |rank| self.lines(rank, "exchange: counts").len();
        let before = RANKS.map(printed);
        RANKS.into_iter().try_for_each(|rank| self.tell(site, rank, &format!("start {option}")))?;
        wait("the applications start", || {
            RANKS.iter().all(|rank| printed(*rank) > before[*rank]).then_some(())
        })?;
        self.talk(&RANKS).map(drop)
    }

    /// Waits until each of these guests has new messages of each other one; their counts together.
    /// None may be lost or doubled.
    pub fn talk(self, ranks: &[usize]) -> Result<Counts> {
        let last = |rank: &usize| {
            self.lines(*rank, "exchange: counts").iter().rev().find_map(|line| Counts::read(line))
        };
        let all = || ranks.iter().map(last).collect::<Option<Vec<_>>>();
        let before = wait("the applications count", all)?;
        // More than the second between two lines brings.
        let has_news = |own: usize, old: &Counts, new: &Counts| {
            ranks.iter().all(|peer| *peer == own || new.from[*peer] > old.from[*peer] + 20)
        };
        let now = wait("each guest hears each other one", || {
            all()
                .filter(|now| (0..ranks.len()).all(|at| has_news(ranks[at], &before[at], &now[at])))
        })?;
        let sum = |of: fn(&Counts) -> u64| now.iter().map(of).sum();
        let (lost, doubled) = (sum(|one| one.lost), sum(|one| one.doubled));
        ensure!((lost, doubled) == (0, 0), "{lost} messages are lost, {doubled} doubled");
        let (received, repeated) = (sum(|one| one.received), sum(|one| one.repeated));
        Ok(Counts { received, lost, doubled, repeated, from: Vec::new() })
    }

    /// Prints what they have said last.
    pub fn show(self) {
        for rank in RANKS {
            let mut lines = self.lines(rank, "");
            lines.reverse();
            lines.dedup_by(|one, other| one.contains("counts") && other.contains("counts"));
            eprintln!("--- {}", name(rank));
            lines.iter().take(SHOWN_LINES).rev().for_each(|line| eprintln!("{line}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_counts_are_read() {
        let line = "exchange: counts sent=9 received=8 lost=1 doubled=2 repeated=3 from=0,4,3,2";
        let counts =
            Counts { received: 8, lost: 1, doubled: 2, repeated: 3, from: vec![0, 4, 3, 2] };
        assert_eq!(Counts::read(line), Some(counts));
        assert_eq!(Counts::read(&line[..line.len() - 2]), None);
    }
}
