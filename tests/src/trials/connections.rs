//! Stalls and cuts single connections between the racks.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use super::carrier::nft;
use crate::lab::{fill::random, netns};
use crate::{Host, Lab};

/// What was done so far.
#[derive(Clone, Debug, Default)]
pub struct Disturbed {
    pub stalls: usize,
    pub cuts: usize,
    random: u64,
}

/// The local ports of a host's connections to other racks.
pub fn ports(lab: &Lab, host: &Host) -> Result<Vec<u16>> {
    let table =
        netns::inside(&host.namespace, || std::fs::read_to_string("/proc/thread-self/net/tcp"))??;
    let port = |line: &str| {
        let [_, local, remote, "01", ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let remote = Ipv4Addr::from(u32::from_str_radix(remote.get(..8)?, 16).ok()?.to_ne_bytes());
        lab.hosts().iter().find(|other| other.rack != host.rack && other.address == remote)?;
        u16::from_str_radix(local.get(9..)?, 16).ok()
    };
    Ok(table.lines().filter_map(port).collect())
}

impl Disturbed {
    /// While `work` runs, stalls random connections that leave a rack. Cuts one of them if `cuts`.
    pub fn beside<T>(
        &mut self,
        lab: &Lab,
        rack: &'static str,
        cuts: bool,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let faults = scope.spawn(|| {
                let mut cut_at = cuts.then(|| self.stalls + self.below(4));
                for host in lab.rack(rack).collect::<Vec<_>>().into_iter().cycle() {
                    let ports = ports(lab, host)?;
                    if is_over.load(Ordering::Relaxed) {
                        break;
                    } else if ports.len() > 1 {
                        let port = ports[self.below(ports.len())];
                        self.strike(host, port, cut_at.take_if(|at| *at == self.stalls).is_some())?;
                    }
                    thread::sleep(Duration::from_millis(100));
                }
                anyhow::Ok(())
            });
            let result = work();
            is_over.store(true, Ordering::Relaxed);
            faults.join().map_err(|_| anyhow!("the faults' thread has panicked"))?.and(result)
        })
    }

    fn strike(&mut self, host: &Host, port: u16, cuts: bool) -> Result<()> {
        let verdict = if cuts { "reject with tcp reset" } else { "drop" };
        nft(
            host,
            &format!(
                "table ip fault {{ chain out {{ type filter hook output priority 0; tcp sport {port} {verdict}; }}; }}"
            ),
        )?;
        ensure!(nft(host, "list table ip fault")?.contains("sport"), "nft has not added the rule");
        *(if cuts { &mut self.cuts } else { &mut self.stalls }) += 1;
        thread::sleep(Duration::from_millis(100 + self.below(500) as u64));
        nft(host, "delete table ip fault").map(drop)
    }

    fn below(&mut self, end: usize) -> usize {
        (random(&mut self.random) % end as u64) as usize
    }
}
