//! Definitions of domains follow their VMs, by the rules of [`rackferry_agent_core::definition`].

use std::time::Duration;

use rackferry_agent_core::{Step, definition};
use tokio::time::timeout;
use tracing::warn;

use super::domain::of_domain;
use super::{Inner, VmManager};
use crate::vm::libvirt::{Definitions, identity};
use crate::vm::{Vm, VmError, VmSpec};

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

    /// Restores autostart wherever that is due and not done: libvirt was down, or an agent was killed.
    pub async fn restore_definitions(&self) {
        let names = self.definitions().map(|all| all.held()).unwrap_or_default();
        for name in names {
            let is_kept = self.standing(&name).is_some_and(|vm| definition::is_kept(&vm));
            if is_kept && let Ok(Some(_taken)) = self.inner.take(&name).await {
                self.inner.restore_definition(&name).await;
            }
        }
    }
}

impl Inner {
    pub(super) fn definitions(&self) -> Option<Definitions<'_>> {
        let libvirt = self.libvirt.as_ref()?;
        Some(Definitions::new(libvirt, &self.config.state_dir, &self.storage))
    }

    /// Gives a domain its autostart back, if it belongs here and a migration has held that. Called with the name taken.
    pub(super) async fn restore_definition(&self, name: &str) {
        let Some(definitions) = self.definitions() else { return };
        let Some(standing) = self.standing(name).filter(definition::is_kept) else { return };
        let restored = timeout(RESTORED_WITHIN, definitions.restore(name, !standing.destroyed));
        let restored = restored.await.unwrap_or_else(|late| Err(late.into()));
        if let Err(error) = restored {
            let error = format!("{error:#}");
            warn!(vm = name, error, "the domain's autostart is not restored yet");
        }
    }

    /// The files of a domain that libvirt has ended as migrated keep the owners that libvirt has given them.
    pub(super) async fn forget_owners(&self, vm: &Vm) -> Result<(), VmError> {
        match self.definitions().zip(vm.domain()) {
            Some((definitions, driver)) if driver.is_confirmed() => {
                definitions.forget_owners(vm.name()).await.map_err(of_domain(vm.name()))
            }
            _ => Ok(()),
        }
    }

    /// Removes the definition of a domain whose QEMU this step has ended. Called with the name taken.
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

    /// Removes the definition that a migration holds under this name, if there is one. Called with the name taken.
    pub(super) async fn withdraw_definition(&self, name: &str) -> Result<(), VmError> {
        let Some(definitions) = self.definitions() else { return Ok(()) };
        let removed = timeout(REMOVED_WITHIN, definitions.remove(name)).await;
        removed.unwrap_or_else(|late| Err(late.into())).map_err(of_domain(name))
    }
}
