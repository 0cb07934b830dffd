//! What follows for a pair from the reports of its two hosts.

use rackferry_model::{
    HostName, VmName,
    protection::{
        ProtectionMode, ReplicaCause,
        ReplicaState::{self, Died, Failed, HandedOver, Hung, Loaded, Ready},
    },
};

use super::{devices, shared};
use crate::{
    ownership::astray::alive_beside,
    records::{
        Pair,
        PairStage::{self, HandingOver, Loading, Protected, Seeding, TakenOver},
        ProtectionRecord,
    },
    state::State,
};

/// Agents report each second, and full mode takes at least one checkpoint per second.
pub(crate) const SILENT_MS: u64 = 3_000;
/// In standby mode an older checkpoint is a problem, and only an operator falls back to it. So it
/// is in full mode if [`may_be_outdated`].
pub(crate) const OUTDATED_MS: u64 = 15_000;
/// A host without power closes no connection, so the coordinator's keepalive ends that so much later.
const DISCONNECTED_MS: u64 = 15_000;
/// Longest wait for a silent host in seeding, and for a backup whose primary stays paused.
const PATIENCE_MS: u64 = 30_000;
pub(super) const MS_NS: u64 = 1_000_000;

pub(super) enum Verdict {
    Wait,
    Enter(PairStage),
    /// The backup is given up, for this reason.
    Alone(String),
    /// The failover is over.
    Complete,
}

/// One side of a pair.
pub(crate) struct Side {
    /// None unless it was reported just now.
    pub state: Option<ReplicaState>,
    /// The age of the copy's last checkpoint, when it was reported.
    pub age_ms: u64,
    silent_ms: u64,
}

impl Side {
    /// The primary and the backup.
    pub(crate) fn both(state: &State, vm: &VmName, pair: &Pair) -> [Self; 2] {
        let mut both = [&pair.primary, &pair.backup].map(|host| {
            let agent = state.reports.agents.get(host);
            let heard = agent.map(|one| one.replicas.as_ref().map_or(one.connected, |(_, at)| *at));
            let silent_ns = heard.map(|at| state.now.since(at)).or(state.silent_for(host));
            let silent_ms = silent_ns.unwrap_or(u64::MAX) / MS_NS;
            let report = state.replica(host, vm, pair.session).filter(|_| silent_ms <= SILENT_MS);
            let age_ms = report.map_or(0, |report| report.age_ms);
            Self { state: report.map(|report| report.state), age_ms, silent_ms }
        });
        let host = state.store.host(&pair.primary);
        if host.is_some_and(|host| host.declared_dead || host.installation != pair.installation) {
            both[0].state = Some(Died);
        }
        both
    }

    /// The other side misses its checkpoints, and the coordinator its reports.
    fn is_missed_by(&self, other: &Self) -> bool {
        let is_silent = self.silent_ms > SILENT_MS || self.state == Some(Hung);
        is_silent && other.state == Some(Ready) && other.age_ms > SILENT_MS
    }
}

pub(super) fn of(state: &State, record: &ProtectionRecord, pair: &Pair) -> Verdict {
    let vm = &record.vm;
    let [primary, backup] = Side::both(state, vm, pair);
    let is_full = record.mode == ProtectionMode::Full;
    let is_overdue = state.now.since(pair.since) / MS_NS > PATIENCE_MS;
    let alone = |host: &HostName, what: &str| Verdict::Alone(format!("{host} {what}"));
    let failed = |host: &HostName| {
        let report = state.replica(host, vm, pair.session);
        Verdict::Alone(format!("on {host}: {}", report.map_or("", |report| &report.reason)))
    };
    let owner = state.store.vm(vm).map(|vm| &vm.owner);
    let is_down = match primary.state {
        _ if may_be_outdated(state, vm, pair) => false,
        Some(Died) => is_full || backup.age_ms <= OUTDATED_MS,
        _ if devices::are_in_use(state, vm, pair) => false,
        // Silence proves nothing, but a primary in full mode is mute without its backup.
        _ => (is_full || planted!(state, StandbyTrustsSilence)) && primary.is_missed_by(&backup),
    };
    match (pair.stage, primary.state, backup.state) {
        _ if devices::may_be_torn(state, vm, pair) => Verdict::Wait,
        _ if state.is_declared_dead(&pair.backup) => alone(&pair.backup, "was declared dead"),
        (TakenOver, ..) if state.listed_vm(&pair.backup, vm).is_some() => Verdict::Complete,
        // Its operator has removed it before it was listed.
        (TakenOver, _, Some(ReplicaState::Done)) if is_overdue => Verdict::Complete,
        (TakenOver, ..) => Verdict::Wait,
        (.., Some(Failed)) => failed(&pair.backup),
        _ if owner != Some(&pair.primary) => alone(&pair.primary, "no longer owns the VM"),
        (_, Some(Failed), _) => failed(&pair.primary),

        (Seeding, Some(Ready), Some(Ready)) => Verdict::Enter(Protected),
        (Seeding, _, Some(Ready)) if planted!(state, FailsOverUnseeded) => {
            Verdict::Enter(Protected)
        }
        (Seeding, Some(Died), _) => alone(&pair.primary, "no longer runs the VM"),
        (Seeding, ..) if is_overdue && primary.silent_ms > PATIENCE_MS => {
            alone(&pair.primary, "does not answer")
        }
        (Seeding, ..) if is_overdue && backup.silent_ms > PATIENCE_MS => {
            alone(&pair.backup, "does not answer")
        }
        (Seeding, ..) => Verdict::Wait,

        (Loading, ..) if awaits_operator(state, vm, pair) => Verdict::Wait,
        (Loading, _, Some(Loaded)) => match third_host(state, record, pair) {
            Some(host) => alone(host, "runs the VM, so its last checkpoint is outdated"),
            None if devices::unheard_host(state, pair).is_some() => Verdict::Wait,
            None => Verdict::Enter(TakenOver),
        },
        (Loading, Some(HandedOver), _) if is_overdue => {
            alone(&pair.backup, "has not loaded the VM in time")
        }
        (Loading, ..) => Verdict::Wait,

        (HandingOver, Some(HandedOver), _) => Verdict::Enter(Loading),
        (HandingOver, ..) if planted!(state, LoadsBeforeHandOver) => Verdict::Enter(Loading),
        (.., Some(Ready)) if is_down => Verdict::Enter(Loading),
        _ if is_full && backup.is_missed_by(&primary) => alone(&pair.backup, "does not answer"),
        _ => Verdict::Wait,
    }
}

