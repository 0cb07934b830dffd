//! A daemon's protection from the OOM killer, which the programs that it starts must not inherit.

use std::sync::LazyLock;
use std::{fs, io};

use parking_lot::Mutex;
use tracing::warn;

const OWN: &str = "/proc/self/oom_score_adj";

/// This process's adjustment, if it is negative.
static PROTECTION: LazyLock<Option<String>> = LazyLock::new(|| {
    let own = fs::read_to_string(OWN).inspect_err(|error| warn!(%error, "cannot read {OWN}"));
    own.ok().filter(|own| own.starts_with('-'))
});

/// Sets the adjustment of a process to 0, if it has inherited the daemon's.
pub fn unprotect(pid: u32) -> io::Result<()> {
    let path = format!("/proc/{pid}/oom_score_adj");
    match &*PROTECTION {
        Some(own) if *own == fs::read_to_string(&path)? => fs::write(path, "0"),
        _ => Ok(()),
    }
}

/// Gives up the protection while a program is started. [`unprotect`] would come too late for a
/// script's first children.
pub(crate) fn unprotected<T>(spawn: impl FnOnce() -> T) -> T {
    static SPAWNING: Mutex<()> = Mutex::new(());
    let Some(own) = &*PROTECTION else { return spawn() };
    let set = |value: &str| {
        fs::write(OWN, value).unwrap_or_else(|error| warn!(%error, value, "cannot write {OWN}"));
    };
    let _alone = SPAWNING.lock();
    set("0");
    let spawned = spawn();
    set(own);
    spawned
}
