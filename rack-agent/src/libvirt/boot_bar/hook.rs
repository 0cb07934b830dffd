//! The files of the hook. Each barred domain has a note with the boot in which that was written.
//! libvirt looks for hooks when it starts, so it needs no reload.

use std::fs::{self, Metadata, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use rustix::io::Errno;
use tempfile::NamedTempFile;

use crate::host::files::{names_in, unless_missing};
use crate::vm::state_dir::sync_dir;

pub(super) const HOOKS: &str = "/etc/libvirt/hooks";
const SELINUX: &str = "/sys/fs/selinux";
const SCRIPT: &str = include_str!("hook.sh");

/// Why another host may run a domain without anybody's command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::libvirt) enum Cause {
    /// It is the primary of a pair.
    Pair,
    /// An automatic recovery would restart it, and no lock would stop a second start.
    Restart,
}

impl Cause {
    fn suffix(self) -> &'static str {
        match self {
            Self::Pair => ".pair",
            Self::Restart => ".restart",
        }
    }
}

/// A domain's note.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::libvirt) struct Noted {
    /// libvirt's name of the domain.
    pub domain: String,
    pub cause: Cause,
    /// It is of an earlier boot, so the hook refuses the domain now.
    pub is_due: bool,
}

/// None also if somebody else's file or link is in the way. The script sees no note then either.
fn metadata(path: &Path) -> io::Result<Option<Metadata>> {
    match fs::metadata(path) {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOTDIR | Errno::LOOP)) => {
            Ok(None)
        }
        found => unless_missing(found),
    }
}

/// Only a regular file is a note or the script. Reading a named pipe would never end.
fn is_file(path: &Path) -> io::Result<bool> {
    Ok(metadata(path)?.is_some_and(|it| it.is_file()))
}

/// Only this switch of the policy is known to let libvirt run a script. A permissive SELinux may
/// enforce its policy after the next boot.
fn selinux_allows(selinux: &Path) -> bool {
    let switch = || fs::read_to_string(selinux.join("booleans/virt_hooks_unconfined"));
    !selinux.join("enforce").exists() || switch().is_ok_and(|it| it.starts_with('1'))
}

pub(super) struct Hooks {
    folder: PathBuf,
    /// libvirt starts no domain at all if it finds a hook that it may not run.
    may_run: bool,
}

impl Hooks {
    pub fn of_host() -> Self {
        Self { folder: HOOKS.into(), may_run: selinux_allows(SELINUX.as_ref()) }
    }

    fn script(&self) -> PathBuf {
        self.folder.join("qemu.d/rackferry")
    }

    /// They are not in the state directory, which may not be mounted yet when libvirt starts.
    fn notes(&self) -> PathBuf {
        self.folder.join("rackferry")
    }

    /// The names of the notes; none without their folder.
    fn names(&self) -> Result<Option<Vec<String>>> {
        let has_folder = metadata(&self.notes())?.is_some_and(|it| it.is_dir());
        Ok(has_folder.then(|| names_in(&self.notes())).transpose()?)
    }

    fn note(&self, domain: &str, cause: Cause) -> PathBuf {
        self.notes().join(format!("{domain}{}", cause.suffix()))
    }

    /// Bars a domain from the boot after this one on. Durable when this returns.
    pub fn set(&self, domain: &str, cause: Cause, boot: &str) -> Result<()> {
        ensure!(
            self.may_run,
            "SELinux may deny libvirt a hook; if its policy has that switch, run setsebool -P \
             virt_hooks_unconfined on"
        );
        let note = self.note(domain, cause);
        // A pair does not run in two boots, but its agent looks after it until it has ended.
        if cause == Cause::Restart || !is_file(&note)? {
            self.write(&note, &format!("{boot}\n"), 0o644)?;
        }
        self.write(&self.script(), SCRIPT, 0o755)
    }

    /// Leaves a file alone that has this text and these permissions.
    fn write(&self, file: &Path, text: &str, mode: u32) -> Result<()> {
        let is_fit = |it: Metadata| it.is_file() && it.permissions().mode() & mode == mode;
        if metadata(file)?.is_some_and(is_fit) && fs::read(file)? == text.as_bytes() {
            return Ok(());
        }
        let folder = file.parent().unwrap_or(&self.folder);
        fs::create_dir_all(folder)?;
        // libvirt would run an unfinished file in the folder of the script.
        let mut new = NamedTempFile::with_prefix_in(".rackferry-", &self.folder)?;
        new.write_all(text.as_bytes())?;
        new.as_file().set_permissions(Permissions::from_mode(mode))?;
        new.as_file().sync_all()?;
        // Linux runs no file that is open for writing.
        new.into_temp_path().persist(file)?;
        // Its folder, and the one above that, may be new.
        Ok(folder.ancestors().take(3).try_for_each(sync_dir)?)
    }

