//! This host's parts in preparations: it sends the content of its VMs ahead, and holds that of VMs
//! which are planned for it (decision 180).
//!
//! Nothing depends on prepared content, so the agent's rules do not know of it. A round changes no
//! VM, and may be dropped at any moment.

mod background;
mod disks;
mod holds;
mod room;
mod rounds;

use std::sync::Arc;
use std::time::Duration;

use rackferry_migrator::conn::{Framed, Peer};
use rackferry_model::MigrationId;
use rackferry_model::control::Said;
use rackferry_model::preparation::{PreparationReport, Preparations};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::libvirt::Domains;
use crate::migration::moves::AgentContext;
use crate::peer::CallError;
use disks::Disks;
use holds::Holds;
use rounds::{Rounds, Sending};

/// The time between two reports while a round runs, and after a change.
const REPORT_SOON: Duration = Duration::from_secs(1);
/// A report may be lost, so it is repeated after ever longer pauses, up to this one.
const REPORT_LATE: Duration = Duration::from_secs(60);

/// Obeys the coordinator's orders for preparations. Clones share it.
#[derive(Clone, Debug)]
pub struct Preparer {
    parts: Arc<Parts>,
    holds: Arc<Holds>,
    rounds: Arc<Rounds>,
}

/// What sources and targets both use.
#[derive(Debug)]
struct Parts {
    context: AgentContext,
    disks: Disks,
    /// A report is due.
    changed: Notify,
}

impl Preparer {
    /// Must be called inside a tokio runtime.
    pub fn start(context: &AgentContext, domains: Arc<Domains>) -> Self {
        let disks = Disks::new(context, domains);
        let parts = Arc::new(Parts { context: context.clone(), disks, changed: Notify::new() });
        let preparer = Self { holds: Holds::start(parts.clone()), rounds: Arc::default(), parts };
        tokio::spawn(preparer.clone().keep_reporting());
        preparer
    }

    /// A coordinator sends orders only to an agent that has reported to it.
    pub fn welcomed(&self) {
        self.parts.changed.notify_one();
    }

    pub fn obey(&self, Preparations { holds, sends }: Preparations) {
        self.holds.obey(holds);
        self.rounds.obey(&self.parts, sends);
        self.parts.changed.notify_one();
    }

    /// Serves a connection of a round, if this host expects it from this caller.
    pub async fn called(
        &self,
        (round, part): (MigrationId, u8),
        caller: &Peer,
        framed: Framed,
    ) -> Result<(), CallError> {
        self.holds.called(round, part, caller, framed).await
    }

    fn report(&self) -> PreparationReport {
        PreparationReport { held: self.holds.reports(), rounds: self.rounds.reports() }
    }

    async fn keep_reporting(self) {
        self.parts.changed.notified().await;
        let mut pause = REPORT_SOON;
        loop {
            let report = self.report();
            let is_busy = report.rounds.iter().any(|round| round.end.is_none())
                || report.held.iter().any(|held| held.session.is_some());
            self.parts.context.inputs.say(Said::Prepared(report)).await;
            let has_changed = timeout(pause, self.parts.changed.notified()).await.is_ok();
            pause = if has_changed || is_busy { REPORT_SOON } else { REPORT_LATE.min(2 * pause) };
        }
    }
}

/// The number in index entries of a round's connection. Part 0 carries guest memory.
fn session_of(round: MigrationId, part: u8) -> u64 {
    part.checked_sub(1).map_or(round.0, |disk| rackferry_model::session::of_disk(round.0, disk))
}
