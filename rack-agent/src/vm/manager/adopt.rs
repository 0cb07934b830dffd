//! Finds the VMs that an earlier agent left.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use rackferry_agent_core::adopt::{Adoption as Next, Guest, adoption};
use rackferry_agent_core::loan;
use rackferry_text::causes;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::backend::{Connected, Sought};
use super::moving_images::end_copy;
use crate::disks::arriving::Copies;
use crate::host::{devices, scope};
use crate::metrics::Fallback;
use crate::spec::{SpecError, VmSpec};
use crate::vm::driver::{AGAIN, ANSWER_LIMIT, Driver, SETTLE_LIMIT};
use crate::vm::error::{Named, blocking};
use crate::vm::machine::devices::Given;
use crate::vm::machine::memory::Memory;
use crate::vm::machine::{OBSERVE_LIMIT, Parts, gone, paused, saved_settings};
use crate::vm::state_dir::{at, find_process, note};
use crate::vm::{
    LocalRole, QemuProcess, Role, Status, Supervisor, Vm, VmDir, VmError, VmState, VmSummary,
    Writing, identity, precedence,
};

/// What an agent found at its start.
#[derive(Debug, Default)]
pub struct Adoption {
    /// VMs that are managed again, by name.
    pub adopted: Vec<String>,
    /// VMs whose QEMU is gone. They are listed as dead until their operator starts or removes them,
    /// or the coordinator says that they belong elsewhere.
    pub dead: Vec<DeadVm>,
    /// VMs that could not be looked at yet. Each is listed as unknown and looked at again until it
    /// answers or is gone: as long as its QEMU may run, it must not be taken for gone.
    pub unreachable: Vec<(String, VmError)>,
}

/// A VM that died while no agent watched.
#[derive(Debug)]
pub struct DeadVm {
    pub name: String,
    /// What was written down about it.
    pub status: Status,
}

enum Found {
    Alive(Arc<Vm>),
    Dead(Status),
}

pub(super) async fn adopt_all(supervisor: &Arc<Supervisor>) -> Result<Adoption, VmError> {
    precedence::end_of_daemons();
    let state = Arc::clone(&supervisor.state);
    let dirs = blocking(move || state.all()).await?;
    let found =
        join_all(dirs.iter().map(|(name, dir)| adopt_at_start(supervisor, name, dir))).await;
    let mut adoption = Adoption::default();
    for ((name, dir), found) in dirs.into_iter().zip(found) {
        match found {
            Ok(Found::Alive(vm)) => {
                info!(vm = name, "VM adopted");
                supervisor.table.insert(&name, vm);
                adoption.adopted.push(name);
            }
            Ok(Found::Dead(status)) => {
                warn!(vm = name, log = dir.log_tail(), "QEMU died while no agent was running");
                supervisor.insert_left(left(&name, &dir, VmState::Dead));
                adoption.dead.push(DeadVm { name, status });
            }
            Err(error) => {
                warn!(vm = name, error = %causes(&error), "VM cannot be adopted");
                supervisor.insert_left(left(&name, &dir, VmState::Unknown));
                tokio::spawn(look_again(Arc::downgrade(supervisor), name.clone(), dir));
                adoption.unreachable.push((name, error));
            }
        }
    }
    for DeadVm { name, status } in &adoption.dead {
        // Another VM may have its devices since.
        let Ok(spec) = parse(&supervisor.state.vm(name)) else { continue };
        let used = supervisor.table.used_devices();
        if !status.devices.iter().any(|device| used.contains(&devices::key(device))) {
            Given::of(status, &spec).take_back().await;
        }
    }
    Ok(adoption)
}

/// The monitor of a VM that lacks pages may wait for one, which comes only after the agent's start.
async fn adopt_at_start(
    supervisor: &Supervisor,
    name: &str,
    dir: &VmDir,
) -> Result<Found, VmError> {
    supervisor.end_unsealed(name).await?;
    let limit = if dir.lacks_pages() { OBSERVE_LIMIT } else { Duration::MAX };
    let found = timeout(limit, adopt(supervisor, name, dir)).await;
    found.unwrap_or_else(|_| Err(VmError::InPostCopy { name: name.to_owned() }))
}

