//! Lets domains start again that libvirt's hook refuses since this host has booted.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::Agent;
use super::control::owner;
use crate::libvirt::Libvirt;

const EVERY: Duration = Duration::from_secs(1);

pub(super) async fn review(agent: Arc<Agent>, libvirt: Libvirt) -> ! {
    let mut reported = Vec::new();
    loop {
        let is_free = |vm: String| {
            let agent = agent.clone();
            async move { owner::is_free(&agent, &vm).await }
        };
        // The coordinators admit a host that was declared dead only once its VMs are restarted.
        let is_free = agent.is_welcomed().then_some(is_free);
        let failures = libvirt.review_boot_bars(agent.vms(), is_free).await;
        for (kind, why) in failures.iter().filter(|it| !reported.contains(*it)) {
            kind.report("", why);
        }
        reported = failures;
        sleep(EVERY).await;
    }
}
