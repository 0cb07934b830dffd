//! The VMs of this host that are in post-copy (decision 110).
//!
//! Notes in a VM's folder say whether it lends or lacks pages, so that is known without QEMU's
//! monitor, which may itself wait for a page. Lenders and pullers outlast their sessions.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use rackferry_agent_core::loan::{self, Verdict};
use rackferry_agent_core::{Facts, HostName};
use rackferry_migrator::memory::GuestMemory;
use rackferry_migrator::pace::Pace;
use rackferry_migrator::postcopy::{Lender, Puller};
use rackferry_migrator::rack::Rack;
use rackferry_migrator::receiver::Placed;
use rackferry_model::control::HostProblem;
use rackferry_model::{PostCopyPart, ProblemCode};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::warn;

use super::standstill::{StoppedCpus, report_spoiled};
use crate::host::note::{Note, kinds};
use crate::host::process::Process;
use crate::metrics::Fallback;
use crate::spec::VmSpec;
use crate::vm::error::blocking;
use crate::vm::machine::OBSERVE_LIMIT;
use crate::vm::machine::memory::Memory;
use crate::vm::state_dir::find_process;
use crate::vm::{
    Act, DriverError, MigrationId, QemuProcess, Role, Supervisor, Vm, VmDir, VmError, VmManager,
    VmState, What,
};

/// The lender writes this note, and only it reads the content.
const LENDS: Note<()> = Note::mark(&kinds::LENDS_PAGES);
/// The puller writes this note, and only it reads the content.
const LACKS: Note<()> = Note::mark(&kinds::LACKS_PAGES);
const ORIGIN: Note<Origin> = Note::json(&kinds::PAGES_ORIGIN);
/// Between two looks at a puller's connection, or at a lender's guest.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// After a failure to guard a lender's guest.
const GUARD_AGAIN: Duration = Duration::from_secs(2);

/// Who may bring the pages that a VM lacks. The VM's status forgets its migration once it runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub session: u64,
    pub host: Option<HostName>,
}

/// By VM. The locks are held for look-ups only.
#[derive(Debug, Default)]
pub(super) struct PostCopies {
    lenders: Mutex<HashMap<String, Arc<Lender>>>,
    /// Their link limits. One may come before its lender is taken over.
    paces: Mutex<HashMap<String, Arc<Pace>>>,
    pullers: Mutex<HashMap<String, (Origin, Arc<Puller>)>>,
}

impl VmDir {
    /// The VM's part by its notes, which know of no connection.
    pub(crate) fn post_copy(&self, state: VmState) -> Option<PostCopyPart> {
        match state {
            VmState::Dead => None,
            _ if self.lacks_pages() => Some(PostCopyPart::Waits),
            _ => self.lends_pages().then_some(PostCopyPart::Lends),
        }
    }

    pub(crate) fn lends_pages(&self) -> bool {
        LENDS.at(self).exists()
    }

    pub(crate) fn lacks_pages(&self) -> bool {
        LACKS.at(self).exists()
    }

    pub(crate) fn process(&self) -> Result<Option<QemuProcess>, VmError> {
        find_process(self, &self.read_status()?)
    }
}

impl Supervisor {
    /// The VM's part in a post-copy now. `state` must have been read before.
    pub(crate) fn post_copy(&self, name: &str, state: VmState) -> Option<PostCopyPart> {
        let is_connected =
            self.post_copies.pullers.lock().get(name).is_some_and(|(_, it)| it.is_connected());
        match self.state.vm(name).post_copy(state)? {
            PostCopyPart::Waits if is_connected => Some(PostCopyPart::Pulls),
            part => Some(part),
        }
    }

    pub(super) fn outside_post_copy(&self, vm: &Facts) -> Result<(), VmError> {
        match self.post_copy(&vm.name, vm.state) {
            Some(_) => Err(VmError::InPostCopy { name: vm.name.clone() }),
            None => Ok(()),
        }
    }

