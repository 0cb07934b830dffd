//! Files that outlive the agent: one folder per VM, `vms/NAME/` with `spec.toml`, `status.json`,
//! sockets and log. A folder appears and disappears as a whole, and `status.json` is always
//! complete, so the agent may be killed between any two instructions.

mod aside;
mod installation;
pub(crate) mod note;
#[cfg(test)]
mod released;

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use rackferry_agent_core::LocalRole;
use rackferry_migrator::qemu::log_tail;
use rackferry_migrator::socket::StreamSocket;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::{ProcessId, QemuProcess, VmError};
use crate::disks::prepared::Prepared;
use crate::host::files::unless_missing;
use crate::host::note::{Note, kinds};
use crate::spec::{VmSpec, is_of};
use installation::Installation;

const SPEC: Note<String> = Note::text(&kinds::SPEC);
const STATUS: Note<Status> = Note::pretty_json(&kinds::STATUS);
const PROTECTED: Note<()> = Note::mark(&kinds::PROTECTED);
/// Longest path of a unix socket.
const SOCKET_PATH_MAX: usize = 107;
/// Begin of the names of folders that are being made or removed.
const UNFINISHED: char = '.';

/// What a VM's `status.json` says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Whether the VM belongs here, and the migration it takes part in.
    #[serde(flatten)]
    pub standing: LocalRole,
    /// The VM's QEMU; `None` while it is being started, and if it was started outside of Rackferry
    /// and cannot be told.
    pub process: Option<ProcessId>,
    /// Name of its memory; `None` if the agent does not own it.
    pub memfd: Option<String>,
    /// Whether the VM was started outside of Rackferry.
    #[serde(default)]
    pub attached: bool,
    /// The uid of its QEMU, if that has one of its own. An earlier agent drops it: a running QEMU's
    /// own word counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    /// Its guest has powered itself off: that it does not run is no fault.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub powered_off: bool,
    /// Devices of this host that it was given, as QEMU takes them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
}

impl Status {
    /// The status of a VM whose process is not known yet.
    pub(crate) fn new(standing: LocalRole, attached: bool) -> Self {
        Self {
            standing,
            process: None,
            memfd: None,
            attached,
            uid: None,
            powered_off: false,
            devices: Vec::new(),
        }
    }
}

/// The state directory, locked against other agents.
#[derive(Debug)]
pub struct StateDir {
    vms: PathBuf,
    installation: Installation,
    /// The blocks of disks that are still to come.
    pub(crate) prepared: Prepared,
    /// Holds the lock.
    _lock: File,
}

/// Folder of one VM.
#[derive(Clone, Debug)]
pub struct VmDir {
    path: PathBuf,
}

