//! Domains of libvirt among the VMs of this host: those that run here, and those that arrive.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use rackferry_agent_core::{Preparation, preparation};
use rackferry_libvirt::disks::Startup;
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::moves::{Arrival, Offer};
use rackferry_libvirt::wire::Domain;
use rackferry_libvirt::wire::call::{self, Cookie};
use tracing::info;

use super::{Entry, Inner, Taken, VmManager};
use crate::host::storage::{STORAGE_LIMIT, StorageError};
use crate::spec::VmSpec;
use crate::vm::driver::Driver;
use crate::vm::driver::libvirt::{self, DomainDriver, Handover, Libvirt, identity};
use crate::vm::error::blocking;
use crate::vm::machine::Parts;
use crate::vm::machine::memory::Memory;
use crate::vm::state_dir::note;
use crate::vm::{
    CopiedDisk, LocalRole, Mark, MigrationId, QemuProcess, Room, Side, Status, Vm, VmDir, VmError,
    VmState, VmSummary,
};

impl VmManager {
    /// This host's libvirt, if its domains are managed.
    #[must_use]
    pub fn libvirt(&self) -> Option<&Libvirt> {
        self.inner.libvirt.as_ref()
    }

    /// Whether a domain of this name cannot be managed: there is such a VM, or what is left of one.
    /// A dead domain does not count once its migration is settled: somebody has started it again.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        let is_settled = |LocalRole { mark, destroyed, .. }| mark.is_none() && !destroyed;
        let is_in_use = |entry: &Entry| match (&entry.vm, &entry.left) {
            (Some(vm), _) => {
                !(vm.domain().is_some() && vm.is_dead() && is_settled(vm.status().standing))
            }
            (None, Some(left)) => {
                let is_domain = VmSpec::parse(&left.spec_toml).is_ok_and(|spec| spec.is_domain());
                !(is_domain && left.run_state == VmState::Dead && is_settled(left.standing))
            }
            (None, None) => entry.reserved > 0,
        };
        self.inner.table().get(name).is_some_and(is_in_use)
    }

    /// Manages a domain that runs here.
    ///
    /// # Errors
    /// libvirt does not answer, or the domain has something that no VM can have.
    pub async fn manage(&self, domain: &Domain) -> Result<Arc<Vm>, VmError> {
        self.start(self.inner.describe(domain).await?, 0).await
    }

    /// Describes a managed domain anew if its operator has changed it, for example by a disk that
    /// was plugged in. Not while it takes part in a migration. True if it has changed.
    ///
    /// Cancel safe: once polled it is carried out.
    ///
    /// # Errors
    /// libvirt does not answer, or the domain has something that no VM can have.
    pub async fn describe_again(&self, name: &str) -> Result<bool, VmError> {
        let Some(vm) = self.inner.get(name).filter(|vm| may_change(vm)) else { return Ok(false) };
        // A pair ends when its domain changes.
        let Some(driver) = vm.domain().filter(|_| !self.is_paired(name)) else { return Ok(false) };
        let now = match self.inner.describe(driver.domain()).await {
            // It has ended meanwhile, or has begun to move.
            Err(_) if !may_change(&vm) || vm.process().is_some_and(QemuProcess::has_ended) => {
                return Ok(false);
            }
            now => now?,
        };
        if vm.spec().text() == now.text() && vm.spec().needed_bytes() == now.needed_bytes() {
            return Ok(false);
        }
        self.detached(async move |inner| inner.renew(now).await).await
    }

    /// Keeps a place for a domain that is to arrive: its XML comes from its source, with
    /// [`VmManager::receive`].
    ///
    /// Cancel safe: once polled it is carried out.
    ///
    /// # Errors
    /// The name is taken, it does not fit, the host's policy does not allow it, or domains are not
    /// managed here.
    pub async fn expect(
        &self,
        spec: VmSpec,
        migration: MigrationId,
        generation: u64,
    ) -> Result<(), VmError> {
        let mark = Mark { migration, generation, side: Side::Target };
        // A repeated order finds its own functions taken.
        if self.standing(spec.name()).and_then(|standing| standing.mark) != Some(mark) {
            let named = |source| VmError::Device { name: spec.name().to_owned(), source };
            self.lacks_devices(&spec).map_err(named)?;
        }
        self.detached(async move |inner| inner.expect(spec, LocalRole::incoming(mark)).await).await
    }

    /// Has libvirt prepare the backup of a domain, as for a migration. Not cancel safe.
    pub(crate) async fn prepare_backup(
        &self,
        spec: VmSpec,
        handover: Handover,
    ) -> Result<Arc<Vm>, VmError> {
        let name = spec.name().to_owned();
        self.inner.expect(spec, LocalRole::BACKUP).await?;
        Ok(self.inner.receive(&name, None, handover).await?.0)
    }

    /// What the file system of a folder has for disks that are copied along. Cancel safe.
    pub async fn room_for_disks(&self, folder: &Path) -> Result<Room, StorageError> {
        let state = Arc::clone(&self.inner.state);
        let look = move |folder: &Path| libvirt::room(&state, folder);
        self.storage().ask_within(STORAGE_LIMIT, folder, look).await
    }

    /// Makes sure that an offered domain is the one whose place is kept.
    pub fn check_offer(&self, name: &str, offer: &Offer) -> Result<(), VmError> {
        self.inner.expected(name, offer).map(drop)
    }

    /// Has libvirt prepare a domain whose place is kept, with files for the disks that are copied.
    /// Gives what the source's libvirt needs.
    ///
    /// Cancel safe: once polled it is carried out.
    ///
    /// # Errors
    /// No such domain is expected, it is not what was said of it, or libvirt does not take it.
    pub async fn receive(
        &self,
        name: &str,
        migration: MigrationId,
        handover: Handover,
    ) -> Result<(Arc<Vm>, Cookie), VmError> {
        let name = name.to_owned();
        let receive =
            async move |inner: Arc<Inner>| inner.receive(&name, Some(migration), handover).await;
        self.detached(receive).await
    }
}

