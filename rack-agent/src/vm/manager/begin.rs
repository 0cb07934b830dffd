//! Start of a VM on this host, or adoption of its running QEMU.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use rackferry_agent_core::{Preparation, preparation, start};
use rackferry_migrator::memory::MemoryFile;
use rackferry_migrator::qmp::Qmp;
use rackferry_text::causes;
use tracing::{info, warn};

use super::confine::Hold;
use super::descriptors::Opened;
use super::process_behind;
use super::table::used_devices;
use crate::disks::moving::NewImage;
use crate::host::scope;
use crate::host::user::User;
use crate::metrics::Fallback;
use crate::spec::{Launch, VmSpec};
use crate::vm::error::{Named, blocking};
use crate::vm::machine::devices::Given;
use crate::vm::machine::memory::Memory;
use crate::vm::machine::{Parts, saved_settings};
use crate::vm::state_dir::at;
use crate::vm::{
    QemuProcess, Role, Start, Status, Supervisor, Vm, VmDir, VmError, VmState, driver,
    foreign_managers,
};

/// A QEMU that was started answers within this.
const START_LIMIT: Duration = Duration::from_secs(30);

impl Supervisor {
    /// Takes memory and devices for a VM whose name nothing has but what is left of a dead one.
    /// Gives the devices. A VM that `runs` here already has its memory, also on a host that
    /// overcommits.
    pub(crate) fn reserve(&self, spec: &VmSpec, runs: bool) -> Result<Vec<String>, VmError> {
        // Under one lock: two VMs that come together must not both take what is free for one.
        let mut table = self.table.lock();
        let free = self.free_bytes(&table);
        let used = used_devices(&table);
        let entry = table.entry(spec.name().to_owned()).or_default();
        let may_run = entry.left.as_ref().is_some_and(|left| left.run_state != VmState::Dead);
        if entry.vm.is_some() || may_run || entry.reserved > 0 {
            return Err(VmError::Exists { name: spec.name().to_owned() });
        }
        let needed = spec.needed_bytes();
        if needed > free && !runs {
            return Err(VmError::NoMemory { name: spec.name().to_owned(), needed, free });
        }
        let own = self.backend(spec)?.host_devices(spec).iter();
        let kinds = own.map(|device| device.kind.get_ref().as_str());
        let devices = self.config.devices.choose(kinds, &used);
        let named = |source| VmError::Device { name: spec.name().to_owned(), source };
        entry.devices = devices.map_err(named)?;
        entry.reserved = needed;
        Ok(entry.devices.clone())
    }

    /// A VM comes to this host, in place of what is left of one of its name that may be replaced.
    /// If it does not come, that is left as it was.
    pub(super) async fn add(&self, spec: VmSpec, status: Status) -> Result<Arc<Vm>, VmError> {
        let name = spec.name().to_owned();
        let busy = self.table.busy(&name).await;
        let added = self.add_taken(spec, status).await;
        if added.is_err() {
            self.table.forget_unused(&name, busy);
        }
        added
    }