impl StateDir {
    /// Opens or makes the state directory and removes what was left unfinished.
    pub fn open(path: &Path) -> Result<Self, VmError> {
        let vms = path.join("vms");
        fs::create_dir_all(&vms).map_err(at(&vms))?;
        // Monitors of guests, and what they write to their serial ports.
        fs::set_permissions(&vms, fs::Permissions::from_mode(0o700)).map_err(at(&vms))?;
        let vms = vms.canonicalize().map_err(at(&vms))?;
        let lock_path = path.join("lock");
        let lock = File::options().create(true).append(true).open(&lock_path);
        let lock = lock.map_err(at(&lock_path))?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)
            .map_err(|_| VmError::InUse { path: path.to_owned() })?;
        let installation = Installation::open(path)?;
        let state = Self { vms, installation, prepared: Prepared::open(path), _lock: lock };
        state.put_all_back()?;
        for name in entries(&state.vms)?.iter().filter(|name| name.starts_with(UNFINISHED)) {
            let path = state.vms.join(name);
            // The folder is no VM's, and must not keep the agent from starting.
            if let Err(error) = fs::remove_dir_all(&path) {
                warn!(path = %path.display(), %error, "an unfinished folder cannot be removed");
            }
        }
        Ok(state)
    }

    /// What tells this agent from another one with the name of this host.
    #[must_use]
    pub fn installation(&self) -> &str {
        &self.installation.id
    }

    /// Folders of all VMs.
    pub fn all(&self) -> Result<Vec<(String, VmDir)>, VmError> {
        folders(&self.vms)
    }

    /// Folders of all VMs in a state directory that an agent may have open, or that does not exist.
    pub(super) fn peek(path: &Path) -> Result<Vec<(String, VmDir)>, VmError> {
        let vms = path.join("vms");
        match vms.canonicalize() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            found => folders(&found.map_err(at(&vms))?),
        }
    }

    /// Folder of a VM, whether there is one or not.
    #[must_use]
    pub fn vm(&self, name: &str) -> VmDir {
        VmDir { path: self.vms.join(name) }
    }

    /// Makes the folder of a VM, durable when this returns.
    ///
    /// # Errors
    /// There is one already, its socket paths get too long, or it cannot be written.
    pub fn create(&self, name: &str, spec: &str, status: &Status) -> Result<VmDir, VmError> {
        let dir = self.vm(name);
        let socket = dir.departure_socket(status.uid).path;
        if socket.as_os_str().len() > SOCKET_PATH_MAX {
            return Err(VmError::PathTooLong { path: socket });
        }
        if dir.path.exists() {
            return Err(VmError::Exists { name: name.to_owned() });
        }
        let new = VmDir { path: self.vms.join(format!("{UNFINISHED}new-{name}")) };
        unless_missing(fs::remove_dir_all(&new.path)).map_err(at(&new.path))?;
        // A QEMU with a uid of its own may pass, to the one file that is made for it; all others
        // are the agent's. No other user comes even here.
        let mode = if status.uid.is_some() { 0o711 } else { 0o700 };
        make_dir(&new.path, mode).map_err(at(&new.path))?;
        if status.uid.is_some() {
            let run = new.run();
            make_dir(&run, 0o700)
                .and_then(|()| chown(&run, status.uid, status.uid))
                .map_err(at(&run))?;
        }
        SPEC.at(&new).write(&spec.to_owned())?;
        new.write_status(status)?;
        fs::rename(&new.path, &dir.path).map_err(at(&dir.path))?;
        sync_dir(&self.vms)?;
        Ok(dir)
    }

    /// Removes the folder of a VM; it vanishes at once, even if this is cut short.
    pub fn remove(&self, name: &str) -> Result<(), VmError> {
        let path = self.vms.join(name);
        let gone = self.vms.join(format!("{UNFINISHED}gone-{name}"));
        let _ = fs::remove_dir_all(&gone);
        match fs::rename(&path, &gone) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            renamed => renamed.map_err(at(&path))?,
        }
        sync_dir(&self.vms)?;
        if let Err(error) = fs::remove_dir_all(&gone) {
            warn!(path = %gone.display(), %error, "a removed VM's folder is left");
        }
        Ok(())
    }
}

impl AsRef<Path> for VmDir {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

impl VmDir {
    /// For a process beside the agent, which has opened the state directory.
    pub(crate) fn at(path: PathBuf) -> Self {
        Self { path }
    }

    /// The folder.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the folder is not known to be missing.
    pub(crate) fn may_exist(&self) -> bool {
        self.path.try_exists().unwrap_or(true)
    }

    /// QMP socket of a QEMU we start.
    #[must_use]
    pub fn qmp_socket(&self) -> PathBuf {
        self.path.join("qmp.sock")
    }

    /// The host's end of the port by which the guest's group is suspended.
    #[must_use]
    pub fn group_socket(&self) -> PathBuf {
        self.path.join("port.sock")
    }

    /// The folder that a QEMU with a uid of its own has for itself.
    #[must_use]
    pub fn run(&self) -> PathBuf {
        self.path.join("run")
    }

    /// The folder that QEMU stands in; `uid` if it has one of its own.
    #[must_use]
    pub fn working_folder(&self, uid: Option<u32>) -> PathBuf {
        if uid.is_some() { self.run() } else { self.path.clone() }
    }

    /// Socket of the migration stream that the agent listens on, when the VM leaves.
    #[must_use]
    pub fn departure_socket(&self, uid: Option<u32>) -> StreamSocket {
        self.socket_of_agent("migrate.sock", uid)
    }

    /// Where the agent takes the mirrors of a VM that leaves. QEMU connects again after an error,
    /// and must not reach the socket of its stream then.
    pub(crate) fn mirror_socket(&self, uid: Option<u32>) -> StreamSocket {
        self.socket_of_agent("disks.sock", uid)
    }

    fn socket_of_agent(&self, name: &str, uid: Option<u32>) -> StreamSocket {
        let path = self.path.join(name);
        match uid {
            // As QEMU sees it from where it stands.
            Some(_) => StreamSocket { path, qemu_path: Path::new("..").join(name), uid },
            None => StreamSocket::shared(path),
        }
    }

    /// Socket of the migration stream that QEMU listens on, when the VM arrives. Its path is no
    /// longer than that of the other one, which is the longest that a state directory must have
    /// room for.
    #[must_use]
    pub fn arrival_socket(&self, uid: Option<u32>) -> StreamSocket {
        match uid {
            Some(_) => {
                StreamSocket { path: self.run().join("in.sock"), qemu_path: "in.sock".into(), uid }
            }
            None => self.departure_socket(None),
        }
    }