    /// Lets libvirt start a domain, unless it has a note for the other cause. Durable when this
    /// returns.
    pub fn lift(&self, domain: &str, cause: Cause) -> Result<()> {
        let note = self.note(domain, cause);
        // Most domains have none, and their folder may be read-only.
        if is_file(&note)? {
            fs::remove_file(note)?;
            sync_dir(&self.notes())?;
            // A hook without notes refuses nothing. The next review tries again, and reports.
            self.tidy().ok();
        }
        Ok(())
    }

    /// Removes the hook if libvirt may not run it, and once it has nothing to do, also if an
    /// operator has deleted the last note.
    pub fn tidy(&self) -> Result<()> {
        let is_idle = self.names()?.is_some_and(|names| names.is_empty());
        if (is_idle || !self.may_run) && is_file(&self.script())? {
            fs::remove_file(self.script())?;
        }
        if is_idle {
            fs::remove_dir(self.notes())?;
        }
        Ok(())
    }

    pub fn list(&self, boot: &str) -> Result<Vec<Noted>> {
        let mut all = Vec::new();
        for name in self.names()?.unwrap_or_default() {
            for cause in [Cause::Pair, Cause::Restart] {
                if let Some(domain) = name.strip_suffix(cause.suffix())
                    && is_file(&self.note(domain, cause))?
                    && let Some(text) = unless_missing(fs::read(self.note(domain, cause)))?
                {
                    let is_due = text.trim_ascii() != boot.as_bytes();
                    all.push(Noted { domain: domain.to_owned(), cause, is_due });
                }
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::host::boot_id;

    /// The script's message, if it refuses what libvirt is about to do.
    fn refusal(hooks: &Hooks, domain: &str, step: &str) -> Option<String> {
        let script = fs::read_to_string(hooks.script()).unwrap();
        let script = script.replace(HOOKS, hooks.folder.to_str().unwrap());
        let run = Command::new("sh").args(["-c", &script, "hook", domain, step]).output().unwrap();
        assert_eq!(run.stdout, b"", "libvirt would take that for the domain's XML");
        (!run.status.success()).then(|| String::from_utf8(run.stderr).unwrap())
    }

    #[test]
    fn the_hook_refuses_only_the_start_of_a_domain_that_was_noted_in_an_earlier_boot() {
        let folder = tempfile::tempdir().unwrap();
        let hooks = Hooks { folder: folder.path().join("hooks"), may_run: true };
        for cause in [Cause::Pair, Cause::Restart] {
            for domain in ["db", "-d b*$(x)'\""] {
                hooks.set(domain, cause, &boot_id().unwrap()).unwrap();
                assert_eq!(refusal(&hooks, domain, "prepare"), None);
                hooks.lift(domain, cause).unwrap();
                hooks.set(domain, cause, "earlier").unwrap();
                let why = refusal(&hooks, domain, "prepare").unwrap();
                assert!(why.trim_end().ends_with(hooks.note(domain, cause).to_str().unwrap()));
                assert_eq!(refusal(&hooks, domain, "reconnect"), None);
                assert_eq!(refusal(&hooks, "d", "prepare"), None);
                hooks.lift(domain, cause).unwrap();
            }
        }
    }

    #[test]
    fn only_the_note_of_a_restart_is_renewed_and_the_hook_goes_with_the_last_note() {
        let folder = tempfile::tempdir().unwrap();
        let hooks = Hooks { folder: folder.path().join("hooks"), may_run: true };
        assert_eq!(hooks.list("now").unwrap(), []);
        hooks.lift("db", Cause::Pair).unwrap();
        assert!(!hooks.folder.exists());
        for boot in ["earlier", "now"] {
            hooks.set("db", Cause::Pair, boot).unwrap();
            hooks.set("db.pair", Cause::Restart, boot).unwrap();
        }
        let mut all = hooks.list("now").unwrap();
        all.sort_by_key(|it| it.domain.clone());
        let noted = |domain: &str, cause, is_due| Noted { domain: domain.into(), cause, is_due };
        assert_eq!(all, [noted("db", Cause::Pair, true), noted("db.pair", Cause::Restart, false)]);
        hooks.lift("db", Cause::Pair).unwrap();
        assert!(hooks.script().exists());
        fs::remove_file(hooks.note("db.pair", Cause::Restart)).unwrap();
        hooks.tidy().unwrap();
        assert!(!hooks.script().exists() && !hooks.notes().exists());
    }

    #[test]
    fn a_file_that_is_in_the_way_is_left_alone_and_stops_only_new_notes() {
        for name in [
            "hooks",
            "hooks/rackferry",
            "hooks/rackferry/db.pair/file",
            "hooks/qemu.d",
            "hooks/qemu.d/rackferry/file",
        ] {
            let folder = tempfile::tempdir().unwrap();
            let hooks = Hooks { folder: folder.path().join("hooks"), may_run: true };
            let file = folder.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, "of the operator").unwrap();
            assert!(hooks.set("db", Cause::Pair, "now").is_err(), "{name}");
            hooks.lift("db", Cause::Pair).expect(name);
            hooks.tidy().expect(name);
            assert_eq!(hooks.list("now").expect(name), []);
            assert_eq!(fs::read_to_string(file).unwrap(), "of the operator");
        }
    }

    #[test]
    fn a_folder_that_cannot_be_removed_stops_no_lift() {
        let folder = tempfile::tempdir().unwrap();
        let hooks = Hooks { folder: folder.path().to_owned(), may_run: true };
        fs::create_dir(folder.path().join("elsewhere")).unwrap();
        std::os::unix::fs::symlink("elsewhere", hooks.notes()).unwrap();
        hooks.set("db", Cause::Pair, "now").unwrap();
        hooks.lift("db", Cause::Pair).unwrap();
        assert_eq!(hooks.list("now").unwrap(), []);
        assert!(hooks.tidy().is_err() && !hooks.script().exists());
    }

    #[test]
    fn what_is_no_file_is_no_note_and_bars_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let hooks = Hooks { folder: folder.path().to_owned(), may_run: true };
        hooks.set("web", Cause::Pair, "now").unwrap();
        fs::create_dir(hooks.note("db", Cause::Pair)).unwrap();
        let pipe = hooks.note("db", Cause::Restart);
        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RUSR).unwrap();
        std::os::unix::fs::symlink("loop.pair", hooks.note("loop", Cause::Pair)).unwrap();
        assert_eq!(hooks.list("now").unwrap().len(), 1);
        assert_eq!(refusal(&hooks, "db", "prepare"), None);
    }