/// The role of a VM whose status cannot be read.
const UNREADABLE: LocalRole = LocalRole::owned(0);

/// All that can be said of a VM whose QEMU does not answer, or is gone.
fn left(name: &str, dir: &VmDir, run_state: VmState) -> VmSummary {
    let spec = dir.read_spec().ok().and_then(|text| VmSpec::parse(&text).ok());
    let status = dir.read_status().ok();
    let standing = status.as_ref().map_or(UNREADABLE, |status| status.standing);
    VmSummary {
        uuid: identity::read(dir).ok().flatten().as_ref().map(identity::uuid),

        may_have_run: standing.may_have_run(true),
        powered_off: run_state == VmState::Dead && status.is_some_and(|status| status.powered_off),
        ..VmSummary::without_qemu(name, spec.as_ref(), run_state, standing)
    }
}

/// Tries to adopt a VM until it is known whether it lives. Ends with the manager.
async fn look_again(supervisor: Weak<Supervisor>, name: String, dir: VmDir) {
    loop {
        sleep(AGAIN).await;
        let Some(supervisor) = supervisor.upgrade() else { return };
        let found = adopt(&supervisor, &name, &dir).await;
        if supervisor.table.left(&name).is_none() {
            // The VM was ended meanwhile.
            return;
        }
        match found {
            Ok(Found::Alive(vm)) => {
                info!(vm = name, "VM adopted at last");
                return supervisor.table.insert(&name, vm);
            }
            Ok(Found::Dead(_)) => {
                warn!(vm = name, log = dir.log_tail(), "QEMU died before it could be adopted");
                return supervisor.insert_left(left(&name, &dir, VmState::Dead));
            }
            Err(_) => {}
        }
    }
}

/// The last agent may have ended after it gave the copies their names, and before it flushed these
/// and deleted the placeholders.
async fn finish_naming(name: &str, dir: &VmDir) {
    let dir = dir.clone();
    let flush = move || {
        let copies = dir.copies();
        if copies.are_whole() { copies.flush_names().map_err(at(dir.path())) } else { Ok(()) }
    };
    if let Err(error) = blocking(flush).await {
        Fallback::NamesNotKept.report(name, causes(&error));
    }
}

/// Tells the copies of a VM's disks that their QEMU has ended.
async fn note_end(name: &str, dir: &VmDir, note: fn(&Copies) -> std::io::Result<()>) {
    let dir = dir.clone();
    if let Err(error) = blocking(move || note(&dir.copies()).map_err(at(dir.path()))).await {
        Fallback::LeftImageStays.report(name, causes(&error));
    }
}