    /// Where an arriving QEMU serves its disks.
    pub(crate) fn export_socket(&self) -> PathBuf {
        self.path.join("nbd.sock")
    }

    /// QEMU's output.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.path.join("qemu.log")
    }

    /// Opens QEMU's output.
    pub fn open_log(&self) -> Result<File, VmError> {
        let log = self.log();
        File::options().create(true).append(true).mode(0o600).open(&log).map_err(at(&log))
    }

    /// Last bytes of QEMU's output, for error messages.
    #[must_use]
    pub fn log_tail(&self) -> String {
        let spec = self.read_spec().ok().and_then(|text| VmSpec::parse(&text).ok());
        let files = spec.map(|spec| spec.fd_sets()).unwrap_or_default();
        files.explain(&log_tail(&self.log()))
    }

    /// Reads the spec's text.
    pub fn read_spec(&self) -> Result<String, VmError> {
        Ok(SPEC.at(self).require()?)
    }

    /// Replaces the spec's text, durably.
    pub async fn save_spec(&self, spec: &VmSpec) -> Result<(), VmError> {
        Ok(SPEC.at(self).save(&spec.text().to_owned()).await?)
    }

    pub(crate) async fn note_protected(&self) -> Result<(), VmError> {
        if self.was_protected() { Ok(()) } else { Ok(PROTECTED.at(self).save(&()).await?) }
    }

    /// Whether the VM has been in a pair since it was started.
    pub(crate) fn was_protected(&self) -> bool {
        PROTECTED.at(self).exists()
    }

    pub fn read_status(&self) -> Result<Status, VmError> {
        let mut status = STATUS.at(self).require()?;
        if status.standing.about_to_run && note::never_resumed(self) {
            status.standing.about_to_run = false;
        }
        Ok(status)
    }

    /// Replaces the status, durably.
    pub fn write_status(&self, status: &Status) -> Result<(), VmError> {
        Ok(STATUS.at(self).write(status)?)
    }

    /// [`VmDir::write_status`] on a thread that may block.
    pub(crate) async fn save_status(&self, status: &Status) -> Result<(), VmError> {
        Ok(STATUS.at(self).save(status).await?)
    }
}

fn folders(vms: &Path) -> Result<Vec<(String, VmDir)>, VmError> {
    let names = entries(vms)?.into_iter().filter(|name| !name.starts_with(UNFINISHED));
    Ok(names.map(|name| (name.clone(), VmDir { path: vms.join(name) })).collect())
}

fn entries(vms: &Path) -> Result<Vec<String>, VmError> {
    fs::read_dir(vms)
        .map_err(at(vms))?
        .map(|entry| entry.map(|entry| entry.file_name().to_string_lossy().into_owned()))
        .collect::<Result<_, _>>()
        .map_err(at(vms))
}

pub(super) fn at(path: &Path) -> impl Fn(io::Error) -> VmError {
    let path = path.to_owned();
    move |source| VmError::State { path: path.clone(), source }
}

fn make_dir(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().mode(mode).create(path)?;
    // Whatever the umask is.
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

/// Removes a file, if there is one.
pub(crate) fn remove_if_there(path: &Path) -> io::Result<()> {
    unless_missing(fs::remove_file(path)).map(drop)
}

pub(crate) fn sync_dir(dir: &Path) -> Result<(), VmError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir))
}

/// The QEMU that was written down, or the one that was started just before the agent was killed.
pub(super) fn find_process(dir: &VmDir, status: &Status) -> Result<Option<QemuProcess>, VmError> {
    match &status.process {
        Some(id) => QemuProcess::find(id),
        None if status.attached => Ok(None),
        None => {
            let log = dir.log();
            let monitor = dir.qmp_socket();
            QemuProcess::with_argument(|argument| is_of(argument, &log, &monitor))
        }
    }
}

#[cfg(test)]
mod tests {
    use rackferry_agent_core::{Mark, MigrationId, Side};

    use super::*;

    fn status(generation: u64) -> Status {
        let mark = Mark { migration: MigrationId(1), generation: 4, side: Side::Target };
        Status {
            standing: LocalRole { generation, ..LocalRole::incoming(mark) },
            process: None,
            memfd: Some("rackferry-a".into()),
            attached: false,
            uid: None,
            powered_off: false,
            devices: Vec::new(),
        }
    }

