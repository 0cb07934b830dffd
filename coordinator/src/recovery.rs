//! Carries out the fleet's tasks for recoveries: calls of the fence program, and orders to agents.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rackferry_fleet::{
    Fleet, HostName, RecoveryAnswer, RecoveryStep, RecoveryTask, SavedDefinition, VmName,
};
use rackferry_hook::Call;
use rackferry_model::protection::PACKED_BYTES;
use rackferry_proto::v1::{self, CheckReport, FindingCode, RecoveryOrder};

use crate::{
    convert::REASON_LIMIT,
    driver::{Handle, Work},
    questions::Question,
};

const EVERY: Duration = Duration::from_secs(1);

/// Runs as long as the coordinator. Cancel safe.
pub async fn run(handle: Handle, program: Option<Arc<Path>>) {
    let work = Work {
        every: EVERY,
        may_be_due: |_| true,
        tasks: Fleet::recovery_tasks,
        answered: Fleet::recovery_answered,
        hurries: |answer| {
            matches!(
                answer,
                RecoveryAnswer::Done | RecoveryAnswer::Warned(_) | RecoveryAnswer::Refused(_)
            )
        },
    };
    handle.clone().run_work(work, |task| carry_out(handle.clone(), program.clone(), task)).await;
}

async fn carry_out(
    handle: Handle,
    program: Option<Arc<Path>>,
    task: RecoveryTask,
) -> RecoveryAnswer {
    let about = |step: v1::RecoveryStep, vm: &str, uuid: Option<String>| RecoveryOrder {
        step: step.into(),
        vm: vm.to_owned(),
        uuid: uuid.unwrap_or_default(),
        ..Default::default()
    };
    let order = match task.step.clone() {
        RecoveryStep::Fence(_) => {
            let failed = fence(program.as_deref(), &task.host).await.err();
            return failed.map_or(RecoveryAnswer::Done, RecoveryAnswer::Refused);
        }
        RecoveryStep::Save(vms) => {
            let digests = vms.into_iter().map(|(vm, digest)| (vm.to_string(), digest)).collect();
            RecoveryOrder { digests, ..about(v1::RecoveryStep::Save, "", None) }
        }
        RecoveryStep::Start {
            vm,
            uuid,
            spec,
            packed,
            copy,
            is_repeated,
            is_unwatched,
            unheard,
            stopped_copies,
            ..
        } => {
            let step = copy.map_or(v1::RecoveryStep::Start, |_| v1::RecoveryStep::StartCopy);
            RecoveryOrder {
                spec_toml: spec,
                // Agents of 0.5 ignore `unwatched`, but refuse a definition that ends with a space.
                packed: if is_unwatched { packed + " " } else { packed },
                repeated: is_repeated,
                unwatched: is_unwatched,
                unheard: unheard.map(|host| host.to_string()).unwrap_or_default(),
                stopped_copies: stopped_copies as u32,
                session: copy.unwrap_or_default().0,
                ..about(step, vm.as_str(), uuid)
            }
        }
        RecoveryStep::Remove { vm, uuid, runs_nowhere_else, age_ms } => RecoveryOrder {
            runs_nowhere_else,
            age_ms,
            ..about(v1::RecoveryStep::Remove, vm.as_str(), uuid)
        },
    };
    let report = async { handle.check(task.connection?, Question::Recovery(order)).await };
    match report.await {
        None => RecoveryAnswer::Unknown("its agent does not answer".into()),
        Some(report) if matches!(task.step, RecoveryStep::Save(_)) => saved(report),
        Some(mut report) => match report.findings.pop() {
            None if report.not_compared.is_empty() => RecoveryAnswer::Done,
            None => RecoveryAnswer::Warned(cut(report.not_compared)),
            Some(it) if it.code() == FindingCode::Silent => RecoveryAnswer::Unknown(cut(it.cause)),
            Some(it) if report.locked && it.code() == FindingCode::File => {
                RecoveryAnswer::Hung(cut(it.cause))
            }
            Some(it) if report.locked => RecoveryAnswer::Locked(cut(it.cause)),
            Some(it) => RecoveryAnswer::Refused(cut(it.cause)),
        },
    }
}

fn saved(report: CheckReport) -> RecoveryAnswer {
    let fits = |it: &v1::SavedDefinition| it.packed.len() + it.network_disks.len() <= PACKED_BYTES;
    let one = |(vm, saved): (String, v1::SavedDefinition)| {
        let saved = SavedDefinition {
            digest: cut(saved.digest),
            packed: saved.packed,
            obstacle: cut(saved.obstacle),
            is_shared: saved.shared,
            network_disks: saved.network_disks,
            autostarts_unlocked: saved.autostarts_unlocked,
            is_unlocked: saved.unlocked,
        };
        (VmName::new(vm), saved)
    };
    RecoveryAnswer::Saved(report.saved.into_iter().filter(|(_, it)| fits(it)).map(one).collect())
}

fn cut(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(REASON_LIMIT));
    text
}

/// An exit code alone proves nothing: an empty script has one, too.
async fn fence(program: Option<&Path>, host: &HostName) -> Result<(), String> {
    let program = program.ok_or("the leader's coordinator.toml has no recovery.fence")?;
    let call = Call::start(program, &[host.as_str(), "off"], None, &[])?;
    match call.end_or_kill().await?.said()?.unwrap_or_default().as_str() {
        "off" => Ok(()),
        line => Err(format!("the last line of {} must be off, not {line:?}", program.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_program_that_does_not_report_off_has_not_fenced() {
        for program in ["/bin/true", "/bin/false", "/bin/echo", "/no/such/program"] {
            assert!(fence(Some(program.as_ref()), &"h1".into()).await.is_err(), "{program}");
        }
    }
}