    /// Tells `doctor` why this host holds up a VM's post-copy, and what to do; none if it does not.
    pub(crate) fn post_copy_stalls(&self, name: &str, trouble: Option<(String, &str)>) {
        let problem = trouble.map(|(cause, fix)| HostProblem {
            code: ProblemCode::Halted,
            vm: Some(name.into()),
            cause,
            fix: format!("{fix}; end neither QEMU"),
        });
        self.problems.set(&format!("post-copy of {name}"), Vec::from_iter(problem));
    }

    /// No page of the VM is served after this.
    pub(crate) fn end_loan(&self, name: &str) -> Result<(), VmError> {
        self.post_copies.paces.lock().remove(name);
        let lender = self.post_copies.lenders.lock().remove(name);
        if let Some(lender) = lender {
            lender.end();
        }
        LENDS.at(self.state.vm(name)).remove()?;
        self.table.changed();
        Ok(())
    }

    /// Kills an arriving QEMU whose agent died while it discarded pages. That has no device state,
    /// and may wait for ever on its userfaultfd instead of ending with its stream.
    pub(super) async fn end_unsealed(&self, name: &str) -> Result<(), VmError> {
        let dir = self.state.vm(name);
        if !ORIGIN.at(&dir).exists()
            || dir.lacks_pages()
            || dir.read_status()?.standing.role != Role::Incoming
        {
            return Ok(());
        }
        let Some(process) = dir.process()? else { return Ok(()) };
        // A complete VM loses its note only after its memory is unregistered.
        let pid = process.id().pid;
        let waits = move || {
            Process::of(pid)
                .waits_for_missing_pages()
                .map_err(|source| VmError::Process { pid, source })
        };
        if blocking(waits).await? {
            self.crash(name).await?;
        }
        Ok(())
    }

    /// Kills the QEMU of a VM whose missing pages are gone. Its folder stays, as after a crash.
    pub(super) async fn crash(&self, name: &str) -> Result<(), VmError> {
        let Some(process) = self.state.vm(name).process()? else { return Ok(()) };
        warn!(vm = name, "its QEMU is killed: its missing pages can never come");
        process.kill().await
    }
}

impl VmManager {
    /// Makes the lender of a VM, and keeps it until [`Supervisor::end_loan`] or QEMU's end.
    pub(crate) fn lender(
        &self,
        vm: &Arc<Vm>,
        rack: Arc<Rack>,
        pace: Arc<Pace>,
        is_handed_over: Arc<AtomicBool>,
    ) -> Result<Arc<Lender>> {
        let (memory, process) =
            vm.memory().zip(vm.process()).context("the agent cannot read its memory")?;
        let pid = process.id().pid;
        let problems = self.supervisor.problems.clone();
        let cpus = Box::new(StoppedCpus::new(vm, pid, is_handed_over.clone(), problems));
        self.supervisor.post_copies.paces.lock().insert(vm.name().to_owned(), pace.clone());
        let note = LENDS.at(vm.dir()).path().to_owned();
        let lender = Lender::new(note, rack, pace, memory, pid, Some(cpus));
        self.supervisor.post_copies.lenders.lock().insert(vm.name().to_owned(), lender.clone());
        tokio::spawn(self.clone().keep_lender(vm.clone(), lender.clone(), is_handed_over));
        Ok(lender)
    }

    fn pace(&self, name: &str) -> Arc<Pace> {
        self.supervisor.post_copies.paces.lock().entry(name.to_owned()).or_default().clone()
    }

    /// Limits a loan, which may have no session any more. False if the migration has none.
    pub(crate) fn set_loan_rate(&self, migration: MigrationId, rate: Option<u64>) -> bool {
        let name = self.concerned(&Act { migration, what: What::EndLoan });
        let name = name.filter(|name| self.supervisor.post_copy(name, VmState::Unknown).is_some());
        name.inspect(|name| self.pace(name).set(rate.unwrap_or(0))).is_some()
    }

