//! Restarts the domains of a dead host, and removes those that were restarted elsewhere.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use rackferry_agent_core::locks::admit_second_writer;
use rackferry_libvirt::client::Client;
use rackferry_libvirt::passwords;
use rackferry_libvirt::wire::{Domain, DomainState, Reason, call};
use rackferry_proto::v1;
use tokio::time::sleep;

use super::boot_bar::{self, Cause};
use super::{Domains, Libvirt, bar, locks, off, preflight, restarted, tpm};
use crate::metrics::Fallback;
use crate::recovery::{
    DiskOwners, MayRun, Outdated, Recovery, RecoveryBackend, claim_disks, obstacle, passes,
};
use crate::vm::error::of_domain;
use crate::vm::{Vm, VmManager, identity};

/// Where libvirt keeps the definitions of persistent domains.
const DEFINED: &str = "/etc/libvirt/qemu";
/// The pauses until a domain that runs is managed.
const WAITS: [Duration; 200] = [Duration::from_millis(50); _];

#[async_trait]
impl RecoveryBackend for Domains {
    async fn save(&self, vms: &VmManager, vm: &Vm) -> Result<v1::Definition> {
        let libvirt = self.libvirt()?;
        let driver = self.driver(vm)?;
        let domain = driver.domain();
        let client = libvirt.connect().await?;
        let mut definition = off::read(&client, vms.storage(), domain).await?;
        // Secrets do not belong in the log.
        definition.tpm_files.clear();
        definition.xml = for_log(&definition.xml);
        let has_cookies = passwords::has_cookies(&definition.xml);
        ensure!(!has_cookies, obstacle("the cookies of its disk are on its host alone"));
        definition.transient = !client.call(call::is_persistent(domain)).await?;
        drop(client);
        definition.autostart |= libvirt.definitions(vms.supervisor()).has_autostart(vm.name())?;
        definition.disks =
            preflight::off::to_restart(vms, libvirt, vm, domain, &definition.xml).await?;
        let storage = vms.storage();
        definition.network_disks =
            preflight::network_disks::of_definition(libvirt, storage, &definition, Some(domain))
                .await?;
        Box::pin(preflight::restart::prove(libvirt, vm, domain, &mut definition)).await?;
        Ok(definition)
    }

    async fn network_disks(&self, vm: &Vm) -> Result<Vec<v1::NetworkDisk>> {
        let (libvirt, driver) = (self.libvirt()?, self.driver(vm)?);
        let xml = super::xml::live(&libvirt.connect().await?, driver.domain()).await?;
        preflight::network_disks::list(libvirt, &xml, Some(driver.domain())).await
    }

    async fn is_unlocked(&self, vms: &VmManager, vm: &Vm) -> Result<bool> {
        let (libvirt, driver) = (self.libvirt()?, self.driver(vm)?);
        let xml = libvirt.connect().await?.call(call::definition(driver.domain())).await?;
        Ok(admit_second_writer(&locks::of(vms, vm.name(), &xml).await?))
    }

    async fn autostarts(&self, vms: &VmManager, vm: &Vm) -> Result<bool> {
        let (libvirt, driver) = (self.libvirt()?, self.driver(vm)?);
        let is_on = libvirt.connect().await?.call(call::autostart(driver.domain())).await?;
        Ok(is_on || libvirt.definitions(vms.supervisor()).has_autostart(vm.name())?)
    }

    async fn bar_after_boot(&self, vm: &Vm, is_barred: bool) {
        let (Ok(libvirt), Ok(driver)) = (self.libvirt(), self.driver(vm)) else { return };
        let domain = &driver.domain().name;
        let done = match is_barred {
            true => libvirt.bar_from_next_boot(domain).await,
            false => boot_bar::lift(domain, Cause::Restart).await,
        };
        if let Err(error) = done {
            let why = format!("a hook will refuse its start after a boot: {error:#}");
            Fallback::DefinitionStays.report(vm.name(), why);
        }
    }

    fn definition_files(&self, vm: &Vm) -> Vec<PathBuf> {
        let Some(driver) = self.0.as_ref().and_then(|it| it.driver(vm)) else { return Vec::new() };
        let domain = driver.domain();
        let (defined, file) = (Path::new(DEFINED), format!("{}.xml", domain.name));
        vec![super::status_file(domain), defined.join(&file), defined.join("autostart").join(file)]
    }

    async fn xml(&self, vm: &Vm) -> Result<Option<String>> {
        let (libvirt, driver) = (self.libvirt()?, self.driver(vm)?);
        let client = libvirt.connect().await?;
        match client.call(call::definition(driver.domain())).await {
            Err(error) if error.is_no_domain() => Ok(None),
            xml => Ok(Some(xml?)),
        }
    }

    async fn start(
        &self,
        recovery: &Recovery,
        order: &v1::RecoveryOrder,
        definition: v1::Definition,
    ) -> Result<()> {
        let libvirt = self.0.as_ref().context("its agent.toml has no [libvirt]")?;
        start_domain(recovery, libvirt, order, definition).await
    }

    fn has_work_after_boot(&self, order: &v1::RecoveryOrder) -> bool {
        // Its autostart may not be set yet, or it is to be transient.
        !order.packed.is_empty()
    }

    async fn remove(&self, vms: &VmManager, order: &v1::RecoveryOrder) -> Result<()> {
        let name = order.vm.as_str();
        let listed = vms.summary(name).await;
        if !vms.may_disown(name, &order.uuid, listed.as_ref()) {
            return Ok(());
        }
        let libvirt = self.libvirt().map_err(of_domain(name))?;
        let supervisor = vms.supervisor();
        let busy = supervisor.table.busy(name).await;
        let removed = Box::pin(restarted::remove(vms, libvirt, order)).await;
        supervisor.table.forget_unused(name, busy);
        if removed? && let Some(_taken) = supervisor.table.take(name).await {
            supervisor.remove(name).await?;
        }
        Ok(())
    }
}

