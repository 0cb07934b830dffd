//! Keeps KSM away from a replicated VM: a merge drops a page's write protection (decision 100).
//!
//! **Invariant:** no RAM block is mergeable while it is tracked, and QEMU has a note of each block
//! that was, from before it is changed until it is mergeable again.

use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;
use std::{fs, io};

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_text::unit::show_size;
use rackferry_userfault::set_mergeable;
use tokio::time::sleep;

use super::error::ReplicationError::Changed;
use super::error::{Result, cannot, unfit};
use super::qemu::blocking;
use crate::memory::ram_addresses;
use crate::process::Process;
use crate::qmp::Qmp;

/// Has the addresses at which the mergeable blocks begin.
const NOTE: &str = "rackferry-mergeable";
/// Bytes that are unmerged at a time: QEMU's main loop stands still meanwhile.
const STRIDE: u64 = 32 << 20;
/// For that loop, between two strides.
const RESPITE: Duration = Duration::from_millis(1);

/// Refuses a VM whose pages the host has no memory to unmerge. Changes nothing.
pub(super) fn check(pid: u32) -> Result<()> {
    let [merged, stat] = counters(pid)?;
    check_room(&merged, &stat, &counted(fs::read_to_string("/proc/meminfo"))?)
}

fn counters(pid: u32) -> Result<[String; 2]> {
    let qemu = Process::of(pid);
    Ok([counted(qemu.text("ksm_merging_pages"))?, counted(qemu.text("ksm_stat"))?])
}

fn counted(read: io::Result<String>) -> Result<String> {
    match read {
        // A kernel without KSM.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(cannot("count the pages that KSM has merged")),
    }
}

/// Detects that another monitor has made memory mergeable again. Reading the mappings walks all
/// page tables, so that waits until KSM's counters change.
#[derive(Debug)]
pub(super) struct Watch {
    pid: u32,
    counters: [String; 2],
}

impl Watch {
    pub fn new(pid: u32) -> Self {
        Self { pid, counters: Default::default() }
    }

    /// An error if KSM may have merged a page since the last call.
    pub async fn check(&mut self) -> Result<()> {
        let now = counters(self.pid)?;
        if now != self.counters && blocks(self.pid).await?.iter().any(|(_, merges)| *merges) {
            return Err(Changed("setting for KSM"));
        }
        self.counters = now;
        Ok(())
    }
}

fn check_room(merged: &str, stat: &str, meminfo: &str) -> Result<()> {
    let number = |text: &str, key: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next());
        value.and_then(|value| value.parse::<u64>().ok()).unwrap_or(0)
    };
    let needed = (number(merged, "") + number(stat, "ksm_zero_pages")) * PAGE_SIZE as u64;
    let available = number(meminfo, "MemAvailable:") << 10;
    if needed <= available {
        return Ok(());
    }
    let [needed, available] = [needed, available].map(show_size);
    let cause = format!(
        "unmerging its pages from KSM takes {needed}, and its host has {available} available"
    );
    Err(unfit(cause, "move VMs away from that host"))
}

/// Unmerges the VM's memory, and hides it from KSM until [`restore`], whether or not KSM runs.
pub(super) async fn exclude(qmp: &Qmp, pid: u32, pidfd: &OwnedFd) -> Result<()> {
    let mut blocks = blocks(pid).await?;
    blocks.retain(|(_, is_mergeable)| *is_mergeable);
    if blocks.is_empty() {
        return Ok(());
    }
    check(pid)?;
    let earlier = qmp.note(NOTE).await?;
    let starts = blocks.iter().map(|(block, _)| block.start.to_string());
    qmp.set_note(NOTE, &starts.chain(earlier).collect::<Vec<_>>().join(" ")).await?;
    for (block, _) in blocks {
        for start in block.clone().step_by(STRIDE as usize) {
            advise(pid, pidfd, start..block.end.min(start + STRIDE), false).await?;
            sleep(RESPITE).await;
        }
    }
    Ok(())
}

/// Lets KSM merge what it could before. The VM must have no [`Primary`](super::Primary) any more.
/// May be repeated, also by another process.
pub async fn restore(qmp: &Qmp, pid: u32, pidfd: &OwnedFd) -> Result<()> {
    let Some(note) = qmp.note(NOTE).await? else { return Ok(()) };
    for (block, _) in blocks(pid).await? {
        if note.split(' ').any(|start| start.parse() == Ok(block.start)) {
            advise(pid, pidfd, block, true).await?;
        }
    }
    Ok(qmp.remove_note(NOTE).await?)
}

async fn blocks(pid: u32) -> Result<Vec<(Range<u64>, bool)>> {
    blocking(move || ram_addresses(pid).map_err(cannot("read QEMU's mappings"))).await
}

async fn advise(pid: u32, pidfd: &OwnedFd, addresses: Range<u64>, on: bool) -> Result<()> {
    const WHAT: &str = "change by ptrace whether KSM may merge guest memory";
    let pidfd = pidfd.try_clone().map_err(cannot(WHAT))?;
    let set = move || set_mergeable(pid, pidfd.as_fd(), addresses.clone(), on);
    blocking(move || {
        let done = if on { once_untraced(set) } else { set() };
        done.map_err(cannot(WHAT))
    })
    .await
}

/// The thread of a cancelled call traces QEMU for up to 5 s more, and a second tracer is denied.
fn once_untraced(mut trace: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    for pause in [Duration::from_millis(100); 60] {
        match trace() {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                std::thread::sleep(pause)
            }
            done => return done,
        }
    }
    trace()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_pages_and_zero_pages_need_available_memory() {
        let meminfo = "MemFree:  4 kB\nMemAvailable:    40 kB\n";
        assert!(check_room("10\n", "ksm_rmap_items 99\n", meminfo).is_ok());
        assert!(check_room("10\n", "ksm_rmap_items 99\nksm_zero_pages 1\n", meminfo).is_err());
        assert!(check_room("", "", meminfo).is_ok());
    }

    #[test]
    fn only_a_denied_trace_is_repeated() {
        let mut errors = vec![io::ErrorKind::TimedOut, io::ErrorKind::PermissionDenied];
        let done = once_untraced(|| Err(errors.pop().unwrap().into()));
        assert_eq!(done.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
