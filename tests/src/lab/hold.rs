//! The test's side of hold points: it stops a daemon at a step, strikes, and lets it go on.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
pub use rackferry_hold::{Occasion, Point, Role};
use rackferry_test_support::Wait;

use super::Lab;

/// An armed point of one daemon. Dropping it releases the daemon, or disarms the point.
#[derive(Debug)]
#[must_use = "dropping it disarms the point"]
pub struct Hold {
    point: Point,
    folder: PathBuf,
}

impl Lab {
    /// Has the agent of a host, or the coordinator of a seat, stop when it next comes to a point.
    /// Only the tasks that come there wait, and the daemon's time limits run on.
    pub fn arm(&self, daemon: &str, point: Point) -> Result<Hold> {
        let folder = self.holds(daemon);
        fs::create_dir_all(&folder)?;
        ensure!(!point.reached(&folder).exists(), "{daemon} is still held at {point:?}");
        File::create_new(point.armed(&folder))
            .with_context(|| format!("cannot arm {point:?} on {daemon}"))?;
        Ok(Hold { point, folder })
    }

    pub(crate) fn holds(&self, daemon: &str) -> PathBuf {
        self.folder().join(daemon).join("holds")
    }
}

impl Hold {
    /// Stays true if the daemon is killed at the point.
    pub fn is_reached(&self) -> bool {
        self.point.reached(&self.folder).exists()
    }

    /// Waits until the daemon has come to the point.
    pub fn wait(&self, limit: Duration) -> Result<()> {
        let what = format!("a debug build stops at {:?} in {}", self.point, self.folder.display());
        Wait::within(limit).every_ms(5).try_until(&what, || Ok(self.is_reached()))
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // In this order, because the daemon may rename the file meanwhile. Only one name exists.
        let _ = fs::remove_file(self.point.armed(&self.folder));
        let _ = fs::remove_file(self.point.reached(&self.folder));
    }
}
