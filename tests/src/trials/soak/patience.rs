//! The soak's time limits. They only end what would hang, so they grow with the machine's load.

use std::fs::{self, DirEntry};
use std::path::PathBuf;
use std::thread::{available_parallelism, sleep};
use std::time::{Duration, Instant};

use rackferry_test_support::Wait;

/// A time limit on an idle machine.
#[derive(Clone, Copy, Debug)]
pub struct Patience(Duration);

impl Patience {
    pub const fn seconds(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    /// The limit under the present load.
    pub fn limit(self) -> Duration {
        let averages = fs::read_to_string("/proc/loadavg").unwrap_or_default();
        let cores = available_parallelism().map_or(1, usize::from);
        self.0.mul_f64(slowdown(&averages, cores).max(starvation(&times_of_qemus())))
    }

    pub fn is_over(self, since: Instant) -> bool {
        since.elapsed() > self.0 && since.elapsed() > self.limit()
    }

    pub fn wait(self) -> Wait {
        Wait::within(self.limit()).every_ms(500)
    }
}

/// Waits between two looks. Each look starts programs, so they get rarer as a wait lasts.
pub fn pause(since: Instant) {
    sleep((since.elapsed() / 4).clamp(Duration::from_millis(300), Duration::from_secs(3)));
}

/// The average of five minutes counts too, so that a limit does not shrink as soon as load ends.
fn slowdown(averages: &str, cores: usize) -> f64 {
    let loads = averages.split(' ').take(2).filter_map(|it| it.parse::<f64>().ok());
    loads.map(|load| load / cores as f64).fold(1.0, f64::max)
}

/// The `schedstat` of each thread of each QEMU in sight.
fn times_of_qemus() -> Vec<String> {
    let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
    let read = |entry: &DirEntry, name: &str| fs::read_to_string(entry.path().join(name)).ok();
    let is_qemu = |it: &DirEntry| read(it, "comm").is_some_and(|it| it.starts_with("qemu-system"));
    let threads =
        entries("/proc".into()).filter(is_qemu).flat_map(|it| entries(it.path().join("task")));
    threads.filter_map(|thread| read(&thread, "schedstat")).collect()
}

/// How much longer threads have taken than they have run. Work of a higher priority slows a guest
/// down much more than the load average shows.
fn starvation(times: &[String]) -> f64 {
    let sum = |field: usize| -> f64 {
        times.iter().filter_map(|it| it.split(' ').nth(field)?.parse::<f64>().ok()).sum()
    };
    // The first second says little.
    1.0 + sum(1) / sum(0).max(1e9)
}

#[cfg(test)]
mod tests {
    #[test]
    fn limits_grow_with_the_time_for_which_guests_wait_for_a_core() {
        let times = ["1000000000 9000000000 5", "3000000000 31000000000 7"].map(String::from);
        assert_eq!((super::starvation(&times), super::starvation(&[])), (11.0, 1.0));
    }

    #[test]
    fn limits_grow_only_if_processes_wait_for_a_core() {
        for (averages, expected) in
            [("1.50 0.20 9.00 1/99 7", 1.0), ("8.00 3.00 0", 4.0), ("1.00 5.00 0", 2.5), ("", 1.0)]
        {
            assert_eq!(super::slowdown(averages, 2), expected, "{averages}");
        }
    }
}
