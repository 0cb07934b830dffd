//! The domains that have missed their autostart, because a migration or a pair had turned it off when
//! their host booted. They may have been started elsewhere since, so the daemon asks before it starts them.

use std::collections::BTreeMap;

use anyhow::Result;
use parking_lot::Mutex;
use rackferry_libvirt::wire::{Domain, call};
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

    /// Starts a domain, unless somebody has turned its autostart off meanwhile. False in that case.
    pub(crate) async fn autostart(&self, domain: &Domain) -> Result<bool> {
        let client = self.connect().await?;
        let is_due = client.call(call::autostart(domain)).await?;
        if is_due {
            client.call(call::start(domain)).await?;
        }
        Ok(is_due)
    }
}