/// Whether somebody had time to start the VM anew from disks that its backup cannot see. A backup
/// checks shared disks itself, but only the primary's host shows what became of local ones.
pub(crate) fn may_be_outdated(state: &State, vm: &VmName, pair: &Pair) -> bool {
    let [primary, backup] = Side::both(state, vm, pair);
    match state.store.host(&pair.primary) {
        Some(host) if host.installation != pair.installation => return false,
        // An operator who gives a host up accepts the loss. A fence by policy decides no such thing.
        Some(host) if host.declared_dead => {
            let is_by_policy = host.recovery.as_ref().is_some_and(|it| it.is_automatic);
            return is_by_policy && predates_silence(state, vm, pair);
        }
        _ => {}
    }
    let unseen_ms = match primary.state {
        Some(Died) => backup.age_ms,
        Some(_) => 0,
        None if is_unheard(state, &pair.primary) => backup.age_ms,
        None => backup.age_ms.min(primary.silent_ms),
    };
    unseen_ms > OUTDATED_MS
        && !shared::boots_from_shared(state, vm)
        && !planted!(state, OldCheckpointTrusted)
}

/// A new leader counts a host's silence only from its own start.
fn is_unheard(state: &State, host: &HostName) -> bool {
    state.reports.silent_since.get(host) == Some(&state.reports.began)
}

/// Whether a VM with local disks may have gone on without its backup before its host fell silent.
/// The time without a leader counts as before that silence.
pub(crate) fn predates_silence(state: &State, vm: &VmName, pair: &Pair) -> bool {
    let [_, backup] = Side::both(state, vm, pair);
    let unnoticed_ms = if is_unheard(state, &pair.primary) { 0 } else { DISCONNECTED_MS };
    let silent_ms = state.silent_for(&pair.primary).unwrap_or(0) / MS_NS + unnoticed_ms;
    backup.age_ms.saturating_sub(silent_ms) > OUTDATED_MS && !shared::boots_from_shared(state, vm)
}

/// An earlier leader has ordered the backup to load, and that order has expired in the outage.
pub(crate) fn awaits_operator(state: &State, vm: &VmName, pair: &Pair) -> bool {
    let [primary, _] = Side::both(state, vm, pair);
    pair.stage == Loading
        && pair.since <= state.reports.began
        && (primary.state.is_none() || state.is_declared_dead(&pair.primary))
        && may_be_outdated(state, vm, pair)
}

/// A host on which somebody has started the VM, or to which somebody has moved it.
pub(super) fn third_host<'a>(
    state: &'a State,
    record: &'a ProtectionRecord,
    pair: &Pair,
) -> Option<&'a HostName> {
    // A former primary waits for its removal, and has only its own disks.
    let known =
        Vec::from_iter([&pair.primary, &pair.backup].into_iter().chain(record.fenced.keys()));
    alive_beside(state, &record.vm, &known)
}

/// Whether a pair has failed because of its backup's host, so that another host may do.
pub(super) fn is_refused(state: &State, vm: &VmName, pair: &Pair) -> bool {
    let report = |host| state.replica(host, vm, pair.session).filter(|it| it.state == Failed);
    report(&pair.backup).is_some()
        || report(&pair.primary).is_some_and(|it| it.cause == ReplicaCause::BackupRefuses)
}

/// An agent reports its primaries each second, so it may be missed before its connection is.
pub(crate) fn is_silent(state: &State, host: &HostName) -> bool {
    state.reports.agents.get(host).is_none_or(|agent| {
        let is_late = |at| state.now.since(at) / MS_NS > SILENT_MS;
        agent.replicas.as_ref().is_some_and(|(all, at)| !all.is_empty() && is_late(*at))
    })
}