    /// libvirt skips such a script.
    #[test]
    fn a_script_that_cannot_be_run_is_written_again() {
        let folder = tempfile::tempdir().unwrap();
        let hooks = Hooks { folder: folder.path().to_owned(), may_run: true };
        hooks.set("db", Cause::Pair, "now").unwrap();
        fs::set_permissions(hooks.script(), Permissions::from_mode(0o644)).unwrap();
        hooks.set("db", Cause::Pair, "now").unwrap();
        assert_eq!(fs::metadata(hooks.script()).unwrap().permissions().mode() & 0o777, 0o755);
    }

    #[test]
    fn a_hook_that_libvirt_may_no_longer_run_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let hooks = Hooks { folder: folder.path().join("hooks"), may_run: true };
        hooks.set("db", Cause::Pair, "now").unwrap();
        let hooks = Hooks { may_run: false, ..hooks };
        hooks.tidy().unwrap();
        assert!(hooks.set("db", Cause::Pair, "now").is_err() && !hooks.script().exists());
    }

    #[test]
    fn selinux_must_allow_hooks() {
        let folder = tempfile::tempdir().unwrap();
        let selinux = folder.path();
        assert!(selinux_allows(selinux));
        fs::create_dir(selinux.join("booleans")).unwrap();
        for (file, text, allows) in [
            ("enforce", "0", false),
            ("enforce", "1", false),
            ("booleans/virt_hooks_unconfined", "0 0", false),
            ("booleans/virt_hooks_unconfined", "1 1", true),
        ] {
            fs::write(selinux.join(file), text).unwrap();
            assert_eq!(selinux_allows(selinux), allows, "{file}: {text}");
        }
    }
}
