//! The last step of a source, however far it has come: its result, and what a rollback undoes.

use std::time::Duration;

use rackferry_agent_core::{Event, MigrationId};
use rackferry_migrator_protocol::session::source::Outcome;
use rackferry_model::VmName;
use rackferry_model::control::SessionEnd;
use rackferry_proto::convert::Invalid;
use tokio::time::timeout;
use tracing::{info, warn};

use super::memory::Sent;
use super::send::Source;
use super::{AgentContext, here, post_copy};
use crate::metrics;
use crate::migration::{console, convert};
use crate::vm::{Side, Vm, VmManager};

/// A QEMU that lives answers within this.
const ANSWER_LIMIT: Duration = Duration::from_millis(300);

/// A QEMU that shuts down is gone within this.
const END_LIMIT: Duration = Duration::from_secs(1);

impl Source<'_> {
    /// Ends a migration whose session is over. The old copy of a VM that has moved stays until the
    /// core, which gets this event, releases it.
    pub async fn finish(&self, mut sent: Sent) -> Event {
        let Self { context, vm, .. } = self;
        let id = self.order.migration;
        let mut report = sent.report;
        if report.outcome == Outcome::Moved {
            console::follow(&context.peers, &context.config.state_dir, id, vm, self.target()).await;
        }
        if matches!(report.outcome, Outcome::RolledBack(_)) {
            undo_departure(vm).await;
        }
        let figures =
            post_copy::complete(context, id, vm, sent.lender, &mut report, sent.last_progress)
                .await;
        vm.note_channels_failed(report.channels_failed);
        report.outcome = explained(report.outcome, vm).await;
        sent.meter.read(&report.totals);
        metrics::migration_ended(Side::Source, source_word(&report.outcome));
        info!(%id, channels = sent.channels, busiest_ns = report.busiest_task.as_nanos(), figures = ?report.totals.fields(), "sent");
        source_over(id, vm, convert::source_end(report, figures.unwrap_or_default()))
    }

    /// Ends a migration that has failed or was cancelled before its session.
    pub async fn give_up(&self, error: &anyhow::Error) -> Event {
        let Self { context, vm, .. } = self;
        let id = self.order.migration;
        undo_departure(vm).await;
        let why = why_not(context, id, &format!("{error:#}"));
        source_over(id, vm, explained(Outcome::RolledBack(why), vm).await.into())
    }
}

/// Ends a migration that has done nothing to its VM.
pub(super) fn not_begun(context: &AgentContext, id: MigrationId, why: &str) -> Event {
    Event::SourceOver(id, Outcome::RolledBack(why_not(context, id, why)).into())
}

/// Undoes what was done to a VM for a move that is rolled back.
async fn undo_departure(vm: &Vm) {
    if let Err(error) = vm.driver().undo_departure().await {
        warn!(vm = vm.name(), %error, "the domain's migration is not over");
    }
    vm.give_settings_back().await;
}

fn source_over(id: MigrationId, vm: &Vm, end: SessionEnd) -> Event {
    Event::SourceOver(id, SessionEnd { powered_off: vm.is_dead() && vm.powered_off(), ..end })
}

/// The end of a source session whose task was lost: QEMU says what became of the VM, for its
/// streams are closed.
pub async fn lost(vms: VmManager, id: MigrationId, vm: VmName) -> Event {
    let outcome = match vms.get(vm.as_str()) {
        Ok(vm) => vm.after_loss().await,
        Err(error) => Outcome::VmLost(error.to_string()),
    };
    warn!(%id, ?outcome, "a source session was lost");
    metrics::migration_ended(Side::Source, source_word(&outcome));
    Event::SourceOver(id, outcome.into())
}

/// A VM cannot leave as a later coordinator wants it to.
pub fn not_supported(context: &AgentContext, id: MigrationId, Invalid(what): Invalid) -> Event {
    Event::NotSupported(id, why_not(context, id, &format!("this agent does not support {what}")))
}

fn why_not(context: &AgentContext, id: MigrationId, why: &str) -> String {
    let why = here(context, why);
    warn!(%id, why, "the move did not begin");
    metrics::migration_ended(Side::Source, "not_begun");
    why
}

/// The outcome as QEMU's end explains it. Its migration fails before its process is gone: a session
/// that saw only that takes the VM for running.
async fn explained(outcome: Outcome, vm: &Vm) -> Outcome {
    let why = match outcome {
        Outcome::VmLost(why) => why,
        Outcome::RolledBack(why)
            if !vm.answers(ANSWER_LIMIT).await && timeout(END_LIMIT, vm.died()).await.is_ok() =>
        {
            why
        }
        lives => return lives,
    };
    let shut_down = |reason| format!("the source QEMU shut down ({reason})");
    Outcome::VmLost(vm.shutdown_reason().map_or(why, shut_down))
}

fn source_word(outcome: &Outcome) -> &'static str {
    match outcome {
        Outcome::Moved => "moved",
        Outcome::RolledBack(_) => "rolled_back",
        Outcome::VmLost(_) => "vm_lost",
        Outcome::Stopped(_) => "stopped",
    }
}
