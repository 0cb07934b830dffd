//! The domains that have missed their autostart, because a migration or a pair had turned it off when
//! their host booted. They may have been started elsewhere since, so the daemon asks before it starts them.

use std::collections::BTreeMap;

use anyhow::Result;
use parking_lot::Mutex;
use rackferry_libvirt::wire::{Domain, DomainState, call};
use tokio::sync::Notify;

use super::Libvirt;

#[derive(Debug, Default)]
pub(super) struct Missed {
    /// By the names of their VMs. Held for a change only.
    domains: Mutex<BTreeMap<String, Domain>>,
    added: Notify,
}

impl Missed {
    pub(super) fn add(&self, name: &str, domain: Domain) {
        self.domains.lock().insert(name.to_owned(), domain);
        self.added.notify_one();
    }
}

impl Libvirt {
    /// Waits for the next such domain, and gives it with the name of its VM. Cancel safe.
    pub(crate) async fn missed_autostart(&self) -> (String, Domain) {
        loop {
            if let Some(first) = self.missed.domains.lock().pop_first() {
                return first;
            }
            self.missed.added.notified().await;
        }
    }

    /// Whether a domain is still shut off, and still has autostart.
    pub(crate) async fn awaits_autostart(&self, domain: &Domain) -> Result<bool> {
        let client = self.connect().await?;
        let is_off = matches!(client.state(domain).await?, Some(DomainState::Off(_)));
        Ok(is_off && client.call(call::autostart(domain)).await?)
    }

    /// Starts a domain that runs nowhere else. False if it no longer waits for that.
    pub(crate) async fn autostart(&self, domain: &Domain) -> Result<bool> {
        let is_due = self.awaits_autostart(domain).await?;
        if is_due {
            self.bar_from_next_boot(&domain.name).await?;
            self.connect().await?.call(call::start(domain)).await?;
        }
        Ok(is_due)
    }
}
