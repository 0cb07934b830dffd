//! A hook of libvirt refuses to start a domain after a boot of its host, because Rackferry may have
//! continued or restarted it elsewhere meanwhile (decision 226).
//!
//! **Invariant:** a domain's note is durable before another host may run that domain unasked.

mod hook;

use std::collections::BTreeMap;

use anyhow::{Context, Error, Result};
use rackferry_libvirt::wire::{Domain, call};
use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tracing::info;

use super::{Libvirt, pid};
use crate::host::boot_id;
use crate::metrics::Fallback;
use crate::vm::{VmManager, identity};
pub(super) use hook::Cause;
use hook::{HOOKS, Hooks, Noted};

/// The notes that could not be written, and why.
type Missing = BTreeMap<(String, Cause), String>;

static MISSING: Mutex<Missing> = Mutex::const_new(BTreeMap::new());

/// Takes steps one at a time and in their order, even if a caller does not wait for the end. So no
/// retry brings back a lifted note, and the hook does not go while a note is written.
async fn in_turn<T: Send + 'static>(
    step: impl FnOnce(&Hooks, &mut Missing) -> Result<T> + Send + 'static,
) -> Result<T> {
    let mut missing = MISSING.lock().await;
    spawn_blocking(move || step(&Hooks::of_host(), &mut missing)).await?.context(HOOKS)
}

/// Bars a domain from the next boot on. A failure is only reported, because a host that cannot have
/// the hook must still be able to protect the domain.
pub(super) async fn set(domain: &str, cause: Cause) {
    let note = (domain.to_owned(), cause);
    let written = in_turn(|hooks, missing| {
        // Each is tried again every second, so only the first of a series of failures is counted.
        let is_first = missing.is_empty();
        write(hooks, missing, note).filter(|_| is_first).map_or(Ok(()), Err)
    });
    if let Err(error) = written.await {
        let why = format!("no hook will refuse its start after a boot: {error:#}");
        Fallback::GuardMissing.report(domain, why);
    }
}

/// Writes a note, or has it count as missing; the error if so.
fn write(hooks: &Hooks, missing: &mut Missing, note: (String, Cause)) -> Option<Error> {
    let written = boot_id().map_err(Error::from).and_then(|boot| hooks.set(&note.0, note.1, &boot));
    match &written {
        Ok(()) => missing.remove(&note),
        Err(error) => missing.insert(note, format!("{HOOKS}: {error:#}")),
    };
    written.err()
}

/// Durable when this returns.
pub(super) async fn lift(domain: &str, cause: Cause) -> Result<()> {
    let note = (domain.to_owned(), cause);
    in_turn(move |hooks, missing| {
        missing.remove(&note);
        hooks.lift(&note.0, cause)
    })
    .await
}

fn runs(domain: &str) -> bool {
    pid(&Domain::new(domain.to_owned(), [0; 16])).is_some()
}

/// Names a domain that lacks its note. One is enough, because the cause is the host's.
async fn missing_hook() -> Option<HostProblem> {
    let missing = MISSING.lock().await;
    let ((domain, _), why) = missing.first_key_value()?;
    Some(HostProblem {
        code: ProblemCode::NoEffect,
        vm: None,
        cause: format!(
            "after a boot, no hook of libvirt would refuse to start domains such as {domain}, which \
             may run on another host by then ({why})"
        ),
        fix:
            "remove that cause; until then, start no domain by hand after a boot before the agent \
              has connected"
                .to_owned(),
    })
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
    /// Gives what has failed; one failure does not keep other domains down.
    pub(crate) async fn review_boot_bars<F: Future<Output = bool>>(
        &self,
        vms: &VmManager,
        is_free: Option<impl Fn(String) -> F>,
    ) -> Vec<(Fallback, String)> {
        let mut failures = Vec::new();
        let mut note = |kind, effect: &str, done: Result<()>| {
            failures.extend(done.err().map(|error| (kind, format!("{effect}: {error:#}"))));
        };
        note(Fallback::GuardMissing, "a boot may not bar a domain", self.write_missing(vms).await);
        let problem = missing_hook().await;
        vms.supervisor().problems.set("hook", Vec::from_iter(problem));
        let tidied = in_turn(|hooks, _| hooks.tidy()).await;
        note(Fallback::DefinitionStays, "an idle hook stays", tidied);
        let Some(is_free) = is_free else { return failures };
        for reviewed in self.review_all(vms, is_free).await {
            let effect = "a hook may go on refusing the start of a domain";
            note(Fallback::DefinitionStays, effect, reviewed);
        }
        failures
    }

    async fn review_all<F: Future<Output = bool>>(
        &self,
        vms: &VmManager,
        is_free: impl Fn(String) -> F,
    ) -> Vec<Result<()>> {
        let all = match in_turn(|hooks, _| hooks.list(&boot_id()?)).await {
            Ok(all) => all,
            Err(error) => return vec![Err(error)],
        };
        let mut results = Vec::new();
        for noted in all {
            results.push(self.review(vms, noted, &is_free).await);
        }
        results
    }

    /// Tries the notes again that could not be written, unless their domains have ended or left.
    async fn write_missing(&self, vms: &VmManager) -> Result<()> {
        let notes = Vec::from_iter(MISSING.lock().await.keys().cloned());
        for (domain, cause) in notes {
            let is_here =
                runs(&domain) || self.definitions(vms.supervisor()).holds_domain(&domain)?;
            let note = (domain, cause);
            in_turn(move |hooks, missing| {
                if missing.remove(&note).is_some() && is_here {
                    write(hooks, missing, note);
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    async fn review<F: Future<Output = bool>>(
        &self,
        vms: &VmManager,
        Noted { domain: name, cause, is_due }: Noted,
        is_free: &impl Fn(String) -> F,
    ) -> Result<()> {
        if (cause == Cause::Restart && !is_due && runs(&name))
            || self.definitions(vms.supervisor()).holds_domain(&name)?
        {
            return Ok(());
        } else if cause == Cause::Pair {
            return lift(&name, cause).await;
        }
        // The agent reports a libvirt that is down, and nothing starts meanwhile.
        let Ok(client) = self.connect().await else { return Ok(()) };
        let domain = match client.call(call::lookup(&name)).await {
            Err(error) if error.is_no_domain() => return lift(&name, cause).await,
            found => found?,
        };
        drop(client);
        let vm = identity::vm_name(&domain);
        if !is_due {
            // The coordinators may restart a dead VM for as long as this host lists it.
            // A restart onto this host has the turn.
            if let Ok(_turn) = self.turn.try_lock()
                && !runs(&name)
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
