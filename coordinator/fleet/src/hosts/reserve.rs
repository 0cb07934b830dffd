//! Memory that is kept free for the VMs of hosts that fail (decision 102).
//!
//! **Invariant:** if every host keeps its share free, then after any `reserve_hosts` failures the
//! others have as much free memory as the failed ones had in use.

use std::cmp::Reverse;

use rackferry_model::HostName;

use super::cordoned;
use crate::{placement::Obstacle, records::HostRecord, state::State};

/// Every host keeps the same fraction free: that of the largest hosts in the site's memory.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reserve {
    largest_bytes: u128,
    site_bytes: u128,
}

impl Reserve {
    pub(crate) fn of(state: &State) -> Self {
        let hosts = hosts_with_share(state);
        let sizes = || hosts.iter().map(|host| u128::from(host.memory_bytes));
        let largest = sizes().take(state.limits.recovery.reserve_hosts as usize);
        Self { largest_bytes: largest.sum(), site_bytes: sizes().sum() }
    }

    pub(crate) fn share_bytes(self, state: &State, host: &HostName) -> u64 {
        let whole = u128::from(state.store.host(host).map_or(0, |host| host.memory_bytes));
        whole.saturating_mul(self.largest_bytes).div_ceil(self.site_bytes.max(1)) as u64
    }

    /// Names the reserve if it is part of an obstacle.
    pub(crate) fn explain(self, state: &State, obstacle: &Obstacle, host: &HostName) -> String {
        let why = state.explain(obstacle, host);
        match (obstacle, self.share_bytes(state, host) >> 20) {
            (Obstacle::Memory { .. }, mib @ 1..) => {
                format!("{why} beside {mib} MiB for recovery.reserve_hosts")
            }
            _ => why,
        }
    }
}

/// The hosts that keep the reserve, the largest first; none if the site has no reserve.
pub(crate) fn hosts_with_share(state: &State) -> Vec<&HostRecord> {
    if state.limits.recovery.reserve_hosts == 0 {
        return Vec::new();
    }
    let hosts = state.store.hosts().values();
    let mut hosts: Vec<_> = hosts.filter(|it| !cordoned::is_cordoned(state, &it.name)).collect();
    hosts.sort_by_key(|host| Reverse(host.memory_bytes));
    hosts
}