    async fn keep_lender(self, vm: Arc<Vm>, lender: Arc<Lender>, is_handed_over: Arc<AtomicBool>) {
        let lenders = &self.supervisor.post_copies.lenders;
        let is_ended = |_: &u64| !lenders.lock().values().any(|it| Arc::ptr_eq(it, &lender));
        let mut changes = self.changes();
        tokio::select! {
            _ = lender.complete() => {}
            () = vm.died() => {}
            () = self.runs_again(&vm, &is_handed_over) => {
                warn!(vm = vm.name(), "it runs here again, so its target gets no more pages");
                lender.end();
            }
            _ = changes.wait_for(is_ended) => {}
        }
        lenders.lock().retain(|_, it| !Arc::ptr_eq(it, &lender));
        report_spoiled(&self.supervisor.problems, vm.name(), false);
        self.supervisor.table.changed();
    }

    /// Guards a guest that has moved out, and ends if somebody has resumed it all the same.
    async fn runs_again(&self, vm: &Vm, is_handed_over: &AtomicBool) {
        // Not by its state: it may be resumed before it is seen as moved out.
        while !is_handed_over.load(Ordering::SeqCst) || !vm.dir().lends_pages() {
            sleep(LOOK_EVERY).await;
        }
        loop {
            match loan::verdict(vm.driver().look(OBSERVE_LIMIT).await.ok()) {
                Verdict::End => return,
                Verdict::Guard => {
                    if let Err(error) = self.guard(vm).await {
                        Fallback::LockNotKept.report(vm.name(), error);
                        sleep(GUARD_AGAIN).await;
                    }
                }
                Verdict::GoOn => {}
            }
            sleep(LOOK_EVERY).await;
        }
    }

    async fn guard(&self, vm: &Vm) -> Result<(), DriverError> {
        // Whatever removes or resumes the copy ends the loan, with its name taken.
        match self.supervisor.table.take(vm.name()).await {
            Some(_taken) if vm.dir().lends_pages() => vm.driver().guard_stopped().await,
            _ => Ok(()),
        }
    }

    /// Goes on with a loan of an earlier agent. False if that must wait for the VM's adoption: only
    /// then is it known that the guest has not run again.
    pub(crate) async fn lend_again(&self, name: &str, rack: Arc<Rack>) -> Result<bool> {
        let Some(_taken) = self.supervisor.table.take(name).await else { return Ok(true) };
        let Ok(vm) = self.get(name) else {
            return Ok(self.supervisor.state.vm(name).process()?.is_none());
        };
        let facts = vm.last_facts();
        let has_lender = self.supervisor.post_copies.lenders.lock().contains_key(name);
        let lends = facts.post_copy == Some(PostCopyPart::Lends);
        if lends && facts.state == VmState::MovedOut && !has_lender {
            let resumed = self.lender(&vm, rack, self.pace(name), Arc::new(true.into()))?.resume();
            resumed
                .inspect_err(|_| drop(self.supervisor.post_copies.lenders.lock().remove(name)))?;
        }
        Ok(true)
    }

    /// Makes the puller of an arriving VM.
    pub(crate) async fn puller(
        &self,
        vm: &Vm,
        origin: Origin,
        rack: Arc<Rack>,
        placed: Placed,
    ) -> Result<Arc<Puller>> {
        vm.driver().expect_missing_pages().await?;
        ORIGIN.at(vm.dir()).save(&origin).await?;
        let process = vm.dir().process()?.context("its QEMU has ended")?;
        let puller = new_puller(vm.dir(), &origin, rack, placed, &process)?;
        self.keep_puller(vm.name(), origin, puller.clone(), process);
        Ok(puller)
    }

