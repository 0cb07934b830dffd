//! Access to files as the user of a QEMU. Storage with `root_squash` treats root as nobody, so what
//! it denies the agent is tried again as QEMU's user, as libvirt does.

use std::ffi::CString;
use std::io::{self, ErrorKind};
use std::thread;

use nix::unistd::{self, Gid, Uid};
use parking_lot::{Mutex, MutexGuard};

use crate::host::user::User;

/// Most hosts have one.
const USERS_MAX: usize = 64;

/// The users of domains and attached VMs that the agent has met, the latest first. Like the agent's
/// own user they belong to the process, so that every look at a path has them.
static USERS: Mutex<Vec<User>> = Mutex::new(Vec::new());

fn users() -> MutexGuard<'static, Vec<User>> {
    USERS.lock()
}

/// A QEMU of this host runs as this user, or would.
pub fn note(user: User) {
    let mut users = users();
    users.retain(|known| *known != user);
    users.insert(0, user);
    users.truncate(USERS_MAX);
}

/// Makes a call as the agent, and if that is denied, as the users of QEMUs. Blocks.
pub fn permitted<T: Send>(call: impl Fn() -> io::Result<T> + Sync) -> io::Result<T> {
    let own = call();
    if !is_denied(&own) {
        return own;
    }
    let users = users().clone();
    let mut theirs = users.into_iter().map(|user| run_as(user, &call));
    theirs.find(|result| !is_denied(result)).unwrap_or(own)
}

pub fn is_denied<T>(result: &io::Result<T>) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

/// Makes a call with the rights to files that this user has; an agent that is not root keeps its
/// own. Blocks.
pub fn run_as<T: Send>(user: User, call: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    if !unistd::geteuid().is_root() {
        return call();
    }
    let groups = groups(user)?;
    // These calls change one thread, which ends afterwards.
    let work = || {
        rustix::thread::set_thread_groups(&groups)?;
        unistd::setfsgid(Gid::from_raw(user.gid));
        unistd::setfsuid(Uid::from_raw(user.uid));
        call()
    };
    thread::scope(|scope| {
        let worker = thread::Builder::new().name("storage".to_owned()).spawn_scoped(scope, work)?;
        worker.join().unwrap_or_else(|_| Err(io::Error::other("its thread ended")))
    })
}

/// Makes a call with the agent's own rights to files, also within [`run_as`]. Blocks.
pub fn as_agent<T: Send>(call: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    // An invalid ID changes nothing, and the call gives the present one.
    let is_own = unistd::setfsuid(Uid::from_raw(u32::MAX)) == unistd::geteuid();
    if is_own { call() } else { run_as(User { uid: 0, gid: 0 }, call) }
}

/// libvirt gives QEMU all groups of its user, also the primary one if it runs with another.
pub fn groups(user: User) -> io::Result<Vec<rustix::fs::Gid>> {
    let Some(known) = unistd::User::from_uid(Uid::from_raw(user.uid))? else {
        return Ok(Vec::new());
    };
    let groups = unistd::getgrouplist(&CString::new(known.name)?, known.gid)?;
    Ok(groups.into_iter().map(|gid| rustix::fs::Gid::from_raw(gid.as_raw())).collect())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, chown};

    use super::*;
    use crate::host::storage::{disk_identity, image, real};

    #[test]
    fn what_root_is_denied_is_read_as_the_user_of_qemu() {
        if !unistd::geteuid().is_root() {
            return rackferry_test_support::skip("only root acts as another user");
        }
        let (qemu, nobody) = (User { uid: 64_901, gid: 64_902 }, User { uid: 65_534, gid: 65_534 });
        let folder = tempfile::Builder::new().tempdir_in("/var/tmp").unwrap();
        let path = folder.path().join("a.img");
        fs::write(&path, "").unwrap();
        chown(folder.path(), None, Some(qemu.gid)).unwrap();
        chown(&path, Some(qemu.uid), None).unwrap();
        fs::set_permissions(folder.path(), Permissions::from_mode(0o750)).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        let squashed = || {
            let looks = || {
                let (opened, placed) = (image::open(&path), disk_identity::place(&path));
                let new = real(&folder.path().join("new.img"));
                Ok([opened.is_ok(), placed.is_ok(), real(&path).is_some(), new.is_some()])
            };
            run_as(nobody, looks).unwrap()
        };
        assert_eq!(squashed(), [false; 4]);
        note(qemu);
        note(User { uid: 64_903, gid: 64_903 });
        assert_eq!(squashed(), [true; 4]);
        fs::write(folder.path().join("by root"), "").unwrap();
    }

    #[test]
    fn a_user_keeps_its_primary_group_beside_that_of_qemu() {
        let all = groups(User { uid: 0, gid: 64_902 }).unwrap();
        assert!(all.contains(&rustix::fs::Gid::from_raw(0)), "{all:?}");
    }
}