    /// See [`Supervisor::add`]. Called with the name taken.
    async fn add_taken(&self, spec: VmSpec, mut status: Status) -> Result<Arc<Vm>, VmError> {
        let name = spec.name().to_owned();
        let found = self.table.get(&name);
        let facts = match &found {
            Some(vm) => Some(vm.facts().await),
            None => self.table.left(&name).as_ref().map(super::left::facts),
        };
        // The VM is its owner's still: what another host has of it stays older.
        if let (Some(facts), None) = (&facts, status.standing.mark) {
            let owned = &mut status.standing.generation;
            *owned = facts.standing.generation.max(*owned);
        }
        let preparation = match status.standing.mark {
            Some(mark) => preparation(facts.as_ref(), mark.migration),
            None => start(facts.as_ref()),
        };
        let replaces = preparation == Preparation::Replace;
        match (preparation, &found) {
            (Preparation::Ready, Some(vm)) => return Ok(Arc::clone(vm)),
            (Preparation::Ready | Preparation::Taken, _) => return Err(VmError::Exists { name }),
            (Preparation::Replace | Preparation::Boot, _) => {}
        }
        if replaces && status.attached {
            status.attached = !self.came_from_attached(&spec).await;
        }
        // Nothing can be refused to a QEMU that runs already.
        let confined = !status.attached && self.is_confined(&spec).await?;
        if status.standing.role == Role::Run {
            // An unreadable note must not keep a VM from starting.
            if let Ok(Some(note)) = self.replica_note(&name) {
                if note.is_torn() || note.is_mixed() && note.rollback.is_some() {
                    return Err(VmError::RollingBack { name });
                }
                self.leave_shared(&name, &note).await?;
                self.disks.give_up_journal(&name, &note).await;
            }
            // The end of an earlier replication must not take the disks of this VM.
            self.remove_replica_note(&name).await?;
        }
        if let Some(dead) = found {
            self.insert_left(dead.summary().await);
        }
        let backend = self.backend(&spec)?;
        status.devices = self.reserve(&spec, status.attached)?;
        let comes = backend.launch(self, spec, status, confined);
        let come = if replaces { self.replace(&name, comes).await } else { comes.await };
        match &come {
            Ok(vm) => {
                self.table.insert(&name, Arc::clone(vm));
                info!(vm = name, "VM added");
            }
            Err(_) => self.table.vacate(&name),
        }
        come
    }

    /// Makes the folder and the images, and starts QEMU; all are gone again if anything fails.
    pub(super) async fn boot(
        &self,
        spec: VmSpec,
        mut status: Status,
        confined: bool,
        images: &[NewImage],
    ) -> Result<Arc<Vm>, VmError> {
        // The agent reserves a memfd while QEMU starts; ordinary memory only QEMU could, and it
        // would not answer meanwhile.
        let reserves = status.standing.role == Role::Incoming && self.config.preallocate.is_some();
        let has_memfd = reserves || spec.needs_memfd();
        status.memfd = has_memfd.then(|| format!("rackferry-{}", spec.name()));
        let hold = self.hold(&spec, confined).await?;
        status.uid = hold.user.map(|user| user.uid);
        let lent = status.clone();
        let dir = self.create_dir(&spec, &status).await?;
        let mut started = None;
        let booted = match self.create_images(spec.name(), images).await {
            Ok(()) => self.boot_in(&dir, spec.clone(), status, hold, &mut started).await,
            Err(error) => Err(error),
        };
        let Err(error) = booted else { return booted };
        if let Some(process) = started {
            process.kill().await?;
        }
        Given::of(&lent, &spec).take_back().await;
        // What QEMU has said goes with the folder.
        let error = error.with_last_words(dir.log_tail());
        self.remove_dir(spec.name()).await?;
        Err(error)
    }

