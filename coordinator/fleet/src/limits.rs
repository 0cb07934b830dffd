//! Settings: how much may happen at once, and how long things may take.

use rackferry_model::dedup_domain::Sharing;

/// How long a move waits for what others must bring about.
pub(crate) const WAIT_LIMIT_NS: u64 = 3600 * 1_000_000_000;

/// How much balancers may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BalanceLimits {
    /// Moves of one origin that are not over.
    pub moves_per_origin: u32,
    /// Moves that may leave or reach one host within an hour.
    pub moves_per_host_hour: u32,
    /// Bytes that moves may put on links between racks within an hour; 0: any number.
    pub core_bytes_per_hour: u64,
    /// Nanoseconds after a VM's move in which it is not moved again; longer if the move took
    /// longer. Doubled with every further move within a day.
    pub cool_down_ns: u64,
    /// The longest that doubling comes to.
    pub cool_down_max_ns: u64,
    /// Nanoseconds in which a move must have begun: what a balancer decided by is old then.
    pub start_within_ns: u64,
}

impl Default for BalanceLimits {
    fn default() -> Self {
        Self {
            moves_per_origin: 16,
            moves_per_host_hour: 20,
            core_bytes_per_hour: 0,
            cool_down_ns: 15 * 60 * 1_000_000_000,
            cool_down_max_ns: 6 * 3600 * 1_000_000_000,
            start_within_ns: 3600 * 1_000_000_000,
        }
    }
}

/// How much may happen at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Moves leaving a host.
    pub outgoing_per_host: u32,
    /// Moves reaching a host.
    pub incoming_per_host: u32,
    /// Moves under way, in all.
    pub moves_total: u32,
    /// VMs paused for a switchover, by host (source and target both count).
    pub switchovers_per_host: u32,
    /// VMs paused for a switchover, in all.
    pub switchovers_total: u32,
    /// How often an evacuation tries to move a VM, the first time included.
    pub attempts: u32,
    /// Nanoseconds before an evacuation tries a VM again; doubled with every attempt, up to ten
    /// minutes.
    pub retry_pause_ns: u64,
    /// Replaces `retry_pause_ns` for a VM that did not converge.
    pub non_converged_retry_ns: u64,
    /// Nanoseconds after which a move that cannot have begun looks for another target. Ownership
    /// never depends on it.
    pub host_silence_timeout_ns: u64,
    /// Finished evacuations, and finished single moves, kept for asking.
    pub history: usize,
    /// Events kept for asking; a quarter of them may be refusals.
    pub events: usize,
    /// Nanoseconds for which an event is kept.
    pub events_age_ns: u64,
    /// Bytes per second that a move should have at least on a link with a limit; more moves wait.
    /// One always may.
    pub link_share_min: u64,
    /// Devices that migrate with their VMs from or to a host at a time. One VM always may.
    pub device_migrations_per_host: u32,
    /// How groups are suspended.
    pub groups: GroupLimits,
    /// Evacuations wait until the jobs of their VMs are idle.
    pub jobs: bool,
    /// Migrations that the site's manager makes at a time from one host; 0: there is no manager.
    pub manager_per_host: u32,
    /// Its driver reads where it lets VMs go.
    pub manager_has_rules: bool,
    /// Which of its VMs share content; none: all, though no operator has said so.
    pub sharing: Option<Sharing>,
    pub recovery: RecoveryLimits,
    /// What balancers may do.
    pub balance: BalanceLimits,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            outgoing_per_host: 2,
            incoming_per_host: 2,
            moves_total: 64,
            switchovers_per_host: 2,
            switchovers_total: 4,
            attempts: 5,
            retry_pause_ns: 2_000_000_000,
            non_converged_retry_ns: 30_000_000_000,
            host_silence_timeout_ns: 30_000_000_000,
            history: 100,
            events: 10_000,
            events_age_ns: 90 * 24 * 3600 * 1_000_000_000,
            link_share_min: 4_000_000,
            device_migrations_per_host: 4,
            groups: GroupLimits::default(),
            jobs: false,
            manager_per_host: 0,
            manager_has_rules: false,
            sharing: None,
            recovery: RecoveryLimits::default(),
            balance: BalanceLimits::default(),
        }
    }
}

/// `[groups]` in the coordinator's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupLimits {
    /// Memory is sent to the targets before a group is suspended.
    pub seed: bool,
    /// Nanoseconds for which a suspended group waits for its migrations.
    pub limit_ns: u64,
}

impl Default for GroupLimits {
    fn default() -> Self {
        Self { seed: true, limit_ns: 600_000_000_000 }
    }
}

/// When hosts are fenced, and what is kept free for their VMs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryLimits {
    /// The site has a fence program.
    pub fences: bool,
    /// A host that is silent for so long is recovered without an operator; 0: never.
    pub after_ns: u64,
    /// If more are silent or fenced, the fault is probably not theirs.
    pub max_hosts: u32,
    /// Memory is kept free for the VMs of so many hosts.
    pub reserve_hosts: u32,
}
