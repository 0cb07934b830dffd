//! Moves the definitions of domains that are shut off: orders the [`steps`] that the fleet says are
//! due.

mod steps;
#[cfg(test)]
mod tests;

use std::time::Duration;

use futures::{StreamExt, stream};
use rackferry_fleet::{Connection, DefinitionTask};
use rackferry_proto::v1::{CheckReport, DefinitionOrder, MovedDefinition, VmCheck};

use crate::{driver::Handle, questions::Question};
use steps::{Agents, Targets};

/// Pause before steps are ordered again that have not advanced a move.
const AGAIN: Duration = Duration::from_millis(500);
/// Domains at a time.
const AT_A_TIME: usize = 8;

impl Agents for Handle {
    async fn order(&self, whom: Connection, order: DefinitionOrder) -> Option<CheckReport> {
        self.check(whom, Question::Definition(order)).await
    }
}

/// Does what evacuations need, for as long as the coordinator runs. Cancel safe.
pub async fn run(handle: Handle) {
    let shown = handle.changes();
    loop {
        let is_due = shown.borrow().as_ref().is_some_and(|shown| shown.moves_definitions());
        if !is_due || !advance_all(&handle).await {
            tokio::time::sleep(AGAIN).await;
        }
    }
}

/// Whether a move has advanced. Without a majority none does: the next leader goes on.
async fn advance_all(handle: &Handle) -> bool {
    let due = handle.ask(|fleet, _| fleet.definitions_due()).await.unwrap_or_default();
    let advance = |(which, task): (_, DefinitionTask)| async move {
        let Some(next) = steps::advance(handle, &task).await else { return false };
        handle.advance_definition(which, task.of.stage, next).await.is_ok()
    };
    let advanced = stream::iter(due).map(advance).buffer_unordered(AT_A_TIME);
    advanced.fold(false, |any, one| async move { any || one }).await
}

/// Checks domains against each of their targets. Cancel safe.
pub async fn check(handle: &Handle, tasks: Vec<DefinitionTask>) -> Vec<VmCheck> {
    checks(handle, tasks, Targets::All).await
}

/// Where domains would go, and the checks of those that would stay. Cancel safe.
pub async fn plan(
    handle: &Handle,
    tasks: Vec<DefinitionTask>,
) -> (Vec<MovedDefinition>, Vec<VmCheck>) {
    let mut moved = Vec::new();
    let mut staying = Vec::new();
    for check in checks(handle, tasks, Targets::FirstFit).await {
        match steps::fit(&check) {
            Some(target_host) => {
                moved.push(MovedDefinition { vm: check.vm, source_host: check.host, target_host });
            }
            None => staying.push(check),
        }
    }
    (moved, staying)
}

async fn checks(handle: &Handle, tasks: Vec<DefinitionTask>, which: Targets) -> Vec<VmCheck> {
    let check = |task| async move { steps::check(handle, &task, which).await.0 };
    stream::iter(tasks).map(check).buffered(AT_A_TIME).collect().await
}

pub use steps::{blockers, why_not};
