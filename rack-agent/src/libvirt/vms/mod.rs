//! Domains of libvirt among the VMs of this host: those that run here, and those that arrive.

mod backend;
mod disks;

use std::sync::Arc;

use anyhow::Context;
use rackferry_libvirt::client::Client;
use rackferry_libvirt::disks::Startup;
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::moves::{Arrival, Offer};
use rackferry_libvirt::wire::Domain;
use rackferry_libvirt::wire::call::{self, Cookie};
use rackferry_proto::v1;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::driver::abandoned::end_if_abandoned;
use crate::libvirt::{self, CopiedDisk, DomainDriver, Handover, Libvirt};
use crate::spec::VmSpec;
use crate::vm::error::of_domain;
use crate::vm::machine::Parts;
use crate::vm::machine::memory::Memory;
use crate::vm::manager::table::Taken;
use crate::vm::state_dir::note;
use crate::vm::{
    LocalRole, Mark, MigrationId, QemuProcess, Side, Status, Supervisor, Toolstack, Vm, VmDir,
    VmError, VmManager, VmState, identity,
};

impl Libvirt {
    /// Manages a domain that runs here.
    ///
    /// # Errors
    /// libvirt does not answer, or the domain has something that no VM can have.
    pub async fn manage(&self, vms: &VmManager, domain: &Domain) -> Result<Arc<Vm>, VmError> {
        vms.start(self.launcher(vms.supervisor()).describe(domain).await?, 0).await
    }

    /// Describes a managed domain anew if its operator has changed it, for example by a disk that
    /// was plugged in. Not while it takes part in a migration. True if it has changed.
    ///
    /// Cancel safe: once polled it is carried out.
    ///
    /// # Errors
    /// libvirt does not answer, or the domain has something that no VM can have.
    pub async fn describe_again(&self, vms: &VmManager, name: &str) -> Result<bool, VmError> {
        let Some(vm) = vms.supervisor().table.get(name).filter(|vm| may_change(vm)) else {
            return Ok(false);
        };
        // A pair ends when its domain changes.
        let Some(driver) = self.driver(&vm).filter(|_| !vms.is_paired(name)) else {
            return Ok(false);
        };
        let now = match self.launcher(vms.supervisor()).describe(driver.domain()).await {
            // The domain has ended meanwhile, or has begun to move.
            Err(_) if !may_change(&vm) || vm.process().is_some_and(QemuProcess::has_ended) => {
                return Ok(false);
            }
            now => now?,
        };
        if vm.spec().text() == now.text() && vm.spec().needed_bytes() == now.needed_bytes() {
            return Ok(false);
        }
        let libvirt = self.clone();
        vms.detached(async move |supervisor| libvirt.launcher(&supervisor).renew(now).await).await
    }

    /// Keeps a place for a domain that is to arrive: its XML comes from its source, with
    /// [`Self::receive`].
    ///
    /// Cancel safe: once polled it is carried out.
    ///
    /// # Errors
    /// The name is taken, it does not fit, or the host's policy does not allow it.
    pub async fn expect(
        &self,
        vms: &VmManager,
        spec: VmSpec,
        migration: MigrationId,
        generation: u64,
    ) -> Result<(), VmError> {
        let mark = Mark { migration, generation, side: Side::Target };
        // A repeated order finds its own functions taken.
        if vms.standing(spec.name()).and_then(|standing| standing.mark) != Some(mark) {
            let named = |source| VmError::Device { name: spec.name().to_owned(), source };
            vms.lacks_functions(&spec).map_err(named)?;
        }
        vms.detached(async move |supervisor| {
            supervisor.expect(spec, LocalRole::incoming(mark)).await
        })
        .await
    }

    /// Has libvirt prepare the backup of a domain, as for a migration. Not cancel safe.
    pub(crate) async fn prepare_backup(
        &self,
        vms: &VmManager,
        spec: VmSpec,
        handover: &mut Handover,
        shared: &[v1::DiskPlace],
    ) -> anyhow::Result<Arc<Vm>> {
        let name = spec.name().to_owned();
        vms.supervisor().expect(spec, LocalRole::BACKUP).await?;
        libvirt::shared_files::create_copies(vms, self, &name, handover, shared).await?;
        let (launcher, never) = (self.launcher(vms.supervisor()), CancellationToken::new());
        Ok(launcher.receive(&name, None, handover.clone(), &never).await?.0)
    }

    /// Makes sure that an offered domain is the one whose place is kept.
    pub fn check_offer(&self, vms: &VmManager, name: &str, offer: &Offer) -> Result<(), VmError> {
        self.launcher(vms.supervisor()).expected(name, offer).map(drop)
    }

