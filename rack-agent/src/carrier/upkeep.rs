//! The carrier's periodic work: its rules, its reports, and the QEMUs whose memory it reads.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use rackferry_model::carrier::{CARRIED_VMS, CARRIER_ADDRESSES, CarrierReport};
use rackferry_model::control::Said;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::rules::Rules;
use super::shared::{CONNECTIONS, Shared};
use crate::config::{Divert, Undiverted};
use crate::host::addresses::own_addresses;
use crate::metrics::Fallback;
use crate::vm::foreign::ForeignQemu;

const RENEW_EVERY: Duration = Duration::from_secs(1);
const REPORT_EVERY: Duration = Duration::from_millis(500);
const IDLE: Duration = Duration::from_secs(5);

pub(super) async fn keep_rules(shared: Arc<Shared>, listeners: [Option<u16>; 2]) {
    loop {
        let Err(error) = renew(&shared, listeners).await;
        let why = format!("{error:#}");
        if shared.state().no_rules.replace(why.clone()).as_ref() != Some(&why) {
            Fallback::NotDiverting.report("", why);
            shared.changed.notify_one();
        }
        sleep(IDLE).await;
    }
}

async fn renew(shared: &Shared, listeners: [Option<u16>; 2]) -> Result<!> {
    let mut rules = Rules::install(&shared.settings, listeners, &shared.config.state_dir).await?;
    loop {
        rules.renew(diverted(shared)).await?;
        if shared.state().no_rules.take().is_some() {
            shared.changed.notify_one();
        }
        let _ = timeout(RENEW_EVERY, shared.redirected.notified()).await;
    }
}

fn diverted(shared: &Shared) -> BTreeSet<IpAddr> {
    let state = shared.state();
    let config = &shared.config;
    // The rest is for further connections of running migrations.
    let has_room = shared.accepted.len() < CONNECTIONS / 2;
    let takes_more = has_room && state.risk.is_none() && !shared.connections.is_closed();
    // Within a rack there is nothing to save, but the site may want encryption.
    let within_rack = shared.settings.undiverted == Undiverted::Reject;
    let others =
        state.peers.iter().filter(|peer| takes_more && peer.member.host.as_str() != config.host);
    others
        .filter(|peer| within_rack || peer.rack.as_str() != config.rack)
        .chain(state.targets())
        .flat_map(|peer| peer.addresses.clone())
        .collect()
}

pub(super) async fn report(shared: Arc<Shared>) {
    let mut omitted_before = 0;
    loop {
        notice_risk(&shared);
        let mut addresses = addresses(&shared);
        let omitted = keep_likeliest(&mut addresses, shared.config.page_addr().ip());
        if std::mem::replace(&mut omitted_before, omitted) < omitted {
            let why = format!(
                "migrations to {omitted} of this host's addresses are not carried; set carrier.addresses"
            );
            Fallback::AddressesOmitted.report("", why);
        }
        let report = {
            let state = shared.state();
            let latest = &state.migrations[state.migrations.len().saturating_sub(CARRIED_VMS)..];
            let trouble = state.risk.clone().or(state.no_rules.clone()).unwrap_or_default();
            CarrierReport {
                addresses,
                omitted_addresses: omitted as u32,
                trouble,
                in_clear: state.in_clear.problem(),
                vms: latest.iter().map(|migration| migration.report()).collect(),
                disk_bytes: state.disk_bytes.clone(),
            }
        };
        let pause = if report.vms.is_empty() { IDLE } else { REPORT_EVERY };
        shared.inputs.say(Said::Carrier(report)).await;
        let _ = timeout(pause, shared.changed.notified()).await;
    }
}

fn notice_risk(shared: &Shared) {
    let mut state = shared.state();
    let found = state
        .migrations
        .iter()
        .find_map(|it| Some((it.listener.name.clone(), it.course.seen().risk?)));
    if let (Some((vm, risk)), None, Divert::PreCopy) = (found, &state.risk, shared.settings.divert)
    {
        let why = format!(
            "the migration of {vm} {risk}, so a failed agent could lose such a VM; change that in \
             the manager, or set carrier.divert = \"all\""
        );
        Fallback::NotDiverting.report(&vm, &why);
        state.risk = Some(why);
        shared.redirected.notify_one();
    }
}

fn addresses(shared: &Shared) -> Vec<IpAddr> {
    let wanted = &shared.settings.addresses;
    let own =
        own_addresses().inspect_err(|error| warn!(%error, "cannot list this host's addresses"));
    let own = own.into_iter().flatten().filter(|ip| wanted.is_empty() || wanted.contains(ip));
    own.filter(|_| !shared.connections.is_closed()).collect()
}

/// Keeps as many addresses as a report has room for, and returns how many more there were. Agents
/// listen in the network of migrations, so those stay that are nearest to the agent's own.
fn keep_likeliest(addresses: &mut Vec<IpAddr>, own: IpAddr) -> usize {
    let bits = |ip| match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    addresses.sort_by_key(|ip| bits(*ip) ^ bits(own));
    addresses.drain(CARRIER_ADDRESSES.min(addresses.len())..).count()
}

/// Lets scans read the guests that run here. A QEMU that is seen twice has made its memory.
pub(super) async fn offer_memories(shared: Arc<Shared>) {
    let mut seen = BTreeSet::new();
    loop {
        let shared = shared.clone();
        let before = std::mem::take(&mut seen);
        let look = move || {
            let all = ForeignQemu::all()?;
            let pids = all.iter().map(ForeignQemu::pid).collect();
            for qemu in all
                .into_iter()
                .filter(|it| before.contains(&it.pid()) && shared.vms.get(&it.name).is_err())
            {
                shared.memories.of_foreign(qemu, None);
            }
            anyhow::Ok(pids)
        };
        match spawn_blocking(look).await.map_err(Into::into).flatten() {
            Ok(pids) => seen = pids,
            Err(error) => warn!(%error, "cannot list the QEMUs of this host"),
        }
        sleep(IDLE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_too_many_addresses_those_of_the_agents_network_stay() {
        let [own, beside] = [[10, 9, 0, 3], [10, 9, 0, 200]].map(IpAddr::from);
        let lower = (1..=40).map(|number| IpAddr::from([10, 1, 0, number]));
        let mut addresses: Vec<_> = lower.chain([own, beside]).collect();
        assert_eq!(keep_likeliest(&mut addresses, own), 42 - CARRIER_ADDRESSES);
        assert_eq!((addresses.len(), &addresses[..2]), (CARRIER_ADDRESSES, &[own, beside][..]));
        assert_eq!(keep_likeliest(&mut addresses, own), 0);
    }
}
