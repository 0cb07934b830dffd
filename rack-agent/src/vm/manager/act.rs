//! Execution of an action on a VM: the VM is found, locked and examined; then the rules decide.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rackferry_agent_core::{Act, Facts, Step, What, Writing, definition, loan};
use rackferry_text::causes;
use tracing::warn;

use super::end::Ending;
use super::moving_images::end_copy;
use super::table::Taken;
use crate::vm::error::Named;
use crate::vm::machine::paused;
use crate::vm::{Side, Supervisor, Vm, VmError, VmState};

impl Supervisor {
    pub(super) async fn act(&self, act: &Act) -> Result<bool, VmError> {
        let Some(name) = self.table.concerned(act) else { return Ok(false) };
        rackferry_hold::hold!(ResumeDue if matches!(act.what, What::Resume(_)));
        let Some((_busy, taken)) = self.table.take(&name).await else { return Ok(false) };
        let facts = match &taken {
            Taken::Vm(vm) if act.looks() => vm.facts().await,
            Taken::Vm(vm) => vm.last_facts(),
            Taken::Left(left) => Facts {
                post_copy: self.post_copy(&name, left.run_state),
                ..super::left::facts(left)
            },
        };
        let steps = act.verdict(&facts).map_err(VmError::Refused)?;
        let is_owned = steps.iter().any(|step| matches!(step, Step::Write(Writing::Owned(_))));
        if matches!(act.what, What::Release | What::Discard) {
            // Before its folder goes, so that a crash leaves one of the two.
            self.note_departed(&name).await;
        }
        match act.what {
            What::Resume(_) => self.take_over_images(&name).await?,
            What::KeepDead(_) => self.keep_unnamed_images(&name).await?,
            What::Release => self.state.vm(&name).note_images_sent()?,
            What::Discard => self.discard_images(&name).await,
            _ => {}
        }
        for step in steps {
            self.step_of(&taken, step).await?;
        }
        if is_owned {
            self.set_elsewhere(&name, false).await;
        }
        if let Taken::Vm(vm) = &taken {
            end_copy(vm).await;
            vm.lift_write_limit_later();
        }
        self.restore_definition(&name).await;
        Ok(true)
    }

    pub(super) async fn step_of(&self, taken: &Taken, step: Step) -> Result<(), VmError> {
        match taken {
            Taken::Vm(vm) => self.step(vm, step).await,
            Taken::Left(left) => self.step_of_left(left, step).await,
        }
    }

    async fn step(&self, vm: &Arc<Vm>, step: Step) -> Result<(), VmError> {
        match step {
            Step::Cont => {
                vm.let_run().store(true, Ordering::SeqCst);
                // Whatever it was stopped by does not hold any more, whether QEMU answers or not.
                vm.note(VmState::Unknown);
                vm.ready_to_boot().await?;
                if vm.status().standing.mark.is_some_and(|mark| mark.side == Side::Source) {
                    self.reclaim_files(vm.name()).await;
                }
                paused::go_on(&*vm.driver, vm.dir(), &vm.status().standing)
                    .await
                    .of_vm(vm.name())?;
                vm.doubt(false);
                vm.give_settings_back().await;
            }
            Step::EndLoan => {}
            Step::Crash => self.crash(vm.name()).await?,
            Step::Announce => {
                if let Err(error) = vm.driver.announce().await {
                    warn!(vm = vm.name(), %error, "its addresses are not announced");
                }
            }
            Step::Quit | Step::Kill => {
                let how = if step == Step::Quit { Ending::Moved } else { Ending::Killed };
                let is_sent = step == Step::Quit && vm.last_facts().state == VmState::MovedOut;
                rackferry_hold::hold!(ReleaseDue if step == Step::Quit);
                self.end_process(vm, how).await?;
                rackferry_hold::hold!(SourceEnded if step == Step::Quit);
                if is_sent {
                    self.set_images_aside(vm.name(), Some(&vm.seals_of_stop().await)).await?;
                }
                if definition::goes_with(step) {
                    self.backend(vm.spec())?.clean_up(self, vm.name(), Some(vm), step).await?;
                }
                self.remove(vm.name()).await?;
            }
            Step::Write(writing @ Writing::Marked(mark)) => {
                vm.driver.prepare_to_leave(mark.migration).of_vm(vm.name())?;
                vm.write(writing).await?;
            }
            Step::Write(writing) => match vm.write(writing).await {
                Err(error) if writing.is_fact() => {
                    warn!(vm = vm.name(), error = %causes(&error), "cannot save the VM's new state");
                }
                written => written?,
            },
        }
        if matches!(step, Step::Write(Writing::Owned(_) | Writing::Unmarked)) {
            vm.has_devices_again();
        }
        if loan::ends_with(step) {
            self.end_loan(vm.name())?;
        }
        Ok(())
    }
}
