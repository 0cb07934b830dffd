//! The releases of libvirt that the lab can run, and where their programs are.

use std::path::PathBuf;
use std::process::Command;

use super::untouched;
use crate::image;
use crate::procs::MARK;

/// A release of libvirt that the lab has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// Debian 12's, which `cargo xtask setup` installs.
    V9_0,
    /// From bookworm-backports, in the cache folder.
    V11_3,
    /// Debian 12's as [`MODULAR`] daemons, each started by the first connection to its socket.
    Modular,
    /// Debian 12's on an [`untouched`] host.
    Untouched,
}

impl Default for Release {
    fn default() -> Self {
        match std::env::var("RACKFERRY_LIBVIRT").as_deref() {
            _ if std::env::var_os(untouched::VARIABLE).is_some() => Self::Untouched,
            Ok("11.3") => Self::V11_3,
            Ok("9.0") | Err(_) => Self::V9_0,
            Ok(other) => panic!("the lab has no libvirt {other}: take 9.0 or 11.3"),
        }
    }
}

/// The modular daemons that domains need; the one for QEMU first.
pub const MODULAR: [&str; 4] = ["virtqemud", "virtnetworkd", "virtstoraged", "virtsecretd"];

impl Release {
    /// Where its packages are unpacked.
    pub fn root(self) -> PathBuf {
        match self {
            Self::V9_0 | Self::Modular => PathBuf::from("/"),
            Self::Untouched => image::hypervisor_root(),
            Self::V11_3 => image::cache().join("libvirt-11.3"),
        }
    }

    /// The program of this release's daemon.
    pub fn program(self) -> PathBuf {
        match self {
            Self::Modular => image::cache().join("libvirt-modular").join(MODULAR[0]),
            _ => self.root().join("usr/sbin/libvirtd"),
        }
    }
}

/// Listens for a modular daemon as systemd does, and becomes that daemon with the first connection.
pub(super) fn activator(daemon: &str) -> Command {
    let mut command = Command::new("systemd-socket-activate");
    command.args([
        format!("--listen=/run/libvirt/{daemon}-sock"),
        format!("--fdname={daemon}.socket"),
    ]);
    command.arg(format!("--setenv={MARK}")).arg(Release::Modular.program().with_file_name(daemon));
    command
}
