//! Problems of hosts, and of the VMs that were lost with one.

use rackferry_model::{Generation, HostName, ProblemCode, VmName};

use super::{Problem, about, kind};
use crate::{
    hosts::{cordoned, vouched},
    ownership::{astray, dead, installation, post_copy, reconcile},
    protection::kept,
    records::{RecoveryStage, VmRecord, shorten},
    recovery,
    state::State,
    view::{
        advice,
        views::{self, Listed},
    },
};

/// Hosts without agents, and those that are not as the inventory says.
pub(super) fn hosts_amiss(state: &State) -> Vec<Problem> {
    let mut found = Vec::new();
    for record in state.store.hosts().values() {
        let host = &record.name;
        if !state.is_connected(host) && !record.declared_dead {
            let seconds = state.silent_for(host).unwrap_or_default() / 1_000_000_000;
            let vms: Vec<&VmName> = state.store.index().vms_of_host(host).collect();
            let named = if vms.is_empty() { String::new() } else { format!(": {}", shorten(&vms)) };
            let returns = reconcile::may_return(state, host);
            let cause = if returns {
                "this coordinator has just taken over, and the agent has not connected to it yet"
                    .to_owned()
            } else {
                format!(
                    "its agent has been disconnected for at least {seconds} s; it owns {}{named}",
                    rackferry_model::counted(vms.len(), "VM")
                )
            };
            let fix = match state.check_not_expelled(host.as_str()) {
                Ok(()) if returns => "wait 10 s, then: rackferry doctor".to_owned(),
                Ok(()) => advice::find_agent(host) + &or_recover(state, host),
                Err(_) => advice::readmit(host),
            };
            found.push(about(ProblemCode::AgentAway, host, cause, fix));
        }
        match views::listed_as(state, record) {
            Listed::NoInventory | Listed::Yes => {}
            Listed::No => {
                let cause = "it is not in the inventory".to_owned();
                found.push(about(ProblemCode::HostUnlisted, host, cause, advice::list_host()));
            }
            Listed::Elsewhere(rack) => {
                let cause =
                    format!("it reports rack {}, the inventory has it in {rack}", record.rack);
                let fix = advice::other_rack(host);
                found.push(about(ProblemCode::HostElsewhere, host, cause, fix));
            }
        }
    }
    for (host, installation) in installation::refused_installations(state) {
        let (cause, fix) = if state.is_declared_dead(host) {
            (
                format!(
                    "it was declared dead, but an agent with its installation {installation} tries to connect"
                ),
                advice::not_dead(host),
            )
        } else {
            (
                format!(
                    "an agent with another installation, {installation}, tries to connect for it"
                ),
                advice::two_installations(host),
            )
        };
        found.push(about(ProblemCode::HostDuplicate, host, cause, fix));
    }
    let listed = state.inventory().into_iter().flat_map(|known| &known.topology.racks);
    for (rack, hosts) in listed {
        for host in hosts.iter().filter(|host| !state.store.hosts().contains_key(*host)) {
            let cause =
                format!("the inventory has it in rack {rack}, but its agent has never connected");
            let fix = advice::missing_host(host);
            found.push(about(ProblemCode::HostMissing, host, cause, fix));
        }
    }
    found
}

/// VMs that no agent lists any more because their host died, or has a new installation since.
pub(super) fn lost_with_hosts(state: &State) -> impl Iterator<Item = Problem> {
    let hosts = state.store.hosts().values();
    let hosts = hosts.filter(|host| host.declared_dead || host.lost_up_to > Generation(0));
    let vms = hosts.flat_map(|host| state.store.index().vms_of_host(&host.name));
    let vms = vms.filter_map(|vm| state.store.vm(vm));
    let lost = vms.filter(|vm| state.store.pair(&vm.name).is_none()).filter(|vm| {
        dead::is_lost_with_its_host(state, vm) && state.listed_vm(&vm.owner, &vm.name).is_none()
    });
    lost.map(|vm| {
        let cause = format!("it ran on {} when that host was declared dead", vm.owner);
        let restart = recovery::of(state, &vm.owner).and_then(|it| it.restarts.get(&vm.name));
        let fix = match astray::alive_beside(state, &vm.name, &[]) {
            Some(there) => advice::runs_on(there),
            None if let Some((there, name)) = astray::renamed(state, vm) => format!(
                "do not start it: it runs on {there} under the name {name}; to drop its old name: \
                 rackferry vm forget {}",
                vm.name
            ),
            // A start by hand would pass by what the restart waits for.
            None if let Some(it) = restart.filter(|it| !it.is_over() && !it.reason.is_empty()) => {
                format!("do not start it by hand, and wait: its restart is retried ({})", it.reason)
            }
            None if restart.is_some_and(|it| !it.is_over()) => {
                "do not start it by hand, and wait: it is being restarted".to_owned()
            }
            None if was_refused(state, vm) => format!(
                "{}find out which of its disks are current before you start it by hand, because its \
                 saved XML may name older ones; if it is not needed: rackferry vm forget {}",
                recover_first(state, vm),
                vm.name
            ),
            None => {
                recover_first(state, vm)
                    + &advice::start_elsewhere(&vm.name, kind(state, &vm.name, &[]))
            }
        };
        let down = about(ProblemCode::VmDown, &vm.owner, cause, fix);
        Problem { vm: Some(vm.name.clone()), ..down }
    })
}

