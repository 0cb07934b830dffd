//! Removal of a VM that was restarted elsewhere while this host counted as dead.

use anyhow::{Context, Result};
use rackferry_agent_core::Step;
use rackferry_libvirt::wire::{DomainState, call};
use uuid::Uuid;

use super::{Inner, VmManager};
use crate::metrics;
use crate::vm::VmState;

impl VmManager {
    /// `uuid` is empty unless it is a domain. Its disks stay. May be repeated. Not cancel safe.
    pub(crate) async fn remove_restarted(&self, name: &str, uuid: &str) -> Result<()> {
        let (inner, listed) = (&self.inner, self.summary(name).await);
        let is_other = |vm: &super::VmSummary| {
            vm.standing.mark.is_some() || vm.uuid.as_deref().unwrap_or_default() != uuid
        };
        // A pair or a migration removes its own copies, and holds their autostart.
        if inner.is_paired(name) || listed.as_ref().is_some_and(is_other) {
            return Ok(());
        }
        inner.set_elsewhere(name, true).await;
        if !uuid.is_empty() {
            let busy = inner.busy(name).await;
            let removed = inner.remove_domain(name, uuid).await;
            inner.forget_unused(name, busy);
            removed?;
        } else if listed.is_some_and(|vm| vm.run_state != VmState::Dead) {
            ran_twice(name);
        }
        if let Some((_busy, taken)) = inner.take(name).await? {
            match uuid.is_empty() {
                true => inner.step_of(&taken, Step::Kill).await?,
                false => inner.remove(name).await?,
            }
        }
        Ok(())
    }
}

impl Inner {
    /// Also one that libvirt has started a moment ago, and that is not managed yet.
    async fn remove_domain(&self, name: &str, uuid: &str) -> Result<()> {
        let client = self.libvirt(name)?.connect().await?;
        let domain =
            match client.call(call::lookup_by_uuid(Uuid::parse_str(uuid)?.into_bytes())).await {
                Err(error) if error.is_no_domain() => return Ok(()),
                found => found?,
            };
        let definitions = self.definitions().context("no libvirt")?;
        definitions.hold(name, &domain).await?;
        if !matches!(client.state(&domain).await?, None | Some(DomainState::Off(_))) {
            ran_twice(name);
            if let Err(error) = definitions.save_owners(name, Vec::new()).await {
                metrics::fallback("file_owner", name, format!("{error:#}"));
            }
            client.call(call::destroy(&domain)).await?;
        }
        definitions.remove(name).await?;
        anyhow::ensure!(client.state(&domain).await?.is_none(), "it was started again");
        Ok(())
    }
}

fn ran_twice(name: &str) {
    metrics::fallback(
        "ran_twice",
        name,
        "it was restarted elsewhere and ran here too: check its disks",
    );
}
