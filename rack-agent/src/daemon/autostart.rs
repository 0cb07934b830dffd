//! Starts the domains that have missed their autostart, unless they run on another host by now.

use std::sync::Arc;
use std::time::Duration;

use rackferry_libvirt::wire::Domain;
use tokio::time::sleep;
use tracing::{info, warn};

use super::Agent;
use super::control::owner;
use crate::libvirt::Libvirt;

/// The other host of a migration that has just ended has removed its copy within these pauses.
const PAUSES: [Duration; 10] = [Duration::from_secs(1); _];

/// Never ends.
pub(super) async fn catch_up(agent: Arc<Agent>, libvirt: Libvirt) {
    loop {
        let (name, domain) = libvirt.missed_autostart().await;
        tokio::spawn(start(agent.clone(), libvirt.clone(), name, domain));
    }
}

async fn start(agent: Arc<Agent>, libvirt: Libvirt, name: String, domain: Domain) {
    let (mut pauses, mut earlier) = (PAUSES.into_iter(), None);
    while let Some(why) = owner::elsewhere(&agent, &name, earlier).await {
        let Some(pause) = pauses.next() else {
            return warn!(vm = name, why, "it has missed its autostart, and is not started here");
        };
        earlier = Some(why);
        sleep(pause).await;
    }
    match libvirt.autostart(&domain).await {
        Ok(true) => {
            return info!(
                domain = domain.name,
                "started, as its host has booted while its autostart was held"
            );
        }
        Ok(false) => {}
        Err(error) => {
            let error = format!("{error:#}");
            warn!(domain = domain.name, error, "the domain's autostart has failed");
        }
    }
    owner::start_failed(&agent, &name).await;
}
