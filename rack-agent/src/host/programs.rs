//! The QEMU programs of this host: their versions and machine types.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use tokio::process::Command;

use super::qemu_probe::Probes;
use super::storage::Storage;
use super::user::{QemuUids, User};

/// What a QEMU program says of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    /// As in `7.2.22`.
    pub version: String,
    /// Machine types, aliases among them.
    pub machines: BTreeSet<String>,
}

/// What programs have said: a QEMU takes a tenth of a second of CPU to say it.
#[derive(Debug)]
pub struct Programs {
    /// What they run as when they are asked.
    user: Option<User>,
    probes: Probes<PathBuf, Program>,
}

impl Programs {
    /// None are known yet.
    pub fn new(uids: QemuUids) -> Self {
        let user = uids.in_force().map(|range| range.of_questions(false));
        Self { user, probes: Probes::default() }
    }

    /// What a program says of itself. Cancel safe.
    pub async fn get(&self, storage: &Storage, binary: &Path) -> Result<Arc<Program>> {
        let question = binary.to_owned();
        let ask = Program::ask(question.clone(), self.user);
        self.probes.get(storage, binary, &question, ask).await
    }
}

impl Program {
    /// From 11.0 on QEMU always names its threads, and from 11.2 on it refuses the option.
    pub fn needs_debug_threads(&self) -> bool {
        let major = self.version.split('.').next().and_then(|major| major.parse::<u32>().ok());
        major.is_some_and(|major| major < 11)
    }

    async fn ask(binary: PathBuf, user: Option<User>) -> Result<Self> {
        let version = version(&run(&binary, &["--version"], user).await?)
            .with_context(|| format!("{} does not report its version", binary.display()))?;
        let machines = machines(&run(&binary, &["-machine", "help"], user).await?);
        Ok(Self { version, machines })
    }
}

async fn run(binary: &Path, arguments: &[&str], user: Option<User>) -> Result<String> {
    let name = || format!("{} {}", binary.display(), arguments.join(" "));
    let mut command = Command::new(binary);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    if let Some(User { uid, gid }) = user {
        command.uid(uid).gid(gid);
    }
    let output =
        command.output().await.with_context(|| format!("cannot start {}", binary.display()))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}: {}: {}", name(), output.status, said.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn version(said: &str) -> Option<String> {
    let (_, rest) = said.split_once("version ")?;
    Some(rest.split_whitespace().next()?.to_owned())
}

fn machines(said: &str) -> BTreeSet<String> {
    // The first line is a title.
    said.lines().skip(1).filter_map(|line| line.split_whitespace().next()).map(Into::into).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_qemu_says_what_it_is() {
        let said = "QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7+deb12u18)\nCopyright (c) ...";
        assert_eq!(version(said).as_deref(), Some("7.2.22"));
        assert_eq!(version("no such thing"), None);
        let said = "Supported machines are:\nmicrovm    microvm (i386)\npc    Standard PC (alias of \
                    pc-i440fx-7.2)\npc-q35-7.2   Standard PC (Q35 + ICH9, 2009)\n";
        let names: Vec<String> = machines(said).into_iter().collect();
        assert_eq!(names, ["microvm", "pc", "pc-q35-7.2"]);
    }

    #[tokio::test]
    async fn a_program_is_asked_as_a_user_without_rights() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let binary = folder.path().join("qemu");
        rackferry_test_support::write_script(&binary, "echo version $(id -u)/$(id -G)");
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let programs = Programs::new(QemuUids::default());
        let program = programs.get(&Storage::default(), &binary).await.unwrap();
        let user = match QemuUids::default().in_force() {
            Some(_) => "1900065535/1900065535".to_owned(),
            None => run(&binary, &[], None).await.unwrap()["version ".len()..].trim().to_owned(),
        };
        assert_eq!(program.version, user.split(' ').next().unwrap());
    }
}
