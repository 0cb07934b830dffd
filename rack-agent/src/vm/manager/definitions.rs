//! Definitions of domains follow their VMs, by the rules of [`rackferry_agent_core::definition`].

use std::time::Duration;

use rackferry_agent_core::{Step, definition};
use tokio::time::timeout;
use tracing::warn;

use super::domain::of_domain;
use super::{Inner, VmManager};
use crate::spec::VmSpec;
use crate::vm::driver::libvirt::{Definitions, identity};
use crate::vm::{Vm, VmError, VmState};

/// The end of a migration waits so long for autostart. After that it is restored in the background.
const RESTORED_WITHIN: Duration = Duration::from_secs(5);
/// libvirt does some things step by step: a name that cannot be looked up costs seconds each time.
const REMOVED_WITHIN: Duration = Duration::from_secs(60);

impl VmManager {
    /// The definitions that migrations hold on this host, if its domains are managed.
    #[must_use]
    pub fn definitions(&self) -> Option<Definitions<'_>> {
        self.inner.definitions()
    }

    /// Restores autostart wherever that is due and not done: libvirt was down, or an agent was
    /// killed.
    pub async fn restore_definitions(&self) {
        self.hold_adopted().await;
        let names = self.definitions().map(|all| all.held()).unwrap_or_default();
        for name in names {
            let is_kept = self.standing(&name).is_some_and(|vm| definition::is_kept(&vm));
            if is_kept && let Ok(Some(_taken)) = self.inner.take(&name).await {
                self.inner.restore_definition(&name).await;
            }
        }
    }

    /// Holds the definitions of domains that an agent of an earlier version has stopped for good.
    async fn hold_adopted(&self) {
        let Some(definitions) = self.definitions() else { return };
        let is_due =
            |vm: &Vm| vm.last_facts().state == VmState::MovedOut && !definitions.is_held(vm.name());
        for vm in self.all().into_iter().filter(|vm| is_due(vm)) {
            let (Some(driver), name) = (vm.domain(), vm.name()) else { continue };
            let Ok(Some(_taken)) = self.inner.take(name).await else { continue };
            if vm.is_dead() || vm.status().standing.mark.is_none() || !is_due(&vm) {
                continue;
            }
            let held = async {
                definitions.hold(name, driver.domain()).await?;
                definitions.save_owners(name, Vec::new()).await
            };
            if let Err(error) = held.await {
                warn!(vm = name, error = format!("{error:#}"), "its definition is not held");
            }
        }
    }
}

impl Inner {
    pub(super) fn definitions(&self) -> Option<Definitions<'_>> {
        let libvirt = self.libvirt.as_ref()?;
        Some(Definitions::new(libvirt, &self.config.state_dir, &self.storage))
    }

    /// Gives a domain its autostart back, if it belongs here and a migration has held that. Called
    /// with the name taken.
    pub(super) async fn restore_definition(&self, name: &str) {
        let Some(definitions) = self.definitions() else { return };
        if !self.standing(name).as_ref().is_some_and(definition::is_kept) || self.is_paired(name) {
            return;
        }
        let restored = timeout(RESTORED_WITHIN, definitions.restore(name));
        let restored = restored.await.unwrap_or_else(|late| Err(late.into()));
        if let Err(error) = restored {
            let error = format!("{error:#}");
            warn!(vm = name, error, "the domain's autostart is not restored yet");
        }
    }

    /// The files of a domain that libvirt has ended as migrated keep the owners that libvirt has
    /// given them.
    pub(super) async fn forget_owners(&self, vm: &Vm) -> Result<(), VmError> {
        match self.definitions().zip(vm.domain()) {
            Some((definitions, driver)) if driver.is_confirmed() => {
                definitions.forget_owners(vm.name()).await.map_err(of_domain(vm.name()))
            }
            _ => Ok(()),
        }
    }

    /// Removes the definition of a domain whose QEMU this step has ended. Called with the name
    /// taken.
    pub(super) async fn remove_definition(&self, spec: &VmSpec, step: Step) -> Result<(), VmError> {
        let name = spec.name();
        if !spec.is_domain() {
            return Ok(());
        }
        let libvirt = self.libvirt(name)?;
        let Some(definitions) = self.definitions() else { return Ok(()) };
        if step == Step::Quit && !definitions.is_held(name) {
            // An agent of an earlier version has begun its migration.
            let held = async {
                let (client, dir) = (libvirt.connect().await?, self.state.vm(name));
                let Some(domain) = identity::find(&client, name, &dir).await? else {
                    return Ok(());
                };
                definitions.hold_late(name, &domain).await
            };
            held.await.map_err(of_domain(name))?;
        }
        self.withdraw_definition(name).await
    }

    /// Gives the shared files of a source that its operator has ended back to the target's QEMU.
    /// Its definition stays, without autostart until somebody starts it. Called with the name
    /// taken.
    pub(super) async fn restore_owners(&self, name: &str) {
        let Some(definitions) = self.definitions() else { return };
        if let Err(error) = definitions.restore_owners(name).await {
            warn!(
                vm = name,
                error = format!("{error:#}"),
                "the owners of its files are not checked"
            );
        }
    }

    /// Removes the definition that a migration holds under this name, if there is one. Called with
    /// the name taken.
    pub(super) async fn withdraw_definition(&self, name: &str) -> Result<(), VmError> {
        let Some(definitions) = self.definitions() else { return Ok(()) };
        let removed = timeout(REMOVED_WITHIN, definitions.remove(name)).await;
        removed.unwrap_or_else(|late| Err(late.into())).map_err(of_domain(name))
    }
}
