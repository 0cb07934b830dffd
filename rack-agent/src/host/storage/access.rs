//! The owner and mode of an image, in terms that hold on a host with other uids.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};

use anyhow::{Context, Result};
use nix::unistd::{self, Group};
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::host::user::User;

/// The owner that libvirt restores when the domain ends, as `+UID:+GID`.
const REMEMBERED: &str = "trusted.libvirt.security.dac";
const ACL: &str = "system.posix_acl_access";
/// `XATTR_SIZE_MAX`.
const ATTRIBUTE_BYTES: usize = 64 << 10;
const GROUP_BITS: u32 = 0o070;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    user: Account,
    group: Account,
    mode: u32,
}

/// A user or a group. Its number may be somebody else's on the target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Account {
    /// The one that libvirt runs QEMUs as; distributions name it differently. Without libvirt the
    /// agent's, which opens the images for QEMU.
    Qemu,
    Named(String),
    Nameless,
}

impl Account {
    fn new(id: u32, qemu: Option<u32>, name: Option<String>) -> Self {
        if id != 0 && Some(id) == qemu {
            Self::Qemu
        } else {
            name.map_or(Self::Nameless, Self::Named)
        }
    }

    fn id(
        &self,
        qemu: Option<u32>,
        find: fn(&str) -> io::Result<Option<u32>>,
    ) -> io::Result<Option<u32>> {
        match self {
            Self::Qemu => Ok(qemu),
            Self::Named(name) => find(name),
            Self::Nameless => Ok(None),
        }
    }
}

impl Access {
    /// Adds to `lost` what no copy will have. Blocks.
    pub fn of(image: &File, qemu: Option<User>, lost: &mut Vec<String>) -> Result<Self> {
        let about = image.metadata()?;
        let User { uid, gid } = match attribute(image, REMEMBERED)? {
            Some(label) => parse(&label).with_context(|| format!("its {REMEMBERED} is damaged"))?,
            None => User { uid: about.uid(), gid: about.gid() },
        };
        let user = unistd::User::from_uid(uid.into())?.map(|it| it.name);
        let user = Account::new(uid, qemu.map(|it| it.uid), user);
        let group = Group::from_gid(gid.into())?.map(|it| it.name);
        let group = Account::new(gid, qemu.map(|it| it.gid), group);
        if user == Account::Nameless || group == Account::Nameless {
            lost.push(format!("the nameless owner {uid}:{gid}"));
        }
        let mut mode = about.mode() & 0o777;
        if attribute(image, ACL)?.is_some() {
            // These bits are then the mask of the list, and not the rights of the group.
            mode &= !GROUP_BITS;
            lost.push("its ACL".to_owned());
        }
        if mode & !safe(mode) != 0 {
            lost.push(format!("the mode {mode:o}"));
        }
        Ok(Self { user, group, mode })
    }

    pub fn is_read_only(&self) -> bool {
        self.mode & 0o222 == 0
    }

    /// False if this host lacks the user or the group. Unless libvirt `relabels` the image, its
    /// present user stays, so that QEMU can open it. Blocks.
    pub fn apply(&self, image: &File, qemu: Option<User>, relabels: bool) -> io::Result<bool> {
        let find_user = |name: &str| Ok(unistd::User::from_name(name)?.map(|it| it.uid.as_raw()));
        let find_group = |name: &str| Ok(Group::from_name(name)?.map(|it| it.gid.as_raw()));
        let uid = self.user.id(qemu.map(|it| it.uid), find_user)?;
        let gid = self.group.id(qemu.map(|it| it.gid), find_group)?;
        fchown(image, uid.filter(|_| relabels), gid)?;
        let mut mode = safe(self.mode);
        if gid.is_none() {
            mode &= !GROUP_BITS;
        }
        image.set_permissions(Permissions::from_mode(mode))?;
        Ok((uid.is_some() || !relabels) && gid.is_some())
    }
}

/// The source chooses the contents, so a copy must never be a program, nor anybody's to change.
fn safe(mode: u32) -> u32 {
    mode & 0o664 | 0o600
}

/// What stands for QEMU's user in the [`Access`] of a VM without libvirt.
pub fn agent() -> User {
    User { uid: unistd::geteuid().as_raw(), gid: unistd::getegid().as_raw() }
}

/// Gives a copy on the same file system the access control lists of its image. Blocks.
pub(super) fn copy_lists(image: &File, copy: &File) -> io::Result<()> {
    for name in [ACL, "system.nfs4_acl"] {
        if let Some(list) = attribute(image, name)?
            && attribute(copy, name)?.as_ref() != Some(&list)
        {
            fsetxattr(copy, name, &list, XattrFlags::empty())?;
        }
    }
    Ok(())
}

fn attribute(image: &File, name: &str) -> io::Result<Option<Vec<u8>>> {
    let mut value = vec![0; ATTRIBUTE_BYTES];
    match fgetxattr(image, name, &mut value[..]) {
        Ok(length) => Ok(Some(value[..length].to_vec())),
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn parse(label: &[u8]) -> Option<User> {
    let (uid, gid) = str::from_utf8(label).ok()?.split_once(':')?;
    Some(User { uid: uid.parse().ok()?, gid: gid.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_no_program_and_no_other_group_gets_its_rights() {
        let image = tempfile::tempfile().unwrap();
        let about = image.metadata().unwrap();
        let qemu = Some(User { uid: about.uid(), gid: about.gid() });
        let apply = |group| {
            let access = Access { user: Account::Qemu, group, mode: 0o6770 };
            let is_whole = access.apply(&image, qemu, true).unwrap();
            (is_whole, image.metadata().unwrap().mode() & 0o7777)
        };
        assert_eq!(apply(Account::Qemu), (true, 0o660));
        assert_eq!(apply(Account::Named("no-such-group".to_owned())), (false, 0o600));
    }

    #[test]
    fn owners_are_read_as_libvirt_writes_them_and_root_stays_root() {
        assert_eq!(parse(b"+7:+0"), Some(User { uid: 7, gid: 0 }));
        assert_eq!(Account::new(7, Some(7), None), Account::Qemu);
        assert_eq!(Account::new(0, Some(0), Some("root".into())), Account::Named("root".into()));
    }
}
