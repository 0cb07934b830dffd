//! Reads images on storage servers: Ceph, iSCSI and NBD (decision 183). Child processes do that as
//! QEMU's user, so the agent links no library of theirs and can end one that hangs.

pub mod iscsi;
mod layers;
mod options;
pub mod rbd;
mod reader;

use std::io::{self, Write};
use std::os::unix::fs::fchown;
use std::process::Stdio;
use std::{env, fmt};

use base64::prelude::{BASE64_STANDARD, Engine};
use tokio::process::Command;

use super::users;
use crate::host::user::User;
pub use layers::{Layer, storage_of};
pub use reader::{OpenError, Reader};

/// What QEMU would open an image with.
#[derive(Clone)]
pub struct Login {
    /// The user that QEMU runs as.
    pub user: User,
    /// Ceph's key or iSCSI's password. Without it, Ceph's programs look for a keyring.
    pub key: Option<Vec<u8>>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}

impl Login {
    /// The longest key. It fits into any pipe, so writing it never blocks.
    const KEY_BYTES: usize = 2048;

    /// A program that finds the key, in Base64, on its standard input. That is a pipe, because
    /// every user can read arguments, and a file would outlast a killed agent.
    fn command(&self, program: &str) -> io::Result<Command> {
        let key = self.key.as_deref().unwrap_or_default();
        if key.len() > Self::KEY_BYTES {
            return Err(io::Error::other("its secret is too long"));
        }
        let (input, mut feed) = io::pipe()?;
        feed.write_all(BASE64_STANDARD.encode(key).as_bytes())?;
        // QEMU opens its standard input again, by its path.
        fchown(&input, Some(self.user.uid), None)?;
        let mut command = as_user(self.user, program)?;
        command.current_dir("/").stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }
}

/// QEMU has all groups of its user, and one of them may be for Ceph's files. [`Command`] gives a child
/// only one, so `setpriv` starts the program.
fn as_user(user: User, program: &str) -> io::Result<Command> {
    let others = users::groups(user)?.into_iter().map(|group| format!(",{}", group.as_raw()));
    let (User { uid, gid }, others) = (user, String::from_iter(others));
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={uid}"), format!("--regid={gid}")]);
    command.arg(format!("--groups={gid}{others}")).arg(program);
    Ok(command)
}

fn is_installed(program: &str) -> bool {
    let folders = env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    env::split_paths(&folders).any(|folder| folder.join(program).is_file())
}
