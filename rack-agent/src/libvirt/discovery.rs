//! Finds the domains that run on this host, and lets go of those that have ended.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, SystemTime};

use rackferry_libvirt::client::Client;
use rackferry_libvirt::wire::{Domain, DomainState, Event, Lifecycle, Reason, call};
use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;
use rackferry_text::causes;
use tokio::sync::broadcast::Receiver;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{Libvirt, has_died, note_user, status_file};
use crate::metrics::Fallback;
use crate::recovery::changes;
use crate::spec::VmSpec;
use crate::vm::identity::vm_name;
use crate::vm::manager::table::Entry;
use crate::vm::{LocalRole, Toolstack, Vm, VmManager, VmState};

/// Also without an event domains are looked at now and then.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// libvirt has no event for many changes of a running domain, such as an ejected ISO.
const CHANGES_EVERY: Duration = Duration::from_millis(200);
/// Pause before a libvirt that does not answer is asked again.
const AGAIN: Duration = Duration::from_secs(2);
/// A daemon that is only restarted is back after fewer attempts to connect.
const DOWN_AFTER: u32 = 6;
const PAUSED_AS_MIGRATING: &str = "a domain that is `paused (migrating)` is not managed: another host may run it. If it \
                                   was restored from saved memory: virsh resume";

/// Manages domains until the agent ends.
pub async fn watch(vms: VmManager, libvirt: Libvirt) {
    tokio::spawn(super::driver::jobs::watch(vms.clone(), libvirt.clone()));
    tokio::spawn(super::behind::watch(vms.clone(), libvirt.clone()));
    let (mut failures, mut has_run) = (0_u32, false);
    let report = |problems| vms.supervisor().problems.set("libvirt", problems);
    let mut refused = HashSet::new();
    loop {
        match libvirt.connect().await {
            Ok(client) => {
                info!("the domains of this host's libvirt are managed");
                (failures, has_run) = (0, true);
                report(Vec::new());
                note_user("");
                tokio::select! {
                    () = follow(&vms, &libvirt, &client, &mut refused) => {}
                    () = super::functions::keep(&vms, &libvirt, &client) => {}
                }
            }
            Err(error) => {
                failures = failures.saturating_add(1);
                match failures {
                    1 => warn!(error = %causes(&error), "cannot list the domains of this host"),
                    DOWN_AFTER if has_run => {
                        vms.forget_domains_off();
                        report(vec![stays_down()]);
                    }
                    _ => {}
                }
            }
        }
        sleep(AGAIN).await;
    }
}

fn stays_down() -> HostProblem {
    HostProblem {
        code: ProblemCode::Libvirt,
        vm: None,
        cause: "libvirt has ended on this host, so its domains cannot move".to_owned(),
        fix: "start libvirtd or virtqemud there; domains that run are not disturbed".to_owned(),
    }
}

/// Looks whenever something happens, until the connection is lost.
async fn follow(
    vms: &VmManager,
    libvirt: &Libvirt,
    client: &Client,
    refused: &mut HashSet<String>,
) {
    let mut events = client.events();
    if client.call(call::subscribe()).await.is_err() {
        return;
    }
    // At once: until then the host counts as not empty, and the domains that run take a while.
    let Ok(off) = client.call(call::list_inactive()).await else { return };
    vms.see_domains_off(&off);
    let mut changed = HashMap::new();
    while !client.is_closed() {
        let Ok(domains) = client.call(call::list_active()).await else { return };
        libvirt.find_pools(client).await;
        for domain in domains {
            let name = &vm_name(&domain);
            if is_in_use(vms, name) {
                describe_again(vms, libvirt, name).await;
                continue;
            }
            // Read after that: one that is being detached is written down before it is let go.
            if vms.is_left_alone(name) || !is_chosen(libvirt, client, &domain).await {
                continue;
            }
            match client.call(call::state(&domain)).await {
                Ok(
                    DomainState::Running | DomainState::Paused(Reason::Operator | Reason::Other(_)),
                ) => {}
                Ok(DomainState::Paused(Reason::Migration))
                    if refused.insert(format!("{name} paused")) =>
                {
                    info!(vm = name, "{PAUSED_AS_MIGRATING}");
                    continue;
                }
                // The domain comes, or goes.
                _ => continue,
            }
            if has_died(&domain) {
                continue;
            }
            match libvirt.manage(vms, &domain).await {
                Ok(_) => {
                    refused.remove(name);
                    refused.remove(&format!("{name} paused"));
                    info!(vm = name, "a domain of libvirt is managed");
                }
                // Tried again with each look, and told once.
                Err(error) if refused.insert(name.clone()) => {
                    warn!(vm = name, error = %causes(&error), "a domain cannot be managed");
                }
                Err(_) => {}
            }
        }
        libvirt.restore_definitions(vms.supervisor()).await;
        forget_ended(vms).await;
        let Ok(off) = client.call(call::list_inactive()).await else { return };
        vms.see_domains_off(&off);
        tokio::select! {
            _ = timeout(LOOK_EVERY, news(vms, &mut events)) => {}
            () = describe_changed(vms, libvirt, &mut changed) => {}
        }
    }
}