    /// Has libvirt prepare a domain whose place is kept, with files for the disks that are copied.
    /// Gives what the source's libvirt needs. Once it is `abandoned`, a QEMU that hangs is ended.
    ///
    /// Cancel safe: once polled it is carried out.
    ///
    /// # Errors
    /// No such domain is expected, it is not what was said of it, or libvirt does not take it.
    pub async fn receive(
        &self,
        vms: &VmManager,
        name: &str,
        migration: MigrationId,
        handover: Handover,
        abandoned: CancellationToken,
    ) -> Result<(Arc<Vm>, Cookie), VmError> {
        let name = name.to_owned();
        let libvirt = self.clone();
        let receive = async move |supervisor: Arc<Supervisor>| {
            libvirt
                .launcher(&supervisor)
                .receive(&name, Some(migration), handover, &abandoned)
                .await
        };
        vms.detached(receive).await
    }

    /// The driver of a domain that has a folder here.
    async fn domain_driver(
        &self,
        spec: &VmSpec,
        dir: &VmDir,
    ) -> Result<Arc<DomainDriver>, VmError> {
        let driver = async {
            let client = self.connect().await?;
            let domain = find_domain(&client, spec.name(), dir).await?;
            let domain = domain.context("libvirt does not know it")?;
            DomainDriver::new(self, client, domain, spec, dir).await
        };
        driver.await.map_err(of_domain(spec.name()))
    }

    fn launcher<'a>(&'a self, supervisor: &'a Supervisor) -> Launcher<'a> {
        Launcher { libvirt: self, supervisor }
    }
}

/// Makes VMs of domains. Its work is not cancel safe.
struct Launcher<'a> {
    libvirt: &'a Libvirt,
    supervisor: &'a Supervisor,
}