async fn adopt(supervisor: &Supervisor, name: &str, dir: &VmDir) -> Result<Found, VmError> {
    let mut status = dir.read_status()?;
    let spec = parse(dir)?;
    let sought = if status.attached && status.process.is_none() {
        supervisor.backend(&spec)?.seek(&spec, dir).await?
    } else {
        find_process(dir, &status)?.map_or(Sought::Gone, Sought::Found)
    };
    if matches!(sought, Sought::Gone) {
        if note::never_resumed(dir) {
            note::void_if_unbarred(dir, &status.standing).map_err(at(dir.path()))?;
            status = dir.read_status()?;
        }
        note_end(name, dir, Copies::note_unseen_end).await;
        return Ok(Found::Dead(status));
    }
    let mut process = if let Sought::Found(process) = sought { Some(process) } else { None };
    if status.standing.role == Role::Incoming {
        finish_naming(name, dir).await;
    }
    if let Some(process) = process.as_ref().filter(|_| !status.attached) {
        scope::for_vm(name, process.id().pid).await;
    }
    // Before the monitor is needed, which may not answer for long.
    precedence::of(name, dir, process.as_ref().map(|process| process.id().pid)).end_of_before();
    let connected = tokio::select! {
        connected = async { supervisor.backend(&spec)?.adopt(&spec, dir, &status).await } => connected?,
        _ = gone(process.as_ref()) => {
            note_end(name, dir, Copies::seal_at_end).await;
            return Ok(Found::Dead(status));
        }
    };
    let Connected { driver, memfd } = connected;
    let backend = supervisor.backend(&spec)?;
    if process.is_none() {
        process = backend.find_process(&*driver)?;
    }
    let id = process.as_ref().map(|process| process.id().clone());
    // Its own word: an agent of an earlier version has not written it down. Of a VM of others
    // nothing follows from it.
    let uid = process.as_ref().filter(|_| !status.attached).and_then(QemuProcess::other_uid);
    if (&id, uid) != (&status.process, status.uid) {
        status.process = id;
        status.uid = uid;
        dir.save_status(&status).await?;
    }
    let state = settle(&*driver, &spec, dir, &mut status).await?;
    // libvirt shows no difference if its operator had paused a domain before its migration.
    let is_unmarked = state == VmState::Paused && status.standing.mark.is_none();
    if (state == VmState::MovedOut || is_unmarked) && !spec.moves_off() {
        guard(&*driver, name, &status.standing).await?;
    }
    let memory = Memory::find(&spec, memfd.as_deref(), process.as_ref()).await?;
    if loan::ends_at_adoption(state) {
        supervisor.end_loan(name)?;
    }
    if matches!(state, VmState::Running | VmState::Paused) {
        let given = saved_settings::give_back(&*driver, name, dir).await;
        given.unwrap_or_else(|error| warn!(vm = name, %error, "migration settings not given back"));
    }
    let (machine, spec) = backend.examine(&*driver, spec, &status).await?;
    let dir = dir.clone();
    let changes = supervisor.table.changes.clone();
    let let_run = true;
    let parts =
        Parts { spec, dir, machine, process, driver, memory, status, state, let_run, changes };
    let vm = Vm::new(parts);
    end_copy(&vm).await;
    vm.lift_write_limit_later();
    vm.complete();
    vm.ends_with_guest_later();
    Ok(Found::Alive(vm))
}

/// The earlier agent may have died before it guarded a stopped guest, or before it lifted that guard.
/// The report that the guest has moved out lets its target run, so this comes first.
async fn guard(driver: &dyn Driver, name: &str, standing: &LocalRole) -> Result<(), VmError> {
    if standing.mark.is_none() {
        return driver.unguard_stopped().await.of_vm(name);
    }
    if let Err(error) = driver.guard_stopped().await {
        Fallback::LockNotKept.report(name, error);
    }
    Ok(())
}

fn parse(dir: &VmDir) -> Result<VmSpec, VmError> {
    VmSpec::parse(&dir.read_spec()?).map_err(|error: SpecError| VmError::State {
        path: dir.path().join("spec.toml"),
        source: std::io::Error::other(error),
    })
}

/// Brings it to a state that lasts, step by step; the rules say which.
async fn settle(
    driver: &dyn Driver,
    spec: &VmSpec,
    dir: &VmDir,
    status: &mut Status,
) -> Result<VmState, VmError> {
    let name = spec.name();
    loop {
        // A guess would not do: the coordinator decides by an agent's first list.
        let seen = driver.look(ANSWER_LIMIT).await.of_vm(name)?;
        match adoption(&status.standing, status.attached, seen) {
            // If SHUT had been forwarded it ends in `postmigrate`, else the VM runs on.
            Next::Cancel => driver.end_migration(SETTLE_LIMIT).await.of_vm(name)?,
            // The VM boots as soon as it has its devices, which may take minutes.
            Next::LetRun if spec.moves_off() && seen.guest == Guest::Prelaunch => {
                return Ok(VmState::Paused);
            }
            Next::LetRun => paused::go_on(driver, dir, &status.standing).await.of_vm(name)?,
            Next::Write(writing) => {
                writing.apply(&mut status.standing);
                match dir.save_status(status).await {
                    // A full disk must not hide a VM that runs where it belongs.
                    Err(error) if writing == Writing::Unmarked => {
                        warn!(vm = name, error = %causes(&error), "cannot save the VM's new state");
                    }
                    written => written?,
                }
            }
            Next::Adopt(state) => return Ok(state),
        }
    }
}