impl Inner {
    pub(super) fn libvirt(&self, name: &str) -> Result<&Libvirt, VmError> {
        let why = || anyhow::anyhow!("this host's agent.toml has no [libvirt]");
        self.libvirt.as_ref().ok_or_else(|| of_domain(name)(why()))
    }

    /// The spec of a domain as libvirt has it now.
    async fn describe(&self, domain: &Domain) -> Result<VmSpec, VmError> {
        let name = &identity::vm_name(domain);
        let libvirt = self.libvirt(name)?;
        let spec = async {
            let client = libvirt.connect().await?;
            let xml = client.call(call::migratable_xml(domain)).await?;
            let (mut now, pools) = (described(&xml)?, libvirt.pools());
            if now.unplugged_bytes > 0 {
                // Only this XML says what the guest still has, if less is requested.
                let live = client.call(call::live_xml(domain)).await?;
                now.unplugged_bytes = Description::read(&live)?.unplugged_bytes;
            }
            // A network that is not seen at the moment is still what it was.
            let known = self.get(name).map(|vm| vm.spec().device_kinds()).unwrap_or_default();
            let is_pool =
                |name: &str| known.contains_key(name) || pools.iter().any(|pool| pool.name == name);
            anyhow::Ok(libvirt::spec(&now, is_pool)?)
        };
        spec.await.map_err(of_domain(name))
    }

    /// Manages a domain by another spec.
    async fn renew(&self, spec: VmSpec) -> Result<bool, VmError> {
        let name = spec.name().to_owned();
        let Some((_busy, Taken::Vm(vm))) = self.take(&name).await? else { return Ok(false) };
        if !may_change(&vm) {
            return Ok(false);
        }
        let (status, state) = (vm.status(), vm.run_state().await);
        let (dir, text) = (vm.dir().clone(), spec.text().to_owned());
        let written = dir.clone();
        blocking(move || written.write_spec(&text)).await?;
        let driver = self.domain_driver(&spec, &dir).await?;
        let vm = self.domain((spec, dir), driver, status, state).await?;
        self.insert(&name, vm.spec().needed_bytes(), Some(vm));
        info!(vm = name, "the domain has changed");
        Ok(true)
    }

