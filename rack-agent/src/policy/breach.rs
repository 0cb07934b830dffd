use std::path::{Path, PathBuf};

use super::{FILE, paths};
use crate::spec::arguments;

/// Something of a spec that the host's policy does not allow.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Breach {
    /// A QEMU that is not on the list.
    #[error("this host's policy does not allow the QEMU {}", binary.display())]
    Binary {
        /// The program.
        binary: PathBuf,
    },
    /// A file, folder or device outside of the folders, or a path that leads out of them.
    #[error("this host's policy does not allow {what} = {}", path.display())]
    Path {
        /// The field of the spec.
        what: &'static str,
        path: PathBuf,
    },
    /// A path in one of the folders that a symbolic link leads out of.
    #[error("this host's policy does not allow {what} = {}: {}", path.display(), leads(target.as_deref()))]
    Link {
        what: &'static str,
        path: PathBuf,
        /// None if it cannot be followed to its end.
        target: Option<PathBuf>,
    },
    /// A tap device that is not on the list: it may lead into another network.
    #[error("this host's policy does not allow the tap device {tap}")]
    Tap { tap: String },
    /// A domain of libvirt.
    #[error(
        "this host's policy does not allow domains of libvirt: it cannot judge all devices that their XML may have"
    )]
    Domain,
    /// An option of a kind that is not on the list.
    #[error("this host's policy does not allow {kind} in extra_args")]
    Kind {
        /// The option and its kind, as the list has them.
        kind: String,
    },
    /// An option that no policy can allow.
    #[error(
        "-{option} in extra_args is refused: the agent sets it itself, or it would bypass the host's policy"
    )]
    Never { option: String },
    /// A value that QEMU would run as a program.
    #[error("{key} of -{option} in extra_args is refused: QEMU would execute it")]
    Program { option: String, key: String },
    /// An argument that is neither keys with values nor JSON.
    #[error("the argument of -{option} in extra_args cannot be read")]
    Unread { option: String },
    /// A command line that cannot be read.
    #[error(transparent)]
    Line(#[from] arguments::Unread),
}

fn leads(target: Option<&Path>) -> String {
    match target {
        Some(target) => format!("a symbolic link leads from there to {}", target.display()),
        None => "it has a broken symbolic link, or a folder that cannot be entered".to_owned(),
    }
}

impl Breach {
    /// Why a path is not [`paths::inside`] the folders. Asks `real` for no further path.
    pub(super) fn outside(
        what: &'static str,
        path: &Path,
        folders: &[PathBuf],
        real: impl Fn(&Path) -> Option<PathBuf>,
    ) -> Self {
        if paths::is_straight(path) && folders.iter().any(|folder| path.starts_with(folder)) {
            Self::Link { what, path: path.to_owned(), target: real(path) }
        } else {
            Self::path(what, path)
        }
    }

    pub(super) fn path(what: &'static str, path: &Path) -> Self {
        Self::Path { what, path: path.to_owned() }
    }

    pub(super) fn kind(option: &str, kind: Option<&str>) -> Self {
        let kind = kind.map_or_else(|| format!("-{option}"), |kind| format!("-{option} {kind}"));
        Self::Kind { kind }
    }

    /// Whether QEMU itself reaches for it: disks, files to boot from, the serial port and taps are
    /// opened by the agent.
    #[must_use]
    pub fn is_reached_by_qemu(&self) -> bool {
        const OPENED: [&str; 6] =
            ["disk.path", "boot.kernel", "boot.initrd", "uefi.code", "uefi.vars", "serial"];
        match self {
            Self::Tap { .. } => false,
            Self::Path { what, .. } | Self::Link { what, .. } => !OPENED.contains(what),
            _ => true,
        }
    }

    /// The text of the breach on a host without a policy, where it is allowed.
    #[must_use]
    pub fn without_policy(&self) -> String {
        format!("only a warning, as this host has no {FILE}; with its defaults: {self}")
    }

    /// What to do about it.
    #[must_use]
    pub fn fix(&self) -> String {
        let list = match self {
            Self::Binary { .. } => "binaries",
            Self::Path { what: "disk.path", path } if !paths::is_straight(path) => {
                return "name the file without `..`, which no policy.toml can allow. If an overlay's \
                        header has that name, shut off its VMs and give it the same file's absolute \
                        path: qemu-img rebase -u -F FORMAT -b PATH OVERLAY"
                    .to_owned();
            }
            Self::Path { .. } => "paths",
            Self::Tap { .. } => "taps",
            Self::Kind { .. } => "extra_args",
            Self::Link { .. } => {
                return "if the VM needs it, add the link's target to paths in this host's \
                        policy.toml and restart the agent; otherwise find out who made the link"
                    .to_owned();
            }
            Self::Domain => {
                return "if no host of the site may be in foreign hands, add domains = true to this host's policy.toml \
                        (beside agent.toml) and restart the agent"
                    .to_owned();
            }
            _ => return "remove it from the VM's spec, and find out who added it".to_owned(),
        };
        format!(
            "if the VM needs it, add it to {list} in this host's policy.toml (beside agent.toml) and restart the \
             agent; otherwise find out who changed the spec"
        )
    }
}
