//! VMs that their operator takes away from the agent: they run on, without anything of the agent's.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;

use rackferry_agent_core::{Remains, Writing, remains};
use tracing::info;

use super::end::may_destroy;
use super::table::Taken;
use crate::host::files::unless_missing;
use crate::vm::error::blocking;
use crate::vm::machine::saved_settings;
use crate::vm::state_dir::{at, write_durably};
use crate::vm::{ProcessId, Status, Supervisor, Vm, VmError, VmManager, VmState, VmSummary};

/// Names of domains that are left alone, in the state directory.
const FOLDER: &str = "detached";

impl VmManager {
    /// Forgets a VM that others have started, at its operator's wish. A domain is left alone until
    /// [`VmManager::attach`].
    ///
    /// Cancel safe: once polled it is carried out.
    ///
    /// # Errors
    /// The VM takes part in a migration, the agent has started its QEMU, or QEMU does not take its
    /// settings back.
    pub async fn detach(&self, name: &str) -> Result<(), VmError> {
        let name = name.to_owned();
        self.detached(async move |supervisor| supervisor.detach(&name).await).await
    }

    /// Has a domain that was detached managed again as soon as it is seen to run.
    pub async fn attach(&self, name: &str) -> Result<(), VmError> {
        match self.supervisor.attach_again(name).await? {
            true => Ok(()),
            false => Err(VmError::NotDetached { name: name.to_owned() }),
        }
    }

    /// Domains that are left alone.
    #[must_use]
    pub fn left_alone(&self) -> Vec<String> {
        let entries = fs::read_dir(self.supervisor.left_alone()).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }
}

impl Supervisor {
    fn left_alone(&self) -> PathBuf {
        self.config.state_dir.join(FOLDER)
    }

    pub(crate) async fn leave_alone(&self, name: &str) -> Result<(), VmError> {
        let folder = self.left_alone();
        let name = name.to_owned();
        blocking(move || leave_alone(&folder, &name).map_err(at(&folder))).await
    }

    /// Whether a domain was on the list of those that are left alone; it is not any more.
    pub(crate) async fn attach_again(&self, name: &str) -> Result<bool, VmError> {
        let path = self.left_alone().join(name);
        blocking(move || Ok(unless_missing(fs::remove_file(&path)).map_err(at(&path))?.is_some()))
            .await
    }

    async fn detach(&self, name: &str) -> Result<(), VmError> {
        let (_busy, vm) = match self.table.take(name).await {
            Some((busy, Taken::Vm(vm))) => (busy, vm),
            Some((_, Taken::Left(left))) if left.run_state != VmState::Dead => {
                return Err(VmError::Unreachable { name: name.to_owned() });
            }
            _ => return Err(VmError::Unknown { name: name.to_owned() }),
        };
        let facts = vm.facts().await;
        self.outside_post_copy(&facts)?;
        may_destroy(name, &facts.standing, false)?;
        if !vm.status().attached {
            return Err(VmError::Ours { name: name.to_owned() });
        }
        if self.is_paired(name) {
            let why = format!("it is protected; first: rackferry unprotect {name}");
            return Err(VmError::Domain { name: name.to_owned(), why });
        }
        saved_settings::give_back(&*vm.driver, name, vm.dir()).await?;
        self.restore_definition(name).await;
        self.backend(vm.spec())?.detach(self, name).await?;
        match remains(&facts, false) {
            Remains::Nothing => self.forget(name).await?,
            Remains::Word => self.leave_word(&vm).await?,
        }
        info!(vm = name, "detached");
        Ok(())
    }

    /// The coordinator must hear that the VM was here, or a source that it came from goes on: to it
    /// the VM is one that its operator has ended.
    async fn leave_word(&self, vm: &Arc<Vm>) -> Result<(), VmError> {
        let summary = vm.summary().await;
        // The next agent must not take its QEMU for one that it manages.
        let process = ProcessId { pid: 0, start_time: 0, boot_id: String::new() };
        let mut status = Status { process: Some(process), ..vm.status() };
        Writing::Destroyed.apply(&mut status.standing);
        vm.dir().save_status(&status).await?;
        let run_state = VmState::Dead;
        let standing = status.standing;
        self.insert_left(VmSummary { run_state, standing, ..summary });
        Ok(())
    }
}

fn leave_alone(folder: &std::path::Path, name: &str) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    write_durably(folder, name, &[]).map_err(io::Error::other)
}
