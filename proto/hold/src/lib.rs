//! Hold points: steps at which a test stops a daemon, so that a fault hits exactly there
//! (decision 131). Only debug builds have them.
//!
//! A test and a daemon share a folder. The test creates the file [`Point::armed`]. The daemon
//! renames it to [`Point::reached`] when it comes to the point, and waits until that is deleted.

#[cfg(debug_assertions)]
#[doc(hidden)]
pub mod gate;
mod points;

use std::path::{Path, PathBuf};

pub use points::{Occasion, Point, Role};

/// The environment variable that names a daemon's folder.
pub const VARIABLE: &str = "RACKFERRY_HOLDS";

impl Point {
    /// The file that makes a daemon stop at this point.
    pub fn armed(self, folder: &Path) -> PathBuf {
        folder.join(format!("{self:?}.armed"))
    }

    /// The name of that file once a daemon has stopped.
    pub fn reached(self, folder: &Path) -> PathBuf {
        folder.join(format!("{self:?}.reached"))
    }
}

/// Waits while a test holds this [`Point`]. Expands to nothing in a release build.
///
/// Async code has `hold!(Name)` or `hold!(Name if condition)`, and other code `hold!(blocking Name)`.
#[macro_export]
macro_rules! hold {
    (blocking $point:ident) => {
        #[cfg(debug_assertions)]
        $crate::gate::pass_blocking($crate::Point::$point);
    };
    ($point:ident if $condition:expr) => {
        #[cfg(debug_assertions)]
        if $condition {
            $crate::gate::pass($crate::Point::$point).await;
        }
    };
    ($point:ident) => {
        #[cfg(debug_assertions)]
        $crate::gate::pass($crate::Point::$point).await;
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The compiler refuses a place whose point is not listed. This is the other direction.
    #[test]
    fn every_point_has_a_place_in_a_daemon() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let folders =
            ["coordinator/src", "migrator/src", "rack-agent/src", "rack-agent/libvirt/src"];
        let files = folders.iter().flat_map(|folder| walkdir::WalkDir::new(root.join(folder)));
        let files = files.map(|file| file.unwrap().into_path());
        let files = files.filter(|path| path.extension().is_some_and(|it| it == "rs"));
        let code: String = files.map(|path| std::fs::read_to_string(path).unwrap()).collect();
        let calls = code.split("hold!(").skip(1).map(|call| call.trim_start_matches("blocking "));
        let placed = Vec::from_iter(calls.filter_map(|call| call.split([' ', ')']).next()));
        let missing = Point::ALL.iter().filter(|it| !placed.contains(&format!("{it:?}").as_str()));
        assert_eq!(Vec::from_iter(missing.copied()), []);
    }
}
