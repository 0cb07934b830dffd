//! Who runs a guest: told by the CPU time of its virtual processors, which no program can put right
//! afterwards.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};

/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// A guest that runs takes more than this between two looks, nanoseconds. One that stands takes
/// nothing.
const RUNS: u64 = 300_000;
/// A new QEMU's processors take up to this to set themselves up, nanoseconds. An emulated guest
/// that runs exceeds it at once, because its code must first be translated.
const STARTS: u64 = 5_000_000;

/// Watches all copies of a guest on this machine.
#[derive(Debug)]
pub struct Witness {
    stop: Arc<AtomicBool>,
    looks: JoinHandle<Seen>,
}

/// What a witness has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Looks at which one copy had run.
    pub one: u32,
    /// Most looks in a row at which two copies had run since the one before.
    pub two: u32,
}

impl Witness {
    /// Begins to watch a guest.
    pub fn of(guest: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, mark) = (stop.clone(), format!("guest={guest},"));
        let looks = thread::spawn(move || {
            let (mut times, mut seen, mut row) = (BTreeMap::new(), Seen::default(), 0);
            while !stopped.load(Ordering::Relaxed) {
                let now: BTreeMap<u32, u64> = copies(&mark).collect();
                let ran = |(pid, time): &(&u32, &u64)| {
                    **time > STARTS && times.get(*pid).is_some_and(|before| **time > before + RUNS)
                };
                let running = now.iter().filter(ran).count();
                row = if running > 1 { row + 1 } else { 0 };
                if row > 1 {
                    // The logs of that moment tell a guest from a QEMU that starts or loads.
                    let at = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                    eprintln!("witness at {at:?}: CPU time by process was {times:?}, is {now:?}");
                }
                seen.one += u32::from(running == 1);
                seen.two = seen.two.max(row);
                times = now;
                thread::sleep(LOOK_EVERY);
            }
            seen
        });
        Self { stop, looks }
    }

    /// Ends the watch.
    ///
    /// # Errors
    /// Two copies ran at the same time. A guest that changes hosts between two looks has run in
    /// both since the first: once.
    pub fn end(self) -> Result<Seen> {
        self.stop.store(true, Ordering::Relaxed);
        let seen = self.looks.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        ensure!(seen.two <= 1, "two copies ran: {seen:?}");
        ensure!(seen.one > 0, "no copy was seen running");
        Ok(seen)
    }
}

/// CPU time of the virtual processors of every QEMU that has this in its command line.
fn copies(mark: &str) -> impl Iterator<Item = (u32, u64)> {
    let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.filter_map(move |pid| {
        let command = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let is_copy =
            command.split(|byte| *byte == 0).any(|part| part.starts_with(mark.as_bytes()));
        is_copy.then(|| (pid, processors(pid)))
    })
}

fn processors(pid: u32) -> u64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads
        .filter(|thread| {
            fs::read_to_string(thread.path().join("comm"))
                .is_ok_and(|name| name.starts_with("CPU "))
        })
        .filter_map(|thread| {
            let times = fs::read_to_string(thread.path().join("schedstat")).ok()?;
            times.split(' ').next()?.parse::<u64>().ok()
        })
        .sum()
}