impl Launcher<'_> {
    /// The spec of a domain as libvirt has it now.
    async fn describe(&self, domain: &Domain) -> Result<VmSpec, VmError> {
        let name = &identity::vm_name(domain);
        let libvirt = self.libvirt;
        let spec = async {
            let client = libvirt.connect().await?;
            let xml = client.call(call::migratable_xml(domain)).await?;
            let mut now = described(&xml)?;
            let pools = libvirt.pools();
            if now.unplugged_bytes > 0 {
                // Only this XML says what the guest still has, if less is requested.
                let live = client.call(call::live_xml(domain)).await?;
                now.unplugged_bytes = Description::read(&live)?.unplugged_bytes;
            }
            // A network that is not seen at the moment is still what it was.
            let managed = self.supervisor.table.get(name);
            let known = managed.map(|vm| vm.spec().device_kinds()).unwrap_or_default();
            let is_pool =
                |name: &str| known.contains_key(name) || pools.iter().any(|pool| pool.name == name);
            anyhow::Ok(libvirt::spec(&now, is_pool)?)
        };
        spec.await.map_err(of_domain(name))
    }

    /// Manages a domain by another spec.
    async fn renew(&self, spec: VmSpec) -> Result<bool, VmError> {
        let name = spec.name().to_owned();
        let Some((_busy, Taken::Vm(vm))) = self.supervisor.table.take(&name).await else {
            return Ok(false);
        };
        if !may_change(&vm) {
            return Ok(false);
        }
        let status = vm.status();
        let state = vm.run_state().await;
        let dir = vm.dir().clone();
        dir.save_spec(&spec).await?;
        let driver = self.libvirt.domain_driver(&spec, &dir).await?;
        let vm = self.domain(spec, dir, driver, status, state).await?;
        self.supervisor.table.insert(&name, vm);
        info!(vm = name, "the domain has changed");
        Ok(true)
    }

    /// The spec of a domain whose place is kept, if it is what is offered.
    fn expected(&self, name: &str, offer: &Offer) -> Result<VmSpec, VmError> {
        let failed = of_domain(name);
        let spec = self.supervisor.state.vm(name).read_spec()?;
        let spec = VmSpec::parse(&spec).map_err(|error| failed(error.into()))?;
        check(&spec, offer).map_err(failed)
    }

    /// A backup has no migration.
    async fn receive(
        &self,
        name: &str,
        migration: Option<MigrationId>,
        handover: Handover,
        abandoned: &CancellationToken,
    ) -> Result<(Arc<Vm>, Cookie), VmError> {
        let failed = of_domain(name);
        let (_busy, standing) = match self.supervisor.table.take(name).await {
            Some((busy, Taken::Left(left)))
                if left.standing.mark.map(|mark| mark.migration) == migration =>
            {
                (busy, left.standing)
            }
            _ => return Err(VmError::Unknown { name: name.to_owned() }),
        };
        let dir = self.supervisor.state.vm(name);
        let spec = self.expected(name, &handover.offer)?;
        let prepared = self.prepare(&spec, &dir, handover, standing.is_backup(), abandoned).await;
        let (driver, cookie) = prepared.map_err(failed)?;
        let status = Status::new(standing, true);
        // Without its driver libvirt kills it.
        let vm = self.domain(spec, dir, driver, status, VmState::Incoming).await?;
        // The domain may have been detached here before it left by other means.
        self.supervisor.attach_again(name).await?;
        self.supervisor.table.insert(name, vm.clone());
        info!(vm = name, "libvirt waits for a domain");
        Ok((vm, cookie))
    }

    /// Makes the disks of a domain that arrives, defines it, and has libvirt start its QEMU.
    async fn prepare(
        &self,
        spec: &VmSpec,
        dir: &VmDir,
        Handover { mut offer, autostart, copied, definition, .. }: Handover,
        is_backup: bool,
        abandoned: &CancellationToken,
    ) -> anyhow::Result<(Arc<DomainDriver>, Cookie)> {
        let name = spec.name();
        let domain = rackferry_libvirt::identity::domain(&offer.xml)?;
        let libvirt = self.libvirt;
        let definitions = libvirt.definitions(self.supervisor);
        libvirt::note_user(&offer.xml);
        let socket = libvirt::sockets::make_way(&domain, &offer.xml)?;
        note::mark_never_resumed(dir)?;
        identity::write(dir, &domain).await?;
        let disks = CopiedDisk::along(&copied, libvirt::disk_socket(&domain)).arriving();
        let own = self.make_disks(name, &offer.xml, copied, is_backup).await?;
        offer.persistent &= definition.is_none();
        definitions.accept(name, &domain, &offer.xml, autostart, definition).await?;
        let client = libvirt.connect().await?;
        let (arrival, cookie) = tokio::select! {
            prepared = Arrival::prepare(client, &domain, &offer, &socket, &disks) => prepared?,
            never = Box::pin(end_if_abandoned(libvirt, &domain, abandoned)) => match never {},
        };
        definitions.save_owners_of(name, own, is_backup).await?;
        // A backup hides its copies when it has opened them, too.
        if !is_backup {
            let dir = dir.clone();
            tokio::task::spawn_blocking(move || dir.copies().hide()).await??;
        }
        let driver =
            DomainDriver::new(libvirt, libvirt.connect().await?, domain, spec, dir).await?;
        driver.arrives(arrival, libvirt::optional_media(&offer.xml, Startup::Requisite));
        Ok((driver, cookie))
    }

    /// Takes over a domain that runs.
    async fn take_domain(&self, spec: VmSpec, status: Status) -> Result<Arc<Vm>, VmError> {
        let name = spec.name().to_owned();
        let dir = self.supervisor.create_dir(&spec, &status).await?;
        let taken = async {
            let driver = self.libvirt.domain_driver(&spec, &dir).await?;
            self.domain(spec, dir, driver, status, VmState::Running).await
        };
        let taken = taken.await;
        if taken.is_err() {
            self.supervisor.remove_dir(&name).await?;
        }
        taken
    }

    /// The VM of a domain.
    async fn domain(
        &self,
        spec: VmSpec,
        dir: VmDir,
        driver: Arc<DomainDriver>,
        mut status: Status,
        state: VmState,
    ) -> Result<Arc<Vm>, VmError> {
        let process = libvirt::pid(driver.domain()).map(QemuProcess::of_pid).transpose()?.flatten();
        // libvirt notices its end a little later.
        let process = process.context("its QEMU has ended").map_err(of_domain(spec.name()))?;
        status.process = Some(process.id().clone());
        let process = Some(process);
        let memory = Memory::find(&spec, None, process.as_ref()).await?;
        dir.save_status(&status).await?;
        let machine = spec.machine().to_owned();
        let changes = self.supervisor.table.changes.clone();
        let let_run = state == VmState::Running;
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
    vm.spec().is_domain() && !vm.is_dead() && vm.status().standing.mark.is_none()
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

/// The domain of a VM: the saved one, else the one that has its name, which is saved then.
async fn find_domain(client: &Client, name: &str, dir: &VmDir) -> anyhow::Result<Option<Domain>> {
    if let Some(domain) = identity::read(dir)? {
        return Ok(Some(domain));
    }
    let mut all = client.call(call::list_active()).await?;
    all.extend(client.call(call::list_inactive()).await?);
    let found = all.into_iter().find(|domain| identity::vm_name(domain) == name);
    if let Some(domain) = &found {
        identity::write(dir, domain).await?;
    }
    Ok(found)
}
