//! The folder of a dead VM while another one comes in its place. It has the VM's only spec: if that
//! one does not come, or the agent is killed meanwhile, it is there again.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::{StateDir, at, find_process, sync_dir};
use crate::host::files::unless_missing;
use crate::vm::{Status, VmError};

/// Begin of the names of folders that are set aside.
const ASIDE: &str = ".was-";

impl StateDir {
    /// Makes the name of a dead VM free for another one.
    pub fn set_aside(&self, name: &str) -> Result<(), VmError> {
        self.drop_aside(name)?;
        self.rename(&self.vms.join(name), &self.aside(name))
    }

    /// Gives a dead VM its name back, in place of whatever has it now.
    pub fn put_back(&self, name: &str) -> Result<(), VmError> {
        self.remove(name)?;
        self.rename(&self.aside(name), &self.vms.join(name))
    }

    /// Removes what was set aside, if there is something: another VM is there in its place.
    pub fn drop_aside(&self, name: &str) -> Result<(), VmError> {
        let path = self.aside(name);
        unless_missing(fs::remove_dir_all(&path)).map(drop).map_err(at(&path))
    }

    /// Puts back what an agent that was killed had set aside, unless another VM has come.
    pub(super) fn put_all_back(&self) -> Result<(), VmError> {
        let entries = super::entries(&self.vms)?;
        let aside = entries.iter().filter_map(|entry| entry.strip_prefix(ASIDE));
        aside.filter(|name| !self.has_come(name)).try_for_each(|name| self.put_back(name))
    }

    /// Whether there is a VM in place of the one that was set aside. Its folder is made before its
    /// QEMU is started.
    fn has_come(&self, name: &str) -> bool {
        let dir = self.vm(name);
        let was_started = |status: Status| {
            let is_known = status.attached || status.process.is_some();
            is_known || !matches!(find_process(&dir, &status), Ok(None))
        };
        dir.may_exist() && dir.read_status().ok().is_none_or(was_started)
    }

    /// Renames a folder, if somebody has not removed it.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), VmError> {
        match fs::rename(from, to) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            renamed => renamed.map_err(at(from)).and_then(|()| sync_dir(&self.vms)),
        }
    }

    fn aside(&self, name: &str) -> PathBuf {
        self.vms.join(format!("{ASIDE}{name}"))
    }
}

#[cfg(test)]
mod tests {
    use rackferry_agent_core::LocalRole;

    use super::*;
    use crate::vm::ProcessId;

    #[test]
    fn what_was_set_aside_is_there_again_unless_another_vm_has_come() {
        let status = Status {
            standing: LocalRole::owned(1),
            process: None,
            memfd: None,
            attached: false,
            uid: None,
            powered_off: false,
            devices: Vec::new(),
        };
        let process = ProcessId { pid: 1, start_time: 0, boot_id: "earlier".to_owned() };
        let started = Status { process: Some(process), ..status.clone() };
        let temp = tempfile::tempdir().unwrap();
        let state = StateDir::open(temp.path()).unwrap();
        for name in ["back", "killed", "unstarted", "replaced"] {
            state.create(name, "old", &status).unwrap();
            state.set_aside(name).unwrap();
        }
        for (name, status) in [("back", &status), ("unstarted", &status), ("replaced", &started)] {
            state.create(name, "new", status).unwrap();
        }
        state.put_back("back").unwrap();
        drop(state);
        let state = StateDir::open(temp.path()).unwrap();
        let spec = |name| state.vm(name).read_spec().unwrap();
        let specs = ["back", "killed", "unstarted", "replaced"].map(spec);
        assert_eq!(specs, ["old", "old", "old", "new"]);
        assert_eq!(super::super::entries(&state.vms).unwrap().len(), 4);
    }
}
