//! The time before the window of a prepared evacuation.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::Running;
use crate::bench::evacuate::Spread;
use crate::lab::site::Site;

/// Restored guests answer slowly at first, which must not count against the preparation.
const WARM_UP: Duration = Duration::from_secs(30);
/// Memory is touched so long before the window, so that it does not add to the content's age.
const TOUCH_BEFORE: Duration = Duration::from_secs(60);

/// What a preparation has cost.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Preparation {
    pub seconds: f64,
    pub core_bytes: u64,
    /// What its content takes at the targets.
    pub taken_memory_bytes: u64,
    pub taken_storage_bytes: u64,
    /// The 99th percentile of the waits for small requests while it was sent.
    pub wait_p99_ms: f64,
    /// The 99th percentile of those waits for as long again, but at most for half of its age.
    pub quiet_wait_p99_ms: f64,
    /// How long the guests ran in between.
    pub age_seconds: u64,
}

impl Running<'_> {
    /// Prepares the evacuation, and lets the guests run for so long.
    pub(super) fn prepare(&mut self, site: &Site<'_>, age: Duration) -> Result<Preparation> {
        let lab = site.lab();
        site.wait_listed(&self.case.names())?;
        let warm = Instant::now() + WARM_UP.min(age);
        let pages = self.touch_pages()?;
        sleep_until(warm);
        let wait_p99_ms = || Spread::of(self.clients.take_waits_ms().into_iter()).p99;
        let before = lab.core().bytes()?;
        self.clients.begin();
        let start = Instant::now();
        let prepared = site.prepare(&[]).inspect_err(|_| site.show_logs())?;
        let (took, meanwhile) = (start.elapsed(), wait_p99_ms());
        drop(pages);
        let core_bytes = (lab.core().bytes()? - before).total();
        fs::write(lab.log_path("prepare"), format!("{prepared:#}"))?;
        let window = Instant::now() + age;
        thread::sleep(took.min(age / 2));
        let quiet_wait_p99_ms = wait_p99_ms();
        sleep_until(window - TOUCH_BEFORE.min(age / 2));
        self.touch_memory()?;
        sleep_until(window);
        let taken = |key: &str| prepared["held"][key].as_u64().unwrap_or(0);
        Ok(Preparation {
            seconds: took.as_secs_f64(),
            core_bytes,
            taken_memory_bytes: taken("taken_memory_bytes"),
            taken_storage_bytes: taken("taken_storage_bytes"),
            wait_p99_ms: meanwhile,
            quiet_wait_p99_ms,
            age_seconds: age.as_secs(),
        })
    }
}

fn sleep_until(end: Instant) {
    thread::sleep(end.saturating_duration_since(Instant::now()));
}
