//! The host's policy for VM specs: `policy.toml`, beside the agent's settings.
//!
//! A spec comes with its VM from another host, and QEMU does what it says. The policy is this
//! host's own word on it: which programs run, which folders are reached, and which kinds of further
//! arguments are taken. It is asked for every VM that would start here, whoever sent the spec. On a
//! host without that file its defaults are advice: a spec that goes beyond them gets a warning.

mod breach;
mod judge;
mod kind;
mod paths;

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use futures::future::join_all;
use rackferry_text::file;
use rustix::fs::{Mode, OFlags};
use serde::Deserialize;

pub use breach::Breach;
pub use kind::Kind;
pub(crate) use paths::{folder_beneath, inside, open_beneath};

use crate::host::storage::{STORAGE_LIMIT, Storage, StorageError, real};
use crate::spec::{Qemu, VmSpec};
use judge::Judge;

/// Name of the file, in the folder of the agent's settings.
pub const FILE: &str = "policy.toml";
/// Most bytes of the file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// What specs may have on this host.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Policy {
    /// QEMUs that specs may name, beside the agent's own (`qemu.binary`).
    pub binaries: Vec<PathBuf>,
    /// Folders, files and devices that specs may name.
    pub paths: Vec<PathBuf>,
    /// Tap devices that specs may name; `*` at the end stands for any rest.
    pub taps: Vec<String>,
    /// Kinds of further arguments (`extra_args`).
    pub extra_args: Vec<Kind>,
    /// QEMU runs under its seccomp sandbox: it starts no programs and changes no privileges.
    pub sandbox: bool,
    /// Domains of libvirt may come, although their XML can have more than is judged here.
    pub domains: bool,
    /// The host has the file: what it does not allow is refused.
    #[serde(skip)]
    pub is_enforced: bool,
}

impl Default for Policy {
    /// Programs of the distribution, folders in which VMs usually lie and nothing of the host does,
    /// any tap device, no further arguments.
    fn default() -> Self {
        Self {
            binaries: vec!["/usr/bin/qemu-system-x86_64".into()],
            paths: ["/srv", "/mnt", "/var/lib/libvirt/images"].map(PathBuf::from).to_vec(),
            taps: vec!["*".to_owned()],
            extra_args: Vec::new(),
            sandbox: true,
            domains: false,
            is_enforced: true,
        }
    }
}

impl Policy {
    /// Reads the file beside the agent's settings; if there is none, the defaults, which nothing
    /// enforces.
    pub fn beside(settings: &Path) -> anyhow::Result<Self> {
        let path = settings.with_file_name(FILE);
        let policy = || format!("policy in {}", path.display());
        match file::read(&path, FILE_BYTES_MAX) {
            Ok(text) => Self::parse(&text).with_context(policy),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Ok(Self { is_enforced: false, ..Self::default() })
            }
            Err(error) => Err(error).with_context(policy),
        }
    }

    /// Reads the text of a policy file.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let policy: Self = toml::from_str(text)?;
        for path in policy.paths.iter().chain(&policy.binaries) {
            anyhow::ensure!(
                path.is_absolute() && paths::is_straight(path),
                "{} is not an absolute path without \"..\"",
                path.display()
            );
        }
        for tap in &policy.taps {
            let name = tap.strip_suffix('*').unwrap_or(tap);
            anyhow::ensure!(
                !tap.is_empty() && !name.contains('*'),
                "{tap:?} is not the name of a tap device, or the beginning of one followed by \"*\""
            );
        }
        Ok(policy)
    }

    /// Whether specs may name this tap device.
    fn has_tap(&self, tap: &str) -> bool {
        self.taps.iter().any(|known| match known.strip_suffix('*') {
            Some(begin) => tap.starts_with(begin),
            None => tap == known,
        })
    }

    /// The policy for firmware: that may lie where distributions have it, too.
    #[must_use]
    pub fn for_firmware(&self) -> Self {
        let mut policy = self.clone();
        policy.paths.push(judge::FIRMWARE.into());
        policy
    }

    /// Opens a file that a spec names, as the policy sees it now: a link that was made since the
    /// policy was asked leads nowhere. `mode` is that of a file that is made. Blocks.
    pub fn open(&self, path: &Path, flags: OFlags, mode: Mode) -> io::Result<File> {
        paths::open_straight(&self.leads_to(path)?, flags, mode)
    }

    /// Opens the folder of a file that a spec names, and says by which name the file lies there, or
    /// will: sockets are made by name. As [`Policy::open`].
    pub fn open_folder(&self, path: &Path) -> io::Result<(File, OsString)> {
        let real = self.leads_to(path)?;
        let (folder, name) = paths::parted(&real)?;
        Ok((paths::open_straight(folder, paths::FOLDER, Mode::empty())?, name))
    }

    fn leads_to(&self, path: &Path) -> io::Result<PathBuf> {
        let leads =
            if self.is_enforced { paths::inside(&self.paths, path, real) } else { real(path) };
        leads.ok_or_else(|| {
            let why = "it is no longer in a folder that this host's policy allows";
            io::Error::new(io::ErrorKind::PermissionDenied, why)
        })
    }

    /// What the policy, if it is enforced, has against a disk that no spec names: a volume of a
    /// pool, or the base of a copy. Cancel safe.
    pub async fn breach_of_disk(
        &self,
        path: &Path,
        storage: &Storage,
    ) -> Result<Option<Breach>, StorageError> {
        if !self.is_enforced {
            return Ok(None);
        }
        let folders = self.paths.clone();
        let judge = move |path: &Path| {
            let is_outside = paths::inside(&folders, path, real).is_none();
            Ok(is_outside.then(|| Breach::outside("disk.path", path, &folders, real)))
        };
        storage.ask_within(STORAGE_LIMIT, path, judge).await
    }

    /// Everything of a spec that this host does not let it have; `own` is the agent's QEMU. Where
    /// its paths lead is looked up first, in storage that may not answer. Cancel safe.
    pub async fn breaches(
        &self,
        spec: &VmSpec,
        own: &Qemu,
        storage: &Storage,
    ) -> Result<Vec<Breach>, Unseen> {
        let looks = judge::paths(self, spec, own).into_iter().map(async |path| {
            match storage.real(&path).await {
                Ok(real) => Ok((path, real)),
                Err(error) => Err(Unseen { path, error }),
            }
        });
        // All of them: what is not waited for is not known to hang.
        let mut real: HashMap<_, _> =
            join_all(looks).await.into_iter().collect::<Result<_, _>>()?;
        let judge = |real: &HashMap<PathBuf, Option<PathBuf>>| {
            let look = |path: &Path| real.get(path).cloned().flatten();
            Judge { policy: self, real: &look }.breaches(spec, own)
        };
        let breaches = judge(&real);
        if !breaches.iter().any(|breach| matches!(breach, Breach::Link { .. })) {
            return Ok(breaches);
        }
        // A link may lead into another folder that is allowed by the name of a link. One that does
        // not answer counts by its name.
        let folders = self
            .paths
            .iter()
            .map(async |folder| (folder.clone(), storage.real(folder).await.ok().flatten()));
        real.extend(join_all(folders).await);
        Ok(judge(&real))
    }
}

/// A path of a spec that cannot be looked at.
#[derive(Debug, thiserror::Error)]
#[error("{}: {error}", path.display())]
pub struct Unseen {
    pub path: PathBuf,
    #[source]
    pub error: StorageError,
}

#[cfg(test)]
mod tests;