async fn describe_again(vms: &VmManager, libvirt: &Libvirt, name: &str) {
    if let Err(error) = libvirt.describe_again(vms, name).await {
        Fallback::DomainDescription.report(name, causes(&error));
    }
}

/// Describes each domain again that libvirt has changed since it was `seen`. Never ends.
async fn describe_changed(
    vms: &VmManager,
    libvirt: &Libvirt,
    seen: &mut HashMap<String, SystemTime>,
) {
    loop {
        sleep(CHANGES_EVERY).await;
        let of = |vm: &Vm| Some((vm.name().to_owned(), status_file(libvirt.driver(vm)?.domain())));
        // One that has arrived may have lost a medium: it is described once its migration is over.
        let settled = vms.all().into_iter().filter(|vm| vm.status().standing.mark.is_none());
        let files = settled.filter_map(|vm| of(&vm)).collect();
        // The watch of saved definitions reads the same folder, and reports what fails.
        let Ok(now) = changes::newest(files).await else { continue };
        for (name, at) in &now {
            if seen.get(name) != Some(at) {
                describe_again(vms, libvirt, name).await;
            }
        }
        *seen = now;
    }
}

/// Waits until domains are worth a look. Not while a migration or a checkpoint pauses one: libvirt
/// has better things to do then.
async fn news(vms: &VmManager, events: &mut Receiver<Event>) {
    let is_switchover = |Event { domain, what }: &Event| {
        let name = &vm_name(domain);
        matches!(what, Lifecycle::Suspended | Lifecycle::Resumed)
            && (vms.standing(name).is_some_and(|vm| vm.mark.is_some()) || vms.is_paired(name))
    };
    let mut changes = vms.changes();
    changes.mark_unchanged();
    loop {
        tokio::select! {
            event = events.recv() => if !event.as_ref().is_ok_and(is_switchover) { return },
            // One that has ended in mid-move is let go when its migration is over.
            Ok(()) = changes.changed() => if vms.all().iter().any(|vm| has_ended(vms, vm)) { return },
        }
    }
}

/// Whether the settings let Rackferry manage a domain.
async fn is_chosen(libvirt: &Libvirt, client: &Client, domain: &Domain) -> bool {
    if let Some(is_chosen) = libvirt.manages_by_name(&domain.name) {
        return is_chosen;
    }
    let xml = super::xml::live(client, domain).await;
    xml.is_ok_and(|xml| libvirt.manages(&domain.name, &xml))
}

/// libvirt keeps what is left of a domain: it may be started again, and is found then.
async fn forget_ended(vms: &VmManager) {
    for vm in vms.all() {
        if has_ended(vms, &vm) {
            let ended = vms.destroy(vm.name(), false).await;
            info!(vm = vm.name(), ?ended, "a domain of libvirt has ended");
        }
    }
}

fn has_ended(vms: &VmManager, vm: &Vm) -> bool {
    let standing = vm.status().standing;
    // The coordinator must know of a domain in doubt: its source may have the only copy.
    let is_noted = standing.mark.is_some() || standing.destroyed || vm.is_in_doubt();
    // `doctor` reports this, and the protection continues after the next start.
    let is_missed = || !vm.powered_off() && !vm.has_quit() && vm.dir().was_protected();
    vm.spec().is_domain() && vm.is_dead() && !is_noted && !vms.is_paired(vm.name()) && !is_missed()
}

/// Whether a domain of this name cannot be managed: there is such a VM, or what is left of one.
/// A dead domain does not count once its migration is settled: somebody has started it again.
fn is_in_use(vms: &VmManager, name: &str) -> bool {
    let is_settled = |LocalRole { mark, destroyed, .. }| mark.is_none() && !destroyed;
    let is_in_use = |entry: &Entry| match (&entry.vm, &entry.left) {
        (Some(vm), _) => {
            !(vm.spec().is_domain() && vm.is_dead() && is_settled(vm.status().standing))
        }
        (None, Some(left)) => {
            let is_domain = VmSpec::parse(&left.spec_toml).is_ok_and(|spec| spec.is_domain());
            !(is_domain && left.run_state == VmState::Dead && is_settled(left.standing))
        }
        (None, None) => entry.reserved > 0,
    };
    vms.supervisor().table.lock().get(name).is_some_and(is_in_use)
}
