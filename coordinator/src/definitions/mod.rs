//! Moves the definitions of domains that are shut off: orders the [`steps`] that the fleet says are
//! due.

mod steps;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use rackferry_fleet::{Connection, DefinitionTask, EvacuationId, Published, RackName};
use rackferry_proto::v1::{
    CheckReport, Definition, DefinitionOrder, DiskPlace, DiskUsage, MovedDefinition, VmCheck,
};
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep_until, timeout_at},
};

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
///
/// Each move advances by itself. A copy of disks ends unless it is polled, so it must not wait for
/// the checks of other domains.
pub async fn run(handle: Handle) {
    let shown = handle.changes();
    let turns = Arc::new(Semaphore::new(AT_A_TIME));
    let mut busy = BTreeSet::new();
    let mut moves = JoinSet::new();
    loop {
        let is_due = shown.borrow().as_ref().is_some_and(|shown| shown.moves_definitions());
        if is_due {
            let due = handle.ask(|fleet, _| fleet.definitions_due()).await.unwrap_or_default();
            for (which, task) in due.into_iter().filter(|(which, _)| busy.insert(*which)) {
                let handle = handle.clone();
                let turns = turns.clone();
                moves.spawn(async move { (which, advance(&handle, &turns, which, task).await) });
            }
        }
        let again = Instant::now() + AGAIN;
        let mut any_advanced = false;
        while let Ok(Some(ended)) = timeout_at(again, moves.join_next()).await {
            let (which, has_advanced) = match ended {
                Ok(ended) => ended,
                // The runtime is ending.
                Err(error) if error.is_cancelled() => return,
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            };
            busy.remove(&which);
            any_advanced |= has_advanced;
        }
        if !any_advanced {
            sleep_until(again).await;
        }
    }
}

/// Whether the move has advanced. Without a majority none does: the next leader goes on.
async fn advance(
    handle: &Handle,
    turns: &Semaphore,
    which: (EvacuationId, usize),
    task: DefinitionTask,
) -> bool {
    // The fleet bounds the copies of each source.
    let _turn = if task.copy.is_none() { Some(turns.acquire().await) } else { None };
    let Some(next) = steps::advance(handle, &task).await else { return false };
    handle.advance_definition(which, task.of.stage, next).await.is_ok()
}

/// Checks domains against each of their targets. Cancel safe.
pub async fn check(handle: &Handle, tasks: Vec<DefinitionTask>) -> Vec<VmCheck> {
    checks(handle, tasks, Targets::All).await.into_iter().map(|(check, _)| check).collect()
}

/// Where domains would go, and the checks of those that would stay. Those whose network disks may
/// not be compared are added to `warned`. Cancel safe.
pub async fn plan(
    handle: &Handle,
    site: &Published,
    tasks: Vec<DefinitionTask>,
    warned: &mut Vec<VmCheck>,
) -> (Vec<MovedDefinition>, Vec<VmCheck>) {
    let mut moved = Vec::new();
    let mut staying = Vec::new();
    let mut brought = BTreeSet::new();
    let mut planned = steps::Planned::new();
    let alone = checks(handle, tasks.clone(), Targets::FirstFit).await;
    for (task, (mut check, mut definition)) in tasks.iter().zip(alone) {
        if copied(&definition).next().is_some()
            && steps::fit(&check).is_some_and(|host| planned.contains_key(&host))
        {
            (check, definition) =
                steps::check_beside(handle, task, Targets::FirstFit, &planned).await;
        }
        warned.extend(steps::warned(&check, &definition));
        match steps::fit(&check) {
            Some(target_host) => {
                let rack = site.rack_of(&target_host.as_str().into());
                let disk_bytes = disk_bytes(&definition.disks, &rack, &mut brought);
                for disk in copied(&definition) {
                    planned.entry(target_host.clone()).or_default().push(disk.clone());
                }
                moved.push(MovedDefinition {
                    vm: check.vm,
                    source_host: check.host,
                    target_host,
                    disk_bytes,
                });
            }
            None => staying.push(check),
        }
    }
    (moved, staying)
}

fn copied(definition: &Definition) -> impl Iterator<Item = &DiskPlace> {
    definition.disks.iter().filter(|disk| disk.usage() == DiskUsage::Copied)
}

/// What a domain's files take, without the bases that others have `brought` to this rack.
fn disk_bytes(
    disks: &[DiskPlace],
    rack: &RackName,
    brought: &mut BTreeSet<(RackName, String)>,
) -> u64 {
    let bytes = |disk: &DiskPlace| match disk.usage() {
        DiskUsage::Copied => disk.bytes,
        _ if disk.sendable && brought.insert((rack.clone(), disk.path.clone())) => disk.takes,
        _ => 0,
    };
    disks.iter().map(bytes).fold(0, u64::saturating_add)
}

async fn checks(
    handle: &Handle,
    tasks: Vec<DefinitionTask>,
    which: Targets,
) -> Vec<(VmCheck, Definition)> {
    let check = |task| async move { steps::check(handle, &task, which).await };
    stream::iter(tasks).map(check).buffered(AT_A_TIME).collect().await
}

pub use steps::{blockers, why_not};
