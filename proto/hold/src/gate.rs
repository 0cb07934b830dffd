//! The daemon's side of hold points.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;

use crate::{Point, VARIABLE};

const POLL: Duration = Duration::from_millis(5);

static GATES: LazyLock<Option<Gates>> =
    LazyLock::new(|| Some(Gates::new(std::env::var_os(VARIABLE)?.into())));

struct Gates {
    folder: PathBuf,
    /// The files that this process has renamed. A daemon's successor is not held by them.
    reached: Mutex<BTreeMap<Point, Arc<File>>>,
}

impl Gates {
    fn new(folder: PathBuf) -> Self {
        Self { folder, reached: Mutex::default() }
    }

    /// The file that holds the caller, if one does. It holds all tasks that come to the point,
    /// because an order and a peer's word can lead to the same step.
    fn reach(&self, point: Point) -> Option<Arc<File>> {
        let mut reached = self.reached.lock();
        if let Some(file) = reached.get(&point).filter(|file| holds(file)) {
            return Some(file.clone());
        }
        let armed = point.armed(&self.folder);
        let file = Arc::new(File::open(&armed).ok()?);
        fs::rename(armed, point.reached(&self.folder)).ok()?;
        tracing::info!(?point, "a test holds this daemon");
        reached.insert(point, file.clone());
        Some(file)
    }
}

fn holds(file: &File) -> bool {
    file.metadata().is_ok_and(|about| about.nlink() > 0)
}

pub async fn pass(point: Point) {
    let file = GATES.as_ref().and_then(|gates| gates.reach(point));
    while file.as_deref().is_some_and(holds) {
        // Boxed, so that the callers' futures stay small.
        Box::pin(tokio::time::sleep(POLL)).await;
    }
}

pub fn pass_blocking(point: Point) {
    let file = GATES.as_ref().and_then(|gates| gates.reach(point));
    while file.as_deref().is_some_and(holds) {
        std::thread::sleep(POLL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_holds_all_tasks_of_one_daemon_until_its_release() {
        let folder = tempfile::tempdir().unwrap();
        let [daemon, successor] = [(); 2].map(|()| Gates::new(folder.path().to_owned()));
        let point = Point::Loaded;
        assert!(daemon.reach(point).is_none());

        File::create(point.armed(folder.path())).unwrap();
        assert!(daemon.reach(Point::Resumed).is_none());
        let tasks = [(); 2].map(|()| daemon.reach(point).unwrap());
        assert_eq!(tasks.each_ref().map(|file| holds(file)), [true; 2]);
        assert!(successor.reach(point).is_none());

        fs::remove_file(point.reached(folder.path())).unwrap();
        assert_eq!(tasks.each_ref().map(|file| holds(file)), [false; 2]);
        assert!(daemon.reach(point).is_none());
    }
}
