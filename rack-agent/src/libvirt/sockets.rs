//! The sockets by which the streams of domains pass the agent. Their folder, names and label are
//! those that libvirt's rules for AppArmor and SELinux admit.

use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown, lchown};
use std::path::{Path, PathBuf};
use std::{fs, io, thread};

use nix::unistd::User;
use rackferry_libvirt::wire::Domain;
use rackferry_migrator::socket::StreamSocket;
use tokio::net::UnixListener;

use super::OF_QEMU;
use crate::metrics::Fallback;
use crate::vm::identity::uuid;
use crate::vm::state_dir::remove_if_there;

const FOLDER: &str = "/run/libvirt/qemu/rackferry";
/// The longest name of a domain with which the kernel takes the path of a socket.
const NAME_MAX: usize = 57;
/// Exists while SELinux is on.
const SELINUX: &str = "/sys/fs/selinux/enforce";
/// The label of the sockets that a thread creates from now on.
const NEXT_LABEL: &str = "/proc/thread-self/attr/sockcreate";
/// Every domain may connect to sockets of these types. Red Hat's policy has the first; Debian's has
/// only that of libvirt's own sockets.
const LABELS: [&str; 2] = ["system_u:system_r:svirt_socket_t:s0", "system_u:system_r:virtd_t:s0"];

pub(super) fn has_selinux() -> bool {
    Path::new(SELINUX).exists()
}

/// AppArmor lets a domain use the sockets that end in its name.
fn path(kind: char, domain: &Domain) -> PathBuf {
    let name = if domain.name.len() <= NAME_MAX { domain.name.clone() } else { uuid(domain) };
    folder(domain).join(format!("{kind}.tunnelmigrate.dest.{name}"))
}

fn folder(domain: &Domain) -> PathBuf {
    Some(own_folder(domain)).filter(|own| own.exists()).unwrap_or_else(|| FOLDER.into())
}

/// For a domain with a user of its own. No longer than [`FOLDER`].
fn own_folder(domain: &Domain) -> PathBuf {
    Path::new(FOLDER).with_file_name(format!("rf{}", &blake3::hash(&domain.uuid).to_hex()[..7]))
}

/// Where the QEMU of a domain that arrives listens for its stream.
pub(super) fn arrival(domain: &Domain) -> PathBuf {
    path('m', domain)
}

/// Where the agent listens for the stream of a domain that leaves.
pub(super) fn departure(domain: &Domain) -> PathBuf {
    path('s', domain)
}

/// What the contents of a domain's disks go through: at the target its QEMU listens there, at the
/// source the agent.
#[must_use]
pub fn disk_socket(domain: &Domain) -> PathBuf {
    path('d', domain)
}

/// [`disk_socket`], for the mirrors of a protected domain.
pub fn mirror_socket(domain: &Domain) -> io::Result<StreamSocket> {
    let uid = Some(fs::metadata(folder(domain))?.uid());
    Ok(StreamSocket { uid, ..StreamSocket::shared(disk_socket(domain)) })
}

/// Clears the way for the QEMU of a domain that arrives. Gives the socket of its stream.
pub fn make_way(domain: &Domain, xml: &str) -> io::Result<PathBuf> {
    make_folder(domain, xml)?;
    remove_if_there(&disk_socket(domain))?;
    remove_if_there(&arrival(domain))?;
    Ok(arrival(domain))
}

/// Listens for the QEMU of a domain whose disks are copied.
pub fn listen_for_disks(domain: &Domain) -> io::Result<UnixListener> {
    listen(domain, &disk_socket(domain))
}

pub(super) fn listen(domain: &Domain, socket: &Path) -> io::Result<UnixListener> {
    let uid = fs::metadata(folder(domain))?.uid();
    remove_if_there(socket)?;
    let bind = || std::os::unix::net::UnixListener::bind(socket);
    let labelled = || {
        // Not `fs::write`: SELinux audits the attempt to create the file.
        let set = |label: &str| {
            fs::File::options().write(true).open(NEXT_LABEL)?.write_all(label.as_bytes())
        };
        if let Err(error) = set(LABELS[0]).or_else(|_| set(LABELS[1])) {
            Fallback::SocketLabel.report(&domain.name, error);
        }
        bind()
    };
    let listener = if has_selinux() {
        // The label ends with the thread.
        let bound = thread::scope(|scope| scope.spawn(labelled).join());
        bound.unwrap_or_else(|_| Err(io::Error::other("the socket's thread has panicked")))?
    } else {
        bind()?
    };
    lchown(socket, Some(uid), None)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Makes the folder of a domain's sockets, for the user of its QEMU alone. To be done before their
/// paths are used.
pub fn make_folder(domain: &Domain, xml: &str) -> io::Result<()> {
    let own = own_folder(domain);
    let (folder, uid) = match rackferry_libvirt::identity::user(xml) {
        Some(user) => (own, uid_of(&user)?),
        None => {
            if own.exists() {
                fs::remove_dir_all(own)?;
            }
            (FOLDER.into(), fs::metadata(OF_QEMU)?.uid())
        }
    };
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
    chown(folder, Some(uid), None)
}

/// As libvirt reads it: a name first, unless it begins with `+`.
pub(super) fn uid_of(user: &str) -> io::Result<u32> {
    let named = if user.starts_with('+') { None } else { User::from_name(user)? };
    let uid = named.map(|user| user.uid.as_raw()).or_else(|| user.parse().ok());
    uid.ok_or_else(|| io::Error::other(format!("this host has no user {user}: create it")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_gives_a_path_that_the_kernel_takes() {
        for length in [1, NAME_MAX, NAME_MAX + 1, 250] {
            let domain = Domain::new("x".repeat(length), [7; 16]);
            let socket = departure(&domain);
            assert!(socket.as_os_str().len() <= 107, "{length}");
            assert_eq!(socket.to_str().unwrap().ends_with(&domain.name), length <= NAME_MAX);
        }
    }
}