    async fn boot_in(
        &self,
        dir: &VmDir,
        spec: VmSpec,
        mut status: Status,
        hold: Hold,
        started: &mut Option<QemuProcess>,
    ) -> Result<Arc<Vm>, VmError> {
        let name = spec.name().to_owned();
        let incoming = status.standing.role == Role::Incoming;
        let create = |memfd| MemoryFile::create(memfd, spec.memory_bytes(), spec.huge_pages());
        let file = status.memfd.as_deref().map(create).transpose().of_vm(&name)?.map(Arc::new);
        let process =
            started.insert(self.spawn(dir, &spec, file.as_deref(), incoming, hold).await?);
        status.process = Some(process.id().clone());
        dir.save_status(&status).await?;
        scope::for_vm(&name, process.id().pid).await;
        let qmp = tokio::select! {
            connected = Qmp::connect_within(dir.qmp_socket(), START_LIMIT) => {
                connected.of_vm(&name)?.naming(spec.fd_sets())
            }
            gone = process.gone() => {
                gone?;
                let log = match dir.log_tail() {
                    log if log.is_empty() => "it ended without a message".to_owned(),
                    log => log,
                };
                return Err(VmError::EndedAtOnce { hint: hint(&log, hold.user), name, log });
            }
        };
        let machine = qmp.machine_type().await.of_vm(&name)?;
        let spec = pinned(spec, &machine, incoming);
        dir.save_spec(&spec).await?;
        let memory = match &file {
            Some(file) => Memory::of(file.clone()),
            None => Memory::find(&spec, status.memfd.as_deref(), Some(process)).await?,
        };
        if incoming {
            if let Some((file, how)) = file.zip(self.config.preallocate) {
                // Its failure shows again when a page is placed.
                drop(file.preallocate_in_background(how));
            }
            Given::of(&status, &spec).migrating().plug(&qmp).await.of_vm(&name)?;
            saved_settings::keep(&*driver::of_qemu(qmp.clone()), &name, dir).await?;
            qmp.prepare_target().await.of_vm(&name)?;
            qmp.incoming(&dir.arrival_socket(status.uid).qemu_path).await.of_vm(&name)?;
        } else {
            Given::of(&status, &spec).plug(&qmp).await.of_vm(&name)?;
            qmp.cont().await.of_vm(&name)?;
        }
        let dir = dir.clone();
        let process = started.take();
        let driver = driver::of_qemu(qmp);
        let changes = self.table.changes.clone();
        let state = if incoming { VmState::Incoming } else { VmState::Running };
        let let_run = !incoming;
        let parts =
            Parts { spec, dir, machine, process, driver, memory, status, state, let_run, changes };
        Ok(Vm::new(parts))
    }

    /// Opens what QEMU needs, and starts it.
    async fn spawn(
        &self,
        dir: &VmDir,
        spec: &VmSpec,
        memory: Option<&MemoryFile>,
        incoming: bool,
        Hold { user, sandbox }: Hold,
    ) -> Result<QemuProcess, VmError> {
        let debug_threads = self.needs_debug_threads(spec).await;
        let log = dir.open_log()?;
        let policy = &self.config.policy;
        let shared =
            self.replica_note(spec.name())?.filter(|it| it.is_backup()).map(|it| it.shared);
        let shared = shared.unwrap_or_default();
        if !incoming {
            let written = spec.writable().map(|disk| disk.path.clone()).collect();
            self.claim_images(spec.name(), written).await?;
        }
        let arrives = incoming.then_some(&shared[..]);
        let opened = Opened::of(spec, dir, memory, &log, &self.storage, policy, arrives).await?;
        let argv = spec.to_command(&Launch {
            qemu: &self.config.qemu,
            descriptors: &opened.numbers,
            log: &dir.log(),
            incoming,
            sandbox,
            debug_threads,
        });
        let folder = dir.working_folder(user.map(|user| user.uid));
        let folder = File::open(&folder).map_err(at(&folder))?;
        QemuProcess::spawn(Start { argv, log, folder, descriptors: opened.all, user })
    }

    /// A QEMU whose version is not known starts without the option: every version accepts that.
    async fn needs_debug_threads(&self, spec: &VmSpec) -> bool {
        let qemu = spec.needs().qemu.unwrap_or(&self.config.qemu);
        match self.programs.get(&self.storage, &qemu.binary).await {
            Ok(program) => program.needs_debug_threads(),
            Err(error) => {
                Fallback::UnnamedThreads.report(spec.name(), format!("{error:#}"));
                false
            }
        }
    }

