//! Counts the migrations that leave or reach this host in clear (decision 71).
//!
//! Invariant: each is counted, whatever kept it from a carrier. So the kernel knows them by their
//! first bytes, not by address or port, and notes them in a table that outlives the agent.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rackferry_model::carrier::CarrierPeer;
use tokio::time::sleep;

use super::rules::{LASTING, nft};
use super::shared::Shared;
use crate::metrics::Fallback;

/// `QEVM` and the version.
const MEMORY: &str = "64 0x5145564d00000003";
/// `IHAVEOPT` and `NBD_OPT_GO`, which a client with TLS encrypts.
const DISK: &str = "96 0x49484156454f505400000007";
/// The length in words of a TCP header without and with timestamps.
const HEADER_WORDS: [u32; 2] = [5, 8];
/// Connections that each set keeps while no agent runs.
const NOTED: usize = 1024;
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Older versions of `nft` read the whole firewall, so looks are so many of their lengths apart.
const RESTS: u32 = 20;
const SHOWN: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Default)]
pub(super) struct InClear {
    /// Whether an address is of this rack. Those of stopped agents stay.
    is_near: BTreeMap<IpAddr, bool>,
    count: u64,
    latest: Option<(Instant, String)>,
    /// Why none can be noticed.
    failure: Option<String>,
}

impl InClear {
    pub fn learn(&mut self, peers: &[CarrierPeer], own_rack: &str) {
        for peer in peers {
            let is_near = peer.rack.as_str() == own_rack;
            self.is_near.extend(peer.addresses.iter().map(|address| (*address, is_near)));
        }
    }

    /// Empty if there is none.
    pub fn problem(&self) -> String {
        match (&self.failure, &self.latest) {
            (Some(why), _) => format!("it cannot notice migrations in clear: {why}"),
            (None, Some((at, way))) if at.elapsed() < SHOWN => {
                let count = self.count;
                format!("a migration went in clear {way}; such connections so far: {count}")
            }
            _ => String::new(),
        }
    }

    fn note(&mut self, Noted { set, peer, port, .. }: &Noted<'_>) {
        let way = match set.starts_with("sent") {
            true => format!("to {}", SocketAddr::new(*peer, *port)),
            false => format!("from {peer} to port {port}"),
        };
        if self.is_near.get(peer) == Some(&true) {
            Fallback::InClearWithinRack.report("", way);
        } else {
            Fallback::InClear.report("", &way);
            self.count += 1;
            self.latest = Some((Instant::now(), way));
        }
    }
}

pub(super) async fn watch(shared: Arc<Shared>) {
    // A reload of the firewall fails one look.
    let mut failures = 0_u64;
    loop {
        let Err(error) = collect(&shared, &mut failures).await;
        failures += 1;
        if failures == 3 {
            Fallback::InClearUnknown.report("", format!("{error:#}"));
            shared.state().in_clear.failure = Some(format!("{error:#}"));
        }
        sleep(LOOK_EVERY).await;
    }
}

async fn collect(shared: &Shared, failures: &mut u64) -> Result<!> {
    let rules = rules(&shared.settings.ports);
    nft(&rules).await?;
    loop {
        let began = Instant::now();
        let table = nft(&format!("list table {LASTING}")).await?;
        let rest = LOOK_EVERY.max(began.elapsed() * RESTS);
        if !table.contains("add @") {
            nft(&rules).await?;
        }
        let noted = noted(&table)?;
        let knows_racks = !shared.state().in_clear.is_near.is_empty();
        for one in noted.iter().filter(|_| knows_racks) {
            shared.state().in_clear.note(one);
            shared.changed.notify_one();
            nft(&format!("delete element {LASTING} {} {{ {} }}", one.set, one.element)).await?;
        }
        *failures = 0;
        shared.state().in_clear.failure = None;
        sleep(rest).await;
    }
}

/// Elsewhere than on the `ports` of migrations, NBD is a VM's storage.
fn rules(ports: &RangeInclusive<u16>) -> String {
    let ports = format!("tcp dport {{ {}-{} }}", ports.start(), ports.end());
    let mut line = format!("add table {LASTING}");
    let ways = [("sent", "output", "oifname", "daddr"), ("received", "input", "iifname", "saddr")];
    for (way, hook, card, peer) in ways {
        // After the site's own filters.
        line += &format!(
            "; add chain {LASTING} {way} {{ type filter hook {hook} priority 200; }}; \
             add chain {LASTING} note_{way}; flush chain {LASTING} {way}; flush chain {LASTING} note_{way}"
        );
        for (family, version, diverted) in [("ip", 4, "127.0.0.1"), ("ip6", 6, "::1")] {
            line += &format!(
                "; add set {LASTING} {way}{version} \
                 {{ type ipv{version}_addr . inet_service . inet_service; flags dynamic; size {NOTED}; }}; \
                 add rule {LASTING} note_{way} {card} != lo {family} {peer} != {diverted} \
                 add @{way}{version} {{ {family} {peer} . tcp dport . tcp sport }}"
            );
        }
        for words in HEADER_WORDS {
            let bits = 32 * words;
            for start in [format!("@th,{bits},{MEMORY}"), format!("{ports} @th,{bits},{DISK}")] {
                line +=
                    &format!("; add rule {LASTING} {way} tcp doff {words} {start} jump note_{way}");
            }
        }
    }
    line
}

struct Noted<'a> {
    set: &'a str,
    element: &'a str,
    peer: IpAddr,
    port: u16,
}

fn noted(table: &str) -> Result<Vec<Noted<'_>>> {
    let sets = table.split("\tset ").skip(1).filter_map(|text| {
        let (head, elements) = text.split_once('}')?.0.split_once("elements = {")?;
        Some((head.split_once(' ')?.0, elements))
    });
    let mut all = Vec::new();
    for (set, elements) in sets {
        for element in elements.split(',').map(str::trim) {
            let mut parts = element.split(" . ");
            let mut read = || {
                let peer = parts.next()?.parse().ok()?;
                Some(Noted { set, element, peer, port: parts.next()?.parse().ok()? })
            };
            all.push(read().with_context(|| format!("nft lists {element:?} in {set}"))?);
        }
    }
    Ok(all)
}