/// A backup owns its VM before it loses its bar, which would stop every restart.
fn for_log(xml: &str) -> String {
    passwords::withhold(&bar::set(xml, false))
}

async fn start_domain(
    recovery: &Recovery,
    libvirt: &Libvirt,
    order: &v1::RecoveryOrder,
    definition: v1::Definition,
) -> Result<()> {
    let vms = &recovery.vms;
    let name = order.vm.as_str();
    let domain = rackferry_libvirt::identity::domain(&definition.xml)?;
    let is_it = identity::vm_name(&domain) == name && identity::uuid(&domain) == order.uuid;
    ensure!(is_it, "its saved definition is of another domain");
    let _turn = libvirt.turn().await;
    let found = async {
        let client = libvirt.connect().await?;
        anyhow::Ok((client.state(&domain).await?, client))
    };
    let (state, client) = if order.repeated { found.await.context(MayRun)? } else { found.await? };
    let owners = match state {
        None | Some(DomainState::Off(_)) => {
            let is_managed =
                libvirt.manages(&domain.name, &definition.xml) && !vms.is_left_alone(&order.vm);
            ensure!(
                is_managed,
                "its agent would not manage the domain: see [libvirt] in agent.toml"
            );
            boot(recovery, libvirt, &client, &domain, &definition, state.is_some()).await?
        }
        Some(DomainState::Paused(Reason::Migration)) => bail!(MayRun),
        Some(_) => DiskOwners::default(),
    };
    if !is_managed_soon(vms, name).await {
        take_back(vms, libvirt, &client, &domain, state.is_some()).await?;
        owners.restore(vms, name).await;
        bail!("it has ended at once; see its log in /var/log/libvirt/qemu");
    }
    let settle = async {
        match (definition.transient, client.call(call::is_persistent(&domain)).await?) {
            (true, true) => client.call(call::undefine(&domain)).await?,
            (false, true) if definition.autostart => {
                off::set_autostart(&client, &domain, true).await?
            }
            _ => {}
        }
        anyhow::Ok(())
    };
    settle.await.context(MayRun)
}

async fn boot(
    recovery: &Recovery,
    libvirt: &Libvirt,
    client: &Client,
    domain: &Domain,
    definition: &v1::Definition,
    is_defined: bool,
) -> Result<DiskOwners> {
    let vms = &recovery.vms;
    let name = identity::vm_name(domain);
    let definitions = libvirt.definitions(vms.supervisor());
    ensure!(!definitions.is_held(&name), "a migration holds its definition here");
    let mut definition = definition.clone();
    super::note_user(&definition.xml);
    match claim_disks(recovery, &name, &mut definition).await {
        Err(error) if error.is::<Outdated>() => {
            definitions.keep_copy(&name, &definition.xml).await?;
            let file = super::saved_xml::LAST.of(&vms.supervisor().config.state_dir, &name);
            bail!("{error}; its definition is in {} there", file.path().display());
        }
        claimed => claimed?,
    }
    // This comes first, because the read of a header can take the lock of a guest at Ceph.
    locks::ensure_sole_writer(recovery, libvirt, &name, &definition.xml).await?;
    let (checks, strictness) = (&recovery.preflight, recovery.preflight.restart_strictness());
    passes(preflight::off::arrives(checks, libvirt, &definition, Vec::new(), strictness).await?)?;
    if is_defined {
        let is_saved = client.call(call::has_saved_memory(domain)).await?;
        ensure!(!is_saved, "it has outdated saved memory here: virsh managedsave-remove");
    }
    definition.tpm_files = tpm::kept(vms.storage(), &definition.xml).await?;
    if off::shares_variables(vms.storage(), domain, &definition.xml).await {
        // Those are newer than the saved ones.
        definition.variables.clear();
    }
    let owners = DiskOwners::read(vms, &definition.disks).await?;
    off::define(client, vms.supervisor(), domain, definition).await?;
    let start = async {
        libvirt.bar_from_next_boot(&domain.name).await?;
        anyhow::Ok(client.call(call::start(domain)).await?)
    };
    let Err(error) = start.await else { return Ok(owners) };
    take_back(vms, libvirt, client, domain, is_defined).await?;
    owners.restore(vms, &name).await;
    Err(error)
}

async fn is_managed_soon(vms: &VmManager, name: &str) -> bool {
    for pause in WAITS {
        if vms.get(name).is_ok_and(|vm| !vm.is_dead()) {
            return true;
        }
        sleep(pause).await;
    }
    false
}

/// Makes sure that a domain has not started, and removes the definition that was made for it.
async fn take_back(
    vms: &VmManager,
    libvirt: &Libvirt,
    client: &Client,
    domain: &Domain,
    was_defined: bool,
) -> Result<()> {
    let state = client.state(domain).await.context(MayRun)?;
    ensure!(matches!(state, None | Some(DomainState::Off(_))), MayRun);
    if was_defined {
        return Ok(());
    }
    let definitions = libvirt.definitions(vms.supervisor());
    definitions.undefine(&identity::vm_name(domain), client, domain, state.is_some()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_saved_definition_has_no_bar() {
        let xml = "<domain>\n</domain>\n";
        let barred = bar::set(xml, true);
        assert!(bar::is_in(&barred));
        assert_eq!(for_log(&barred), xml);
    }
}