    /// Takes over a VM that was started outside of Rackferry.
    pub(super) async fn attach(
        &self,
        spec: VmSpec,
        mut status: Status,
    ) -> Result<Arc<Vm>, VmError> {
        let name = spec.name().to_owned();
        let Some(attach) = spec.attach() else { return Err(VmError::NoAttach { name }) };
        let connected = Qmp::connect(&attach.qmp).await;
        let qmp = connected.map_err(|source| VmError::NotThere { name: name.clone(), source })?;
        foreign_managers::refuse(&name, qmp.peer_pid())?;
        let actual = qmp.memory_bytes().await.of_vm(&name)?;
        if actual != spec.memory_bytes() {
            return Err(VmError::MemoryDiffers { name, actual, spec: spec.memory_bytes() });
        }
        let machine = qmp.machine_type().await.of_vm(&name)?;
        let process = process_behind(&qmp)?;
        status.process = process.as_ref().map(|process| process.id().clone());
        let spec = arranged(pinned(spec, &machine, false), &qmp).await;
        let memory = Memory::find(&spec, status.memfd.as_deref(), process.as_ref()).await?;
        let dir = self.create_dir(&spec, &status).await?;
        let driver = driver::of_qemu(qmp);
        let changes = self.table.changes.clone();
        let state = VmState::Running;
        let let_run = true;
        let parts =
            Parts { spec, dir, machine, process, driver, memory, status, state, let_run, changes };
        Ok(Vm::new(parts))
    }

    pub(crate) async fn create_dir(
        &self,
        spec: &VmSpec,
        status: &Status,
    ) -> Result<VmDir, VmError> {
        let state = Arc::clone(&self.state);
        let status = status.clone();
        let name = spec.name().to_owned();
        let text = spec.text().to_owned();
        blocking(move || state.create(&name, &text, &status)).await
    }
}

/// What an operator can do if QEMU's user may be why it ended.
fn hint(log: &str, user: Option<User>) -> String {
    let refused = ["denied", "not permitted"].iter().any(|words| log.contains(words));
    match user.filter(|_| refused) {
        None => String::new(),
        Some(User { uid, .. }) => format!(
            " (QEMU runs as uid {uid}: make files that the spec names, except disks, kernel, initrd and taps, readable \
             by all users, or set qemu_uids = \"root\" in this host's agent.toml)"
        ),
    }
}

/// The spec with the machine type QEMU really made; as it was if that cannot be written. One that
/// has come with a move and names that type already stays to the byte, whichever version wrote it:
/// the coordinator compares it with the registered one.
fn pinned(spec: VmSpec, machine: &str, arrives: bool) -> VmSpec {
    if arrives && spec.needs().machine == machine {
        return spec;
    }
    spec.with_machine(machine).unwrap_or_else(|error| {
        warn!(vm = spec.name(), error = %causes(&error), "cannot save the machine type in the spec");
        spec
    })
}

/// The spec of a VM that others have started, with its CPUs as they are: its guest must find the
/// same at a target.
pub(super) async fn arranged(spec: VmSpec, qmp: &Qmp) -> VmSpec {
    let topology = qmp.topology().await.map_err(|error| error.to_string());
    let arranged = topology
        .and_then(|topology| spec.with_topology(&topology).map_err(|error| error.to_string()));
    arranged.unwrap_or_else(|error| {
        warn!(vm = spec.name(), error, "cannot save the topology of the CPUs in the spec");
        spec
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_by_the_kernel_is_explained_where_qemu_has_a_user() {
        let user = Some(User { uid: 1_900_000_001, gid: 1 });
        let log = "qemu: could not load PC BIOS: Permission denied";
        let told = hint(log, user);
        assert!(told.contains("uid 1900000001") && told.contains("qemu_uids = \"root\""), "{told}");
        assert_eq!((hint(log, None), hint("no such device", user)), (String::new(), String::new()));
    }

    #[test]
    fn a_spec_that_arrives_pinned_is_kept_to_the_byte() {
        let text = |machine| {
            format!(
                "# as another version wrote it\nname = 'a'\nmemory = '64MiB'\nmachine = '{machine}'\n"
            )
        };
        let spec = |machine| VmSpec::parse(&text(machine)).unwrap();
        let machine = "pc-q35-10.0,hpet=off";
        assert_eq!(pinned(spec(machine), "pc-q35-10.0", true).text(), text(machine));
        let started = pinned(spec(machine), "pc-q35-10.0", false);
        assert_eq!(pinned(started.clone(), "pc-q35-10.0", false).text(), started.text());
        assert_eq!(pinned(spec("q35"), "pc-q35-10.0", true).machine(), "pc-q35-10.0");
    }
}
