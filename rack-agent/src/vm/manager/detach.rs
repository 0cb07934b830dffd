//! VMs that their operator takes away from the agent: they run on, without anything of the agent's.

use std::sync::Arc;

use rackferry_agent_core::{Remains, Writing, remains};
use tracing::info;

use super::end::may_destroy;
use super::table::Taken;
use crate::host::note::{Note, kinds};
use crate::vm::machine::saved_settings;
use crate::vm::{ProcessId, Status, Supervisor, Vm, VmError, VmManager, VmState, VmSummary};

const DETACHED: Note<()> = Note::mark(&kinds::DETACHED);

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

    /// The names of all domains that are left alone.
    pub fn detached_domains(&self) -> Result<Vec<String>, VmError> {
        Ok(DETACHED.names(&self.supervisor.config.state_dir)?)
    }

    /// Whether a domain was detached, or may have been.
    #[must_use]
    pub fn is_left_alone(&self, name: &str) -> bool {
        DETACHED.of(&self.supervisor.config.state_dir, name).exists()
    }
}

impl Supervisor {
    pub(crate) async fn leave_alone(&self, name: &str) -> Result<(), VmError> {
        Ok(DETACHED.of(&self.config.state_dir, name).save(&()).await?)
    }

    /// Whether a domain was on the list of those that are left alone; it is not any more.
    pub(crate) async fn attach_again(&self, name: &str) -> Result<bool, VmError> {
        let note = DETACHED.of(&self.config.state_dir, name);
        Ok(note.discard().await?)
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