    /// Goes on with a pull of an earlier agent, whether the VM is adopted or not. `place` puts its
    /// memory into the content store for a session. Gives its QEMU, unless that has ended.
    pub(crate) async fn pull_again(
        &self,
        name: &str,
        rack: Arc<Rack>,
        place: impl FnOnce(Arc<GuestMemory>, u64) -> Placed,
    ) -> Result<Option<QemuProcess>> {
        let dir = self.supervisor.state.vm(name);
        if !dir.lacks_pages() || self.supervisor.post_copies.pullers.lock().contains_key(name) {
            return Ok(None);
        }
        let Some((process, watched)) = dir.process()?.zip(dir.process()?) else { return Ok(None) };
        let origin = ORIGIN.at(&dir).require()?;
        let spec = VmSpec::parse(&dir.read_spec()?)?;
        let memfd = dir.read_status()?.memfd;
        let memory = Memory::find(&spec, memfd.as_deref(), Some(&process)).await?.get();
        let placed = place(memory.context("the agent cannot reach its memory")?, origin.session);
        let puller = new_puller(&dir, &origin, rack, placed, &process)?;
        puller.resume()?;
        self.keep_puller(name, origin, puller, watched);
        Ok(Some(process))
    }

    /// Keeps a puller until QEMU ends: its lender may not have heard that it is complete.
    fn keep_puller(&self, name: &str, origin: Origin, puller: Arc<Puller>, process: QemuProcess) {
        let supervisor = self.supervisor.clone();
        let name = name.to_owned();
        supervisor.post_copies.pullers.lock().insert(name.clone(), (origin, puller.clone()));
        tokio::spawn(async move {
            let watch = async {
                report_changes(&supervisor, &name, &puller).await;
                supervisor.post_copy_stalls(&name, None);
                std::future::pending::<()>().await;
            };
            tokio::select! {
                Ok(()) = process.gone() => {}
                () = watch => {}
            }
            supervisor.post_copy_stalls(&name, None);
            supervisor.post_copies.pullers.lock().retain(|_, (_, it)| !Arc::ptr_eq(it, &puller));
        });
    }

    /// The puller of a session, and the host that may call it.
    pub(crate) fn puller_of(&self, session: u64) -> Option<(Origin, Arc<Puller>)> {
        let pullers = self.supervisor.post_copies.pullers.lock();
        let found = pullers.values().filter(|(origin, _)| origin.session == session);
        // Coordinators that began anew may repeat a number.
        found.max_by_key(|(_, puller)| puller.is_incomplete()).cloned()
    }

    /// The living VMs that have notes of a post-copy.
    pub(crate) fn in_post_copy(&self) -> Vec<(String, PostCopyPart)> {
        let names: Vec<String> = self.supervisor.table.lock().keys().cloned().collect();
        let part = |name: String| {
            let part = self.supervisor.post_copy(&name, VmState::Unknown)?;
            let is_dead = matches!(self.supervisor.state.vm(&name).process(), Ok(None));
            (!is_dead).then_some((name, part))
        };
        names.into_iter().filter_map(part).collect()
    }
}

fn new_puller(
    dir: &VmDir,
    origin: &Origin,
    rack: Arc<Rack>,
    placed: Placed,
    process: &QemuProcess,
) -> Result<Arc<Puller>> {
    let note = LACKS.at(dir).path().to_owned();
    Ok(Puller::new(note, rack, placed, origin.session, process.id().pid, process.pidfd()?))
}

/// Has each change of a VM's part reported, until it has all pages.
async fn report_changes(supervisor: &Supervisor, vm: &str, puller: &Puller) {
    let mut reported = supervisor.post_copy(vm, VmState::Unknown);
    loop {
        tokio::select! {
            _ = puller.complete() => return supervisor.table.changed(),
            () = sleep(LOOK_EVERY) => {}
        }
        let fix = "free memory on this host, in its pool of huge pages if the VM uses those";
        let cause = |why| format!("the pages of its post-copy cannot be placed: {why}");
        supervisor.post_copy_stalls(vm, puller.failure().map(|why| (cause(why), fix)));
        let arrives = supervisor.table.standing(vm).is_some_and(|it| it.mark.is_some());
        let part = supervisor.post_copy(vm, VmState::Unknown);
        if std::mem::replace(&mut reported, part) != part {
            supervisor.table.changed();
        } else if part.is_none() && !arrives {
            // It has come by pre-copy.
            return;
        }
    }
}
