//! Definitions of domains follow their VMs, by the rules of [`rackferry_agent_core::definition`].

use std::time::Duration;

use anyhow::Context;
use rackferry_agent_core::definition;
use tokio::time::timeout;
use tracing::warn;

use crate::metrics::Fallback;
use crate::vm::error::of_domain;
use crate::vm::{Supervisor, VmError, VmManager};

/// The end of a migration waits so long for autostart. After that it is restored in the background.
const RESTORED_WITHIN: Duration = Duration::from_secs(5);
/// A failover waits no longer for the libvirt of a dead primary.
const BARRED_WITHIN: Duration = Duration::from_secs(5);
/// libvirt does some things step by step: a name that cannot be looked up costs seconds each time.
const REMOVED_WITHIN: Duration = Duration::from_secs(60);

impl VmManager {
    /// Gives the VM of a pair that has ended its autostart back, if that was held.
    pub(crate) async fn restore_autostart(&self, name: &str) -> anyhow::Result<()> {
        let Some(toolstack) = &self.supervisor.toolstack else { return Ok(()) };
        // A bar may be under way.
        let _taken = self.supervisor.table.take(name).await;
        toolstack.restore_definition(&self.supervisor, name).await
    }

    /// Keeps a dead primary from being started until its pair has ended. Cancel safe.
    pub(crate) async fn bar_start(&self, name: &str) -> anyhow::Result<()> {
        let name = name.to_owned();
        let bar = async {
            let Some((busy, _)) = self.supervisor.table.take(&name).await else { return Ok(()) };
            self.detached(async move |supervisor| {
                let _busy = busy;
                supervisor.set_barred(&name, true).await
            })
            .await
        };
        Ok(timeout(BARRED_WITHIN, bar).await.context("libvirt does not answer")??)
    }
}

impl Supervisor {
    /// Called with the name taken.
    pub(super) async fn set_barred(&self, name: &str, is_barred: bool) -> Result<(), VmError> {
        let Some(toolstack) = &self.toolstack else { return Ok(()) };
        toolstack.set_barred(self, name, is_barred).await.map_err(of_domain(name))
    }

    /// Gives a domain its autostart back, if it belongs here and a migration has held that. Called
    /// with the name taken.
    pub(crate) async fn restore_definition(&self, name: &str) {
        let Some(toolstack) = &self.toolstack else { return };
        if !self.table.standing(name).as_ref().is_some_and(definition::is_kept)
            || self.is_paired(name)
        {
            return;
        }
        let restored = timeout(RESTORED_WITHIN, toolstack.restore_definition(self, name));
        let restored = restored.await.unwrap_or_else(|late| Err(late.into()));
        if let Err(error) = restored {
            let error = format!("{error:#}");
            warn!(vm = name, error, "the domain's autostart is not restored yet");
        }
    }

    /// Gives the shared files of a source that its operator has ended back to the target's QEMU.
    /// Its definition stays, without autostart until somebody starts it. Called with the name
    /// taken.
    pub(super) async fn restore_owners(&self, name: &str) {
        let Some(toolstack) = &self.toolstack else { return };
        if let Err(error) = toolstack.restore_owners(self, name).await {
            warn!(
                vm = name,
                error = format!("{error:#}"),
                "the owners of its files are not checked"
            );
        }
    }

    /// Precedes the resumption of a source. Its target's libvirt may have given shared files to
    /// root, and a QEMU that was stopped must open them anew.
    pub(super) async fn reclaim_files(&self, name: &str) {
        let Some(toolstack) = &self.toolstack else { return };
        if let Err(error) = toolstack.reclaim_files(self, name).await {
            Fallback::FileOwner.report(name, format!("owners are not checked: {error:#}"));
        }
    }

    /// Removes the definition that a migration holds under this name, if there is one. Called with
    /// the name taken.
    pub(crate) async fn withdraw_definition(&self, name: &str) -> Result<(), VmError> {
        let Some(toolstack) = &self.toolstack else { return Ok(()) };
        let removed = timeout(REMOVED_WITHIN, toolstack.remove_definition(self, name)).await;
        removed.unwrap_or_else(|late| Err(late.into())).map_err(of_domain(name))
    }
}
