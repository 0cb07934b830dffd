//! VMs that an earlier agent left and this one does not manage: their QEMU does not answer, or they
//! are dead.

use rackferry_agent_core::{Facts, Step, Writing, definition};

use crate::spec::VmSpec;
use crate::vm::error::blocking;
use crate::vm::state_dir::find_process;
use crate::vm::{Supervisor, VmError, VmState, VmSummary};

/// What is known of it.
pub(crate) fn facts(left: &VmSummary) -> Facts {
    let name = left.name.clone();
    let standing = left.standing;
    Facts {
        name,
        standing,
        state: left.run_state,
        may_have_run: left.may_have_run,
        post_copy: None,
    }
}

impl Supervisor {
    /// Keeps the name of a VM that is left, and the memory of one whose QEMU may run.
    pub(crate) fn insert_left(&self, left: VmSummary) {
        let is_dead = left.run_state == VmState::Dead;
        let status = if is_dead { None } else { self.state.vm(&left.name).read_status().ok() };
        let devices = status.map(|status| status.devices).unwrap_or_default();
        let mut table = self.table.lock();
        let entry = table.entry(left.name.clone()).or_default();
        // One byte keeps the name when the size is not known.
        entry.reserved = if is_dead { 0 } else { left.memory_bytes.max(1) };
        (entry.vm, entry.uid, entry.left, entry.devices) = (None, None, Some(left), devices);
        drop(table);
        self.table.changed();
    }

    /// Ends the QEMU of a VM, if it has one that does not answer. Called with the name taken.
    pub(super) async fn kill_left(&self, left: &VmSummary) -> Result<(), VmError> {
        if left.run_state == VmState::Dead {
            return Ok(());
        }
        let dir = self.state.vm(&left.name);
        let find = move || {
            let status = dir.read_status()?;
            let process = find_process(&dir, &status)?;
            Ok((status.attached, process))
        };
        match blocking(find).await? {
            // A domain that has not run here is no more than a copy.
            (true, _) if left.may_have_run => Err(VmError::NotOurs { name: left.name.clone() }),
            (_, Some(process)) => process.kill().await,
            (_, None) => Ok(()),
        }
    }

    /// Removes the folder of a dead VM, and its name. Called with the name taken.
    pub(crate) async fn forget(&self, name: &str) -> Result<(), VmError> {
        self.set_images_aside(name, None).await?;
        self.remove_dir(name).await?;
        self.end_loan(name)?;
        self.table.lock().remove(name);
        self.table.changed();
        Ok(())
    }

    /// Does to a VM that an earlier agent left what can be done to it. Called with the name taken.
    pub(super) async fn step_of_left(&self, left: &VmSummary, step: Step) -> Result<(), VmError> {
        match step {
            Step::Quit | Step::Kill => {
                self.kill_left(left).await?;
                if let Ok(spec) = VmSpec::parse(&left.spec_toml)
                    && definition::goes_with(step)
                {
                    self.backend(&spec)?.clean_up(self, spec.name(), None, step).await?;
                }
                self.forget(&left.name).await
            }
            Step::Write(writing) => self.write_left(&left.name, writing).await,
            Step::Announce => Ok(()),
            Step::EndLoan => self.end_loan(&left.name),
            Step::Crash => self.crash(&left.name).await,
            Step::Cont => Err(VmError::Unknown { name: left.name.clone() }),
        }
    }

    async fn write_left(&self, name: &str, writing: Writing) -> Result<(), VmError> {
        let dir = self.state.vm(name);
        let write = move || {
            let mut status = dir.read_status()?;
            writing.apply(&mut status.standing);
            dir.write_status(&status)?;
            Ok(status.standing)
        };
        let standing = blocking(write).await?;
        if let Some(left) = self.table.lock().get_mut(name).and_then(|entry| entry.left.as_mut()) {
            left.standing = standing;
        }
        self.table.changed();
        Ok(())
    }
}
