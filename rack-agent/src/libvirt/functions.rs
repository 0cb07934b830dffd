//! Virtual functions of domains: detached before a move, and attached again where the domain runs
//! afterwards.
//!
//! Invariant: a domain that belongs here and takes part in no migration has every function that its
//! note names. The note is written before a function is detached, and a function leaves it only
//! when it was attached again: a guest may release one much later.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use rackferry_libvirt::client::{Client, Error};
use rackferry_libvirt::functions::{Interface, interfaces, note};
use rackferry_libvirt::wire::{Domain, call};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::Libvirt;
use crate::vm::{RELEASE_LIMIT, Vm, VmError, VmManager, VmState};

/// Pause between two looks at a domain whose guest releases its functions.
const RELEASED_EVERY: Duration = Duration::from_millis(100);
/// Domains are checked for missing functions at least this often.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// And at most this often.
const LOOK_PAUSE: Duration = Duration::from_millis(200);

/// A running domain.
struct Running<'a> {
    vm: &'a Vm,
    client: Client,
    domain: Domain,
}

impl<'a> Running<'a> {
    /// By a connection of its own: attaching and detaching take long.
    async fn of(libvirt: &Libvirt, vm: &'a Vm) -> anyhow::Result<Self> {
        Self::by(libvirt, libvirt.connect().await?, vm)
    }

    fn by(libvirt: &Libvirt, client: Client, vm: &'a Vm) -> anyhow::Result<Self> {
        let domain = libvirt.driver(vm).context("it is no domain")?.domain().clone();
        Ok(Self { vm, client, domain })
    }

    /// The functions that it has or should have.
    async fn functions(&self) -> Result<Vec<Interface>, Error> {
        let mut all = interfaces(&self.client.call(call::migratable_xml(&self.domain)).await?);
        let kinds = self.vm.spec().device_kinds();
        all.retain(|interface| kinds.contains_key(&interface.network));
        Ok(all)
    }

    /// Has the guest announce its addresses if it has a standby card. That taints the domain.
    async fn announce(&self) -> anyhow::Result<()> {
        if self.client.call(call::migratable_xml(&self.domain)).await?.contains("<teaming ") {
            self.vm.monitor().announce_self().await?;
        }
        Ok(())
    }

    async fn note(&self, functions: impl Iterator<Item = &Interface>) -> Result<(), Error> {
        let call = call::set_note(&self.domain, note(functions).as_deref());
        self.client.call(call).await
    }
}

/// Has a domain release its functions. Cancel safe: what is released comes back when the domain
/// stays.
pub async fn release(libvirt: &Libvirt, vm: &Vm) -> anyhow::Result<()> {
    if vm.spec().devices().is_empty() {
        return Ok(());
    }
    let _alone = vm.begin_release().await;
    let running = Running::of(libvirt, vm).await?;
    let end = Instant::now() + RELEASE_LIMIT;
    let functions = running.functions().await?;
    running.note(functions.iter()).await?;
    let mut refusal = None;
    for function in functions.iter().filter(|function| function.is_attached) {
        // The guest may be asked since an earlier attempt.
        let asked = running.client.call(call::detach(&running.domain, &function.xml)).await;
        refusal = refusal.or(asked.err());
    }
    loop {
        let kept = running.functions().await?.into_iter().filter(|function| function.is_attached);
        let kinds = kept.map(|function| function.network).collect::<Vec<_>>().join(", ");
        if kinds.is_empty() {
            // Bridges and switches have learned its address at the card of the function: they drop
            // what comes for its standby card.
            if let Err(error) = running.announce().await {
                warn!(vm = vm.name(), %error, "the domain's addresses are not announced");
            }
            return Ok(());
        }
        if Instant::now() >= end {
            let kept =
                VmError::NotReleased { name: vm.name().to_owned(), kinds, limit: RELEASE_LIMIT };
            return Err(match refusal {
                Some(refusal) => anyhow::Error::new(refusal).context(kept),
                None => kept.into(),
            });
        }
        sleep(RELEASED_EVERY).await;
    }
}

/// Gives domains the functions that they lack. Never ends; cancel safe.
pub(crate) async fn keep(vms: &VmManager, libvirt: &Libvirt, client: &Client) {
    let (mut changes, mut tasks) = (vms.changes(), HashMap::<String, JoinHandle<()>>::new());
    loop {
        tasks.retain(|_, task| !task.is_finished());
        let needs = |vm: &Arc<Vm>| vm.spec().is_domain() && !vm.spec().devices().is_empty();
        for vm in vms.all().into_iter().filter(|vm| needs(vm) && vm.is_settled()) {
            let begin =
                |_: &String| tokio::spawn(complete(libvirt.clone(), client.clone(), vm.clone()));
            tasks.entry(vm.name().to_owned()).or_insert_with_key(begin);
        }
        sleep(LOOK_PAUSE).await;
        let _ = timeout(LOOK_EVERY, changes.changed()).await;
    }
}

async fn complete(libvirt: Libvirt, client: Client, vm: Arc<Vm>) {
    let functions = async { anyhow::Ok(Running::by(&libvirt, client, &vm)?.functions().await?) };
    let Ok(functions) = functions.await else { return };
    if functions.iter().all(|function| function.is_attached) {
        return vm.set_device_failure(None);
    }
    // An earlier agent has left it stopped after its stream. Its addresses may be in use at its
    // target.
    if vm.run_state().await == VmState::MovedOut {
        return;
    }
    let alone = vm.lock_devices().await;
    let running = match Running::of(&libvirt, &vm).await {
        Ok(running) if vm.is_settled() => running,
        Ok(_) => return,
        Err(error) => return debug!(vm = vm.name(), %error, "functions are not checked"),
    };
    let attached = attach(&running).await;
    vm.set_device_failure(attached.as_ref().err().map(ToString::to_string));
    if let Err(error) = attached {
        warn!(vm = vm.name(), %error, "the domain lacks a virtual function");
        drop(alone);
        sleep(LOOK_EVERY).await;
    }
}

/// Attaches what is missing. Gives the first failure when all were tried.
async fn attach(running: &Running<'_>) -> Result<(), Error> {
    let mut functions = running.functions().await?;
    let mut first = Ok(());
    for n in 0..functions.len() {
        if functions[n].is_attached {
            continue;
        }
        let attached = running.client.call(call::attach(&running.domain, &functions[n].xml)).await;
        if attached.is_ok() {
            info!(vm = running.vm.name(), mac = functions[n].mac, "a virtual function is attached");
            functions[n].is_noted = false;
            running.note(functions.iter().filter(|function| function.is_noted)).await?;
        }
        first = first.and(attached);
    }
    first
}
