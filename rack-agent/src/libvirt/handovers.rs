//! Tells `doctor` of a libvirt that does not answer while a domain is leaving for good.
//!
//! A daemon that is stopped between Perform and Confirm hangs (decision 113). The migration cannot
//! end without libvirt, and a restarted agent lends no pages.

use std::time::Duration;

use rackferry_agent_core::loan::{self, Wait};
use rackferry_libvirt::wire::call;
use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;
use rackferry_text::causes;
use tokio::time::{sleep, timeout};

use super::Libvirt;
use crate::spec::VmSpec;
use crate::vm::{VmManager, VmSummary};

const LOOK_EVERY: Duration = Duration::from_secs(2);
/// A daemon that works lists its domains within this, even on a busy host.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// A daemon that is only restarted is back after fewer looks.
const LOOKS: u32 = 2;

/// Looks until the agent ends.
pub async fn watch(vms: VmManager, libvirt: Libvirt) {
    let mut failures = 0;
    loop {
        sleep(LOOK_EVERY).await;
        let domains = handed_over(&vms);
        let why = if domains.is_empty() { None } else { silence(&libvirt).await };
        failures = if why.is_some() { failures + 1 } else { 0 };
        let why = why.filter(|_| failures >= LOOKS);
        let problems = why.iter().flat_map(|why| domains.iter().map(|vm| problem(vm, why)));
        vms.supervisor().problems.set("handovers", problems.collect());
    }
}

/// Goes by what is known already, so that no domain is asked.
fn handed_over(vms: &VmManager) -> Vec<String> {
    let is_domain = |vm: &VmSummary| VmSpec::parse(&vm.spec_toml).is_ok_and(|it| it.is_domain());
    let table = &vms.supervisor().table;
    let left: Vec<_> = table.lock().values().filter_map(|entry| entry.left.clone()).collect();
    let left = left.into_iter().filter(is_domain).map(|vm| (vm.name, vm.standing, vm.run_state));

    let adopted = vms
        .all()
        .into_iter()
        .filter(|vm| vm.spec().is_domain() && vm.status().standing.mark.is_some());
    let adopted = adopted.map(|vm| vm.last_facts()).map(|vm| (vm.name, vm.standing, vm.state));
    let waits = |(name, standing, state): (String, _, _)| {
        let part = vms.supervisor().post_copy(&name, state);
        (loan::at_shutdown(&standing, state, part) >= Wait::ForHandover).then_some(name)
    };
    left.chain(adopted).filter_map(waits).collect()
}

async fn silence(libvirt: &Libvirt) -> Option<String> {
    let listed = async { libvirt.connect().await?.call(call::list_active()).await };
    match timeout(ANSWER_LIMIT, listed).await {
        Ok(listed) => listed.err().map(|error| causes(&error)),
        Err(_) => Some("its daemon hangs".to_owned()),
    }
}

fn problem(vm: &str, why: &str) -> HostProblem {
    HostProblem {
        code: ProblemCode::Libvirt,
        vm: Some(vm.into()),
        cause: format!("its migration cannot end, because libvirt does not answer here ({why})"),
        fix: "on this host, kill a daemon that hangs: systemctl kill --kill-who=main -s KILL \
              libvirtd; then: systemctl start libvirtd (or both with virtqemud). Domains keep \
              running. Do not resume or end this one"
            .to_owned(),
    }
}