    async fn expect(&self, spec: VmSpec, standing: LocalRole) -> Result<(), VmError> {
        let name = spec.name().to_owned();
        self.libvirt(&name)?;
        let _busy = self.busy(&name).await;
        let facts = match self.get(&name) {
            Some(vm) => Some(vm.facts().await),
            None => self.left(&name).as_ref().map(super::left::facts),
        };
        let step = match standing.mark {
            Some(mark) => preparation(facts.as_ref(), mark.migration),
            None => facts.map_or(Preparation::Boot, |_| Preparation::Taken),
        };
        match step {
            Preparation::Ready => return Ok(()),
            Preparation::Taken => return Err(VmError::Exists { name }),
            Preparation::Replace => self.forget(&name).await?,
            Preparation::Boot => {}
        }
        // libvirt says how its QEMU is held, so the answer matters only if it is a refusal.
        self.is_confined(&spec).await?;
        self.reserve(&spec, false)?;
        let status = status(standing, false);
        if let Err(error) = self.create_dir(&spec, &status).await {
            self.vacate(&name);
            return Err(error);
        }
        self.insert_left(VmSummary {
            name,
            uuid: None,
            memory_bytes: spec.needed_bytes(),
            run_state: VmState::Incoming,
            standing: status.standing,
            may_have_run: false,
            powered_off: false,
            moves_paused: false,
            qemu_version: String::new(),
            machine: spec.machine().to_owned(),
            spec_toml: spec.text().to_owned(),
            devices: spec.device_kinds(),
            migrating_devices: 0,
        });
        Ok(())
    }

    /// The spec of a domain whose place is kept, if it is what is offered.
    fn expected(&self, name: &str, offer: &Offer) -> Result<VmSpec, VmError> {
        let failed = of_domain(name);
        let spec = self.state.vm(name).read_spec()?;
        let spec = VmSpec::parse(&spec).map_err(|error| failed(error.into()))?;
        check(&spec, offer).map_err(failed)
    }

    /// A backup has no migration.
    async fn receive(
        &self,
        name: &str,
        migration: Option<MigrationId>,
        handover: Handover,
    ) -> Result<(Arc<Vm>, Cookie), VmError> {
        let libvirt = self.libvirt(name)?.clone();
        let failed = of_domain(name);
        let (_busy, standing) = match self.take(name).await? {
            Some((busy, Taken::Left(left)))
                if left.standing.mark.map(|mark| mark.migration) == migration =>
            {
                (busy, left.standing)
            }
            _ => return Err(VmError::Unknown { name: name.to_owned() }),
        };
        let dir = self.state.vm(name);
        let spec = self.expected(name, &handover.offer)?;
        let prepared = self.prepare(&libvirt, (&spec, &dir), handover).await;
        let (driver, cookie) = prepared.map_err(failed)?;
        let status = status(standing, true);
        // Without its driver libvirt kills it.
        let vm = self.domain((spec, dir), driver, status, VmState::Incoming).await?;
        // It may have been detached here before it left by other means.
        self.attach_again(name).await?;
        self.insert(name, vm.spec().needed_bytes(), Some(vm.clone()));
        info!(vm = name, "libvirt waits for a domain");
        Ok((vm, cookie))
    }

    /// Makes the disks of a domain that arrives, defines it, and has libvirt start its QEMU.
    async fn prepare(
        &self,
        libvirt: &Libvirt,
        (spec, dir): (&VmSpec, &VmDir),
        Handover { mut offer, autostart, copied, definition }: Handover,
    ) -> anyhow::Result<(Arc<DomainDriver>, Cookie)> {
        let (name, domain) = (spec.name(), rackferry_libvirt::identity::domain(&offer.xml)?);
        let definitions = self.definitions().context("no libvirt")?;
        libvirt::note_user(&offer.xml);
        let socket = libvirt::sockets::make_way(&domain, &offer.xml)?;
        note::make(dir)?;
        identity::write(dir, &domain).await?;
        let disks = CopiedDisk::along(&copied, libvirt::disk_socket(&domain)).arriving();
        let own = self.make_disks(libvirt, (name, &offer.xml), copied).await?;
        offer.persistent &= definition.is_none();
        definitions.accept(name, (&domain, &offer.xml), autostart, definition).await?;
        let client = libvirt.connect().await?;
        let (arrival, cookie) =
            Arrival::prepare(client, (&domain, &offer), &socket, &disks).await?;
        definitions.save_owners(name, own).await?;
        let driver = DomainDriver::new(libvirt.connect().await?, domain, spec, dir).await?;
        driver.arrives(arrival, libvirt::optional_media(&offer.xml, Startup::Requisite));
        Ok((Arc::new(driver), cookie))
    }

