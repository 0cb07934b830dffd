//! A guest's time spent waiting for pages, as the kernel sees it, whoever serves the faults.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::bench::evacuate::vcpus;

const EVERY: Duration = Duration::from_millis(1);

/// Samples how long a virtual CPU of this QEMU, or the main thread that runs its devices, sleeps
/// in a fault.
pub fn sample(pid: i32, is_over: impl Fn() -> bool) -> Result<Duration> {
    let stats = vcpus(pid).into_iter().chain([format!("/proc/{pid}/stat")]);
    let threads: Vec<_> = stats.map(|stat| Path::new(&stat).with_file_name("wchan")).collect();
    ensure!(threads.len() > 1, "the target QEMU has no thread named as a virtual CPU");
    fs::read(&threads[0])?;
    let (mut waited, mut last) = (Duration::ZERO, Instant::now());
    while !is_over() {
        thread::sleep(EVERY);
        let passed = last.elapsed();
        last += passed;
        if threads.iter().flat_map(fs::read).any(|at| at.starts_with(b"handle_userfault")) {
            waited += passed;
        }
    }
    Ok(waited)
}
