//! A hook of libvirt refuses to start a domain after a boot of its host, because Rackferry may have
//! continued or restarted it elsewhere meanwhile (decision 226).
//!
//! **Invariant:** a domain's note is durable before another host may run that domain unasked.

mod hook;

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use rackferry_libvirt::wire::{Domain, call};
use tracing::info;

use super::{Libvirt, pid};
use crate::metrics::Fallback;
use crate::vm::{VmManager, identity};
pub(super) use hook::Cause;
use hook::Noted;

/// Notes are renewed every few seconds, so only the first of a series of failures is reported.
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

/// Bars a domain from the next boot on. A failure is only reported, because a host that cannot have
/// the hook must still be able to protect the domain.
pub(super) async fn set(domain: &str, cause: Cause) {
    match hook::set(domain, cause).await {
        Ok(()) => HAS_FAILED.store(false, Ordering::Relaxed),
        Err(_) if HAS_FAILED.swap(true, Ordering::Relaxed) => {}
        Err(error) => Fallback::GuardMissing
            .report(domain, format!("no hook will refuse its start after a boot: {error:#}")),
    }
}

/// Durable when this returns.
pub(super) async fn lift(domain: &str, cause: Cause) -> Result<()> {
    hook::lift(domain, cause).await
}

impl Libvirt {
    /// Hears whether the coordinators restart the domains of a silent host without anybody's command.
    pub(crate) fn expect_restarts(&self, are_automatic: bool) {
        *self.has_automatic_recovery.lock() = Some(are_automatic);
    }

    /// A domain belongs here, or is about to. It may be started in this boot, but not in the next one
    /// if an automatic recovery could come in between.
    pub(super) async fn bar_from_next_boot(&self, domain: &str) -> Result<()> {
        let is_automatic = *self.has_automatic_recovery.lock();
        match is_automatic {
            Some(true) => set(domain, Cause::Restart).await,
            Some(false) => lift(domain, Cause::Restart).await?,
            None => {}
        }
        Ok(())
    }

    /// Ends the bars that no pair and no saved definition looks after any more. `is_free` asks the
    /// coordinators whether no other host owns a VM. Without that, only the hook itself is looked at.
    pub(crate) async fn review_boot_bars<F: Future<Output = bool>>(
        &self,
        vms: &VmManager,
        is_free: Option<impl Fn(String) -> F>,
    ) -> Result<()> {
        let all = hook::list().await?;
        let Some(is_free) = is_free else { return Ok(()) };
        let mut reviewed = Ok(());
        for noted in all {
            // One domain's failure must not keep the others down.
            reviewed = reviewed.and(self.review(vms, noted, &is_free).await);
        }
        reviewed
    }

    async fn review<F: Future<Output = bool>>(
        &self,
        vms: &VmManager,
        Noted { domain: name, cause, is_due }: Noted,
        is_free: &impl Fn(String) -> F,
    ) -> Result<()> {
        let runs = || pid(&Domain::new(name.clone(), [0; 16])).is_some();
        if (cause == Cause::Restart && !is_due && runs())
            || self.definitions(vms.supervisor()).holds_domain(&name)?
        {
            return Ok(());
        } else if cause == Cause::Pair {
            return lift(&name, cause).await;
        }
        let domain = match async { self.connect().await?.call(call::lookup(&name)).await }.await {
            Ok(domain) => domain,
            Err(error) if error.is_no_domain() => return lift(&name, cause).await,
            // The agent reports a libvirt that is down, and nothing starts meanwhile.
            Err(_) => return Ok(()),
        };
        let vm = identity::vm_name(&domain);
        if !is_due {
            // The coordinators may restart a dead VM for as long as this host lists it.
            // A restart onto this host has the turn.
            if let Ok(_turn) = self.turn.try_lock()
                && !runs()
                && vms.summary(&vm).await.is_none()
            {
                lift(&name, cause).await?;
            }
        } else if is_free(vm.clone()).await {
            info!(vm, "it was not restarted elsewhere, so it may be started here");
            self.bar_from_next_boot(&name).await?;
            // The hook has refused its autostart too, if it has one.
            self.missed.add(&vm, domain);
        }
        Ok(())
    }
}