    /// The driver of a domain that has a folder here.
    pub(super) async fn domain_driver(
        &self,
        spec: &VmSpec,
        dir: &VmDir,
    ) -> Result<Arc<DomainDriver>, VmError> {
        let libvirt = self.libvirt(spec.name())?;
        let driver = async {
            let client = libvirt.connect().await?;
            let domain = identity::find(&client, spec.name(), dir).await?;
            let domain = domain.context("libvirt does not know it")?;
            DomainDriver::new(client, domain, spec, dir).await
        };
        driver.await.map(Arc::new).map_err(of_domain(spec.name()))
    }

    /// Takes over a domain that runs.
    pub(super) async fn take_domain(
        &self,
        spec: VmSpec,
        status: Status,
    ) -> Result<Arc<Vm>, VmError> {
        let name = spec.name().to_owned();
        let dir = self.create_dir(&spec, &status).await?;
        let taken = async {
            let driver = self.domain_driver(&spec, &dir).await?;
            self.domain((spec, dir), driver, status, VmState::Running).await
        };
        let taken = taken.await;
        if taken.is_err() {
            self.remove_dir(&name).await?;
        }
        taken
    }

    /// The VM of a domain.
    async fn domain(
        &self,
        (spec, dir): (VmSpec, VmDir),
        driver: Arc<DomainDriver>,
        mut status: Status,
        state: VmState,
    ) -> Result<Arc<Vm>, VmError> {
        let process = libvirt::pid(driver.domain()).map(QemuProcess::of_pid).transpose()?.flatten();
        // libvirt notices its end a little later.
        let process = process.context("its QEMU has ended").map_err(of_domain(spec.name()))?;
        status.process = Some(process.id().clone());
        let process = Some(process);
        let memory = Memory::find(&spec, &status, process.as_ref()).await?;
        let (written, kept) = (dir.clone(), status.clone());
        blocking(move || written.write_status(&kept)).await?;
        let (machine, driver) = (spec.machine().to_owned(), driver as Arc<dyn Driver>);
        let (changes, let_run) = (self.changes.clone(), state == VmState::Running);
        let parts =
            Parts { spec, dir, machine, process, driver, memory, status, state, let_run, changes };
        Ok(Vm::new(parts))
    }
}

/// A domain under the name of its VM.
fn described(xml: &str) -> anyhow::Result<Description> {
    let name = identity::vm_name(&rackferry_libvirt::identity::domain(xml)?);
    Ok(Description { name, ..Description::read(xml)? })
}

/// A target that was told of its spec would refuse it with another one.
fn may_change(vm: &Vm) -> bool {
    vm.domain().is_some() && !vm.is_dead() && vm.status().standing.mark.is_none()
}

/// Makes sure that a domain has what its registered spec says, and no more: that is what this host
/// was asked for.
fn check(spec: &VmSpec, offer: &Offer) -> anyhow::Result<VmSpec> {
    let kinds = spec.device_kinds();
    let offered = libvirt::spec(&described(&offer.xml)?, |name| kinds.contains_key(name))?;
    anyhow::ensure!(
        offered.text() == spec.text(),
        "the domain is not as its registered spec says: see `rackferry vm spec {}`",
        spec.name()
    );
    Ok(offered)
}

fn status(standing: LocalRole, attached: bool) -> Status {
    Status {
        standing,
        process: None,
        memfd: None,
        attached,
        uid: None,
        powered_off: false,
        devices: Vec::new(),
    }
}

/// Names the domain that something has failed for.
pub(super) fn of_domain(name: &str) -> impl Fn(anyhow::Error) -> VmError {
    let name = name.to_owned();
    move |error| VmError::Domain { name: name.clone(), why: format!("{error:#}") }
}
