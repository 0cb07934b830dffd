//! Lets domains start again that libvirt's hook refuses since this host has booted.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::Agent;
use super::control::owner;
use crate::libvirt::Libvirt;
use crate::metrics::Fallback;

const EVERY: Duration = Duration::from_secs(1);

pub(super) async fn review(agent: Arc<Agent>, libvirt: Libvirt) -> ! {
    let mut reported = None;
    loop {
        let is_free = |vm: String| {
            let agent = agent.clone();
            async move { owner::is_free(&agent, &vm).await }
        };
        // The coordinators admit a host that was declared dead only once its VMs are restarted.
        let is_free = agent.is_welcomed().then_some(is_free);
        let reviewed = libvirt.review_boot_bars(agent.vms(), is_free).await;
        let failure = reviewed.err().map(|error| format!("{error:#}"));
        // A failure that lasts must not hide a new one.
        if let Some(why) = failure.as_ref().filter(|_| failure != reported) {
            Fallback::DefinitionStays.report("", why);
        }
        reported = failure;
        sleep(EVERY).await;
    }
}
