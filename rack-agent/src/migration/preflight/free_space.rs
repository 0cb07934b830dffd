//! Has the state directory room for what is written down about a VM that moves?

use std::path::Path;

use rackferry_proto::v1::{self, FindingCode};
use rackferry_text::unit::show_size;
use rustix::fs::{StatVfs, statvfs};

use super::blocks;

/// Bytes for the spec of a VM, its status, and the first lines of its logs.
const NEEDED: u64 = 1 << 20;

/// Says so if it has not. One that cannot be looked at is no finding: what is written there says
/// it.
pub fn finding(state_dir: &Path) -> Option<v1::Finding> {
    let lacks = lack(&statvfs(state_dir).ok()?, rustix::process::geteuid().is_root())?;
    let cause = format!("the file system of the agent's folder {} {lacks}", state_dir.display());
    let fix = format!("free some space there: du -x {} shows what takes it", state_dir.display());
    Some(blocks(FindingCode::File, cause, fix))
}

/// What a file system has too little of. `root` may take what is kept for it.
fn lack(about: &StatVfs, root: bool) -> Option<String> {
    let available = if root { about.f_bfree } else { about.f_bavail };
    let free = available * about.f_frsize;
    // Some count neither.
    if about.f_blocks > 0 && free < NEEDED {
        return Some(format!("is full: {} are free", show_size(free)));
    }
    (about.f_files > 0 && about.f_ffree == 0).then(|| "takes no more files".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_file_system_is_found() {
        let temp = tempfile::tempdir().unwrap();
        assert_eq!(finding(temp.path()), None, "this machine has room");
        let about = statvfs(temp.path()).unwrap();
        let with = |blocks, kept, files| {
            let (f_bfree, f_bavail) = (blocks + kept, blocks);
            let about = StatVfs {
                f_frsize: 4096,
                f_blocks: 1000,
                f_bfree,
                f_bavail,
                f_files: 10,
                f_ffree: files,
                ..about
            };
            [true, false].map(|root| lack(&about, root).is_some())
        };
        assert_eq!(with(256, 0, 1), [false, false]);
        assert_eq!(with(255, 0, 1), [true, true]);
        assert_eq!(with(0, 256, 1), [false, true], "the rest is for root");
        assert_eq!(with(256, 0, 0), [true, true], "no file can be made");
        let uncounted = StatVfs { f_blocks: 0, f_bfree: 0, f_files: 0, f_ffree: 0, ..about };
        assert_eq!(lack(&uncounted, true), None);
    }
}
