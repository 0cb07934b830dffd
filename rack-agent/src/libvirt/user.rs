//! The user that libvirt runs a domain's QEMU as.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::Group;
use rackferry_libvirt::identity::{running_user_and_group, user_and_group};

use super::sockets::uid_of;
use super::{OF_QEMU, qemu_conf};
use crate::host::files::unless_missing;
use crate::host::storage::users;
use crate::host::user::User;

/// The domain's own one, or else libvirt's usual one.
pub(super) fn user_of(xml: &str) -> io::Result<User> {
    match user_and_group(xml) {
        Some((user, group)) => Ok(User { uid: uid_of(&user)?, gid: gid_of(&group)? }),
        None => fs::metadata(OF_QEMU).map(|about| User { uid: about.uid(), gid: about.gid() }),
    }
}

/// The one that a domain of this host runs as. A libvirt in a container has no folder on the host
/// that would tell it.
pub(super) fn of_running(xml: &str) -> io::Result<User> {
    match running_user_and_group(xml) {
        Some((user, group)) => Ok(User { uid: uid_of(&user)?, gid: gid_of(&group)? }),
        None => user_of(xml),
    }
}

/// libvirt's usual one; none on a host without libvirt.
pub(super) fn usual() -> io::Result<Option<User>> {
    unless_missing(user_of(""))
}

/// Lets the agent look at files as that user. A host without it says so when a check needs it.
pub fn note_user(xml: &str) {
    user_of(xml).into_iter().for_each(users::note);
}

/// Whether the domain's QEMU will be able to open an image. Blocks.
pub fn may_open(xml: &str, path: &Path, is_written: bool) -> io::Result<()> {
    let user = user_of(xml)?;
    let open = || File::options().read(true).write(is_written).open(path).map(drop);
    let mut opened = users::run_as(user, open);
    // libvirt gives QEMU's user the file, if root may do that, but not its folders. Devices get
    // nodes of their own.
    if users::is_denied(&opened) && open().is_ok() {
        let is_given = !qemu_conf::has("dynamic_ownership", "0")
            && users::run_as(user, || fs::metadata(path)).is_ok();
        if is_given || !fs::metadata(path)?.is_file() {
            opened = Ok(());
        }
    }
    let User { uid, gid } = user;
    opened.map_err(|error| {
        io::Error::new(error.kind(), format!("as QEMU's user {uid}:{gid}: {error}"))
    })
}

/// As [`uid_of`].
fn gid_of(group: &str) -> io::Result<u32> {
    let named = if group.starts_with('+') { None } else { Group::from_name(group)? };
    let gid = named.map(|group| group.gid.as_raw()).or_else(|| group.parse().ok());
    gid.ok_or_else(|| io::Error::other(format!("this host has no group {group}: create it")))
}