/// A warning of the domains that an automatic recovery of their host would leave down.
pub(super) fn not_recovered(state: &State, host: &HostName) -> Option<Problem> {
    let limits = state.limits.recovery;
    if !limits.fences || limits.after_ns == 0 {
        return None;
    }
    let vms = state.store.index().vms_of_host(host).filter_map(|vm| state.store.vm(vm));
    let vms =
        vms.filter(|vm| vm.is_restartable() && recovery::autostart::would_run_twice(state, vm));
    let names = Vec::from_iter(vms.map(|vm| &vm.name));
    (!names.is_empty()).then(|| {
        let cause = format!(
            "recovery.after_seconds restarts no domain that has autostart and no lock on its disks, \
             because {host} would boot a second copy when it returns: {}",
            shorten(&names)
        );
        let fix = "turn their autostart off, and start them by hand after a reboot; or be ready to \
                   recover the host yourself, with --stays-off";
        about(ProblemCode::NoEffect, host, cause, fix.to_owned())
    })
}

/// Warnings of the hosts that are known to be out of service, and would hold back what is meant to
/// happen without an operator.
pub(super) fn not_vouched_for(state: &State) -> Vec<Problem> {
    let hosts =
        Vec::from_iter(vouched::doubted(state).filter(|it| cordoned::is_cordoned(state, it)));
    let limits = state.limits.recovery;
    let is_held_back = |vm: &VmRecord| match state.store.pair(&vm.name) {
        Some(pair) => pair.device_writer.is_some(),
        None => limits.fences && limits.after_ns != 0 && recovery::unheard::has_no_lock(vm),
    };
    let is_elsewhere = |vm: &&VmRecord| state.is_connected(&vm.owner);
    if hosts.is_empty() || !state.store.vms().values().filter(is_elsewhere).any(is_held_back) {
        return Vec::new();
    }
    let warn = |host: &HostName| {
        let cause = format!(
            "while {host} is silent, no VM without a lock on its disks is restarted or failed over \
             automatically, because virsh may have brought it there"
        );
        let fix = format!(
            "only if nobody moves or starts a domain there before its agent is back: rackferry cordon \
             {host} --vouch"
        );
        about(ProblemCode::NoEffect, host, cause, fix)
    };
    hosts.into_iter().map(warn).collect()
}

fn or_recover(state: &State, host: &HostName) -> String {
    let can = state.store.index().vms_of_host(host).any(|vm| state.store.vms()[vm].saved.is_some());
    let mut vms = state.store.index().vms_of_host(host).filter_map(|vm| state.store.vm(vm));
    let needs_all = vms.any(recovery::unheard::has_no_lock);
    let unheard = vouched::doubted(state).find(|it| needs_all && *it != host);
    let waits = unheard.map_or_else(String::new, |other| {
        format!(
            "; its domains without locks are restarted only when {other} answers, is fenced with \
             it, or has your word that it does not run them (cordon with --vouch)"
        )
    });
    let but = if recovery::unwatched::fence_may_harm(state, host) {
        " (it is not recovered automatically, because its agent has ended or frozen first: if a \
         domain has got other disks since, start that one by hand, and add --as-saved for the others)"
    } else {
        ""
    };
    let lends = if post_copy::is_lender(state, host) {
        " (be sure of that: it has memory of a VM in post-copy, which a power-off loses)"
    } else {
        ""
    };
    // Without --force the command needs a fencing program that works.
    let has_failed =
        recovery::of(state, host).is_some_and(|it| matches!(it.stage, RecoveryStage::NotFenced(_)));
    if !can {
        String::new()
    } else if state.limits.recovery.fences && !has_failed {
        format!(
            "; if the host is dead{lends}: rackferry recover {host} (that powers it off){but}{waits}"
        )
    } else {
        format!(
            "; if the host is dead{lends}, power it off, then: rackferry recover {host} --force{but}{waits}"
        )
    }
}

/// Whether a host has refused to boot a domain by its saved definition.
fn was_refused(state: &State, vm: &VmRecord) -> bool {
    let restart = recovery::of(state, &vm.owner).and_then(|it| it.restarts.get(&vm.name));
    restart.is_some_and(|it| it.uuid.is_some() && !it.refused_by.is_empty())
}

fn recover_first(state: &State, vm: &VmRecord) -> String {
    let restart = recovery::of(state, &vm.owner).and_then(|it| it.restarts.get(&vm.name));
    let has_disks = vm.is_restartable() || kept::usable(state, &vm.name).is_some();
    let can = has_disks && state.is_declared_dead(&vm.owner);
    let failed = restart.filter(|it| it.is_over() && it.host.is_none());
    let last = failed.map(|it| format!(" (the last attempt: {})", it.reason)).unwrap_or_default();
    let unless = if failed.is_some() { "if you are sure that it runs on no host, " } else { "" };
    if can { format!("rackferry recover {}{last}; or {unless}", vm.owner) } else { String::new() }
}