    #[test]
    fn folders_appear_and_vanish_whole() {
        let temp = tempfile::tempdir().unwrap();
        let state = StateDir::open(temp.path()).unwrap();
        let mode = fs::metadata(temp.path().join("vms")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
        let dir = state.create("a", "text", &status(1)).unwrap();
        assert!(matches!(state.create("a", "x", &status(1)), Err(VmError::Exists { .. })));
        assert_eq!(dir.read_spec().unwrap(), "text");
        dir.write_status(&status(2)).unwrap();
        assert_eq!(dir.read_status().unwrap(), status(2));
        fs::create_dir(temp.path().join("vms/.new-b")).unwrap();
        drop(state);
        // A child of another test may share the lock until it runs its program.
        let open = |_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            StateDir::open(temp.path()).ok()
        };
        let state = (0..500).find_map(open).expect("the lock is released");
        assert_eq!(state.all().unwrap().len(), 1);
        assert!(!temp.path().join("vms/.new-b").exists());
        state.remove("a").unwrap();
        state.remove("a").unwrap();
        assert!(entries(&state.vms).unwrap().is_empty());
    }

    /// Agents before and after this one read it too.
    #[test]
    fn a_status_has_its_form() {
        let text = r#"{"role":"incoming","generation":1,"migration":{"id":"mig-1","generation":4,"side":"target"},"process":null,"memfd":"rackferry-a","attached":false}"#;
        assert_eq!(serde_json::to_string(&status(1)).unwrap(), text);
        assert_eq!(serde_json::from_str::<Status>(text).unwrap(), status(1));
        let text = r#"{"role":"run","generation":7,"migration":null,"process":null,"memfd":null}"#;
        let standing = LocalRole::owned(7);
        assert_eq!(serde_json::from_str::<Status>(text).unwrap().standing, standing);
        let own = Status { uid: Some(1_900_000_003), ..status(1) };
        let text = serde_json::to_string(&own).unwrap();
        assert!(text.ends_with(r#""attached":false,"uid":1900000003}"#), "{text}");
        assert_eq!(serde_json::from_str::<Status>(&text).unwrap(), own);
    }

    #[test]
    fn one_agent_per_directory() {
        let temp = tempfile::tempdir().unwrap();
        let _state = StateDir::open(temp.path()).unwrap();
        assert!(matches!(StateDir::open(temp.path()), Err(VmError::InUse { .. })));
    }

    #[test]
    fn long_socket_paths_are_refused() {
        let temp = tempfile::tempdir().unwrap();
        let state = StateDir::open(&temp.path().join("x".repeat(80))).unwrap();
        let made = state.create("a", "", &status(1));
        assert!(matches!(made, Err(VmError::PathTooLong { .. })));
    }

    #[test]
    fn a_socket_path_of_107_bytes_is_taken_whatever_qemu_runs_as() {
        for uid in [None, Some(1_900_000_003)] {
            let temp = tempfile::tempdir().unwrap();
            let root = temp.path().canonicalize().unwrap();
            let rest = SOCKET_PATH_MAX - root.as_os_str().len() - "//vms/a/migrate.sock".len();
            let state = StateDir::open(&root.join("x".repeat(rest))).unwrap();
            let own = Status { uid, ..status(1) };
            if let Err(error) = state.create("a", "", &own) {
                // Only root gives folders to others.
                assert!(uid.is_some() && !matches!(error, VmError::PathTooLong { .. }), "{error}");
            }
            let dir = state.vm("a");
            let longest = dir.departure_socket(uid).path.as_os_str().len();
            assert_eq!(longest, SOCKET_PATH_MAX);
            assert!(dir.arrival_socket(uid).path.as_os_str().len() <= longest);
        }
    }

    #[test]
    fn the_state_of_released_domains_opens() {
        let released = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released/371c1bc8/domains");
        let temp = tempfile::tempdir().unwrap();
        let state = StateDir::open(temp.path()).unwrap();
        for (name, arrives, migrates) in
            [("running", false, false), ("leaving", false, true), ("arriving", true, true)]
        {
            let dir = state.vm(name);
            fs::create_dir(dir.path()).unwrap();
            for file in ["spec.toml", "status.json"] {
                fs::copy(format!("{released}/{name}/{file}"), dir.path().join(file)).unwrap();
            }
            assert!(crate::spec::VmSpec::parse(&dir.read_spec().unwrap()).unwrap().is_domain());
            let standing = dir.read_status().unwrap().standing;
            assert_eq!(
                (standing.role == crate::vm::Role::Incoming, standing.mark.is_some()),
                (arrives, migrates)
            );
        }
    }
}
