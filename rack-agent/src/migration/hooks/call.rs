//! One call of the program, which outlives an agent that is killed.

use std::path::Path;

use rackferry_agent_core::Side;
use rackferry_hook::Call;
use rustix::process::{Pid, Signal, kill_process_group};

use super::{HookedMove, When};
use crate::host::note::NoteFile;
use crate::vm::{ProcessId, QemuProcess, VmError};

/// Calls the program. Its process is named in the file `running` until it has ended.
///
/// # Errors
/// It cannot be run, does not end, or says that it has failed: its last line, if it has one.
pub(super) async fn call(
    program: &Path,
    note: &HookedMove,
    when: When,
    running: &NoteFile<ProcessId>,
) -> Result<(), String> {
    end_earlier(running).await.map_err(|error| {
        format!("an earlier call of the hook {} does not end: {error}", program.display())
    })?;
    let operation = match note.migration.side {
        Side::Source => "leave",
        Side::Target => "arrive",
    };
    let arguments = [&note.vm, operation, when.as_str(), &note.other];
    let migration = ("RACKFERRY_MIGRATION", note.migration.migration.to_string());
    let mut call = Call::start(program, &arguments, Some(migration), note.description.as_bytes())?;
    // Without it only the program of an agent that is killed now would go on.
    let _ = name_process(&call, running);
    let ended = call.end().await?;
    let _ = running.remove();
    ended.said().map(drop)
}

/// Ends the program, with what it has started, if an earlier agent has called it, or a caller that
/// has given up.
async fn end_earlier(running: &NoteFile<ProcessId>) -> Result<(), VmError> {
    if let Some(id) = running.read()?
        && let Some(process) = QemuProcess::find(&id)?
    {
        let _ = Pid::from_raw(id.pid.cast_signed())
            .map(|group| kill_process_group(group, Signal::KILL));
        process.kill().await?;
    }
    let _ = running.remove();
    Ok(())
}

fn name_process(call: &Call, running: &NoteFile<ProcessId>) -> Option<()> {
    let process = QemuProcess::of_pid(call.pid()?).ok()??;
    running.write(process.id()).ok()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use rackferry_agent_core::{Mark, MigrationId};
    use rackferry_test_support::write_script;
    use tokio::time::sleep;

    use super::*;

    async fn called_in(folder: &Path, script: &str) -> Result<(), String> {
        called_for(["web", "r12-h01"], folder, script).await
    }

    async fn called_for(names: [&str; 2], folder: &Path, script: &str) -> Result<(), String> {
        let program = folder.join("hook");
        write_script(&program, script);
        let migration = Mark { migration: MigrationId(7), generation: 3, side: Side::Target };
        let [vm, other] = names.map(str::to_owned);
        let note = HookedMove { vm, migration, other, description: "<domain/>".to_owned() };
        fs::create_dir_all(folder.join("hooks")).unwrap();
        call(&program, &note, When::Begin, &crate::migration::hooks::RUNNING.at(folder)).await
    }

    /// A caller that gives up leaves what an agent leaves that is killed.
    #[tokio::test]
    async fn an_earlier_call_ends_before_the_next_one_begins() {
        let folder = tempfile::tempdir().unwrap();
        let named = folder.path().join("hook.pid");
        let pid = async || {
            loop {
                match fs::read_to_string(&named).unwrap_or_default().trim().parse::<u32>() {
                    Ok(pid) => break pid,
                    Err(_) => sleep(Duration::from_millis(10)).await,
                }
            }
        };
        let pid = tokio::select! {
            ended = called_in(folder.path(), "echo $$ > $0.pid; sleep 20") => panic!("{ended:?}"),
            pid = pid() => pid,
        };
        assert!(QemuProcess::of_pid(pid).unwrap().is_some());
        called_in(folder.path(), "exit 0").await.unwrap();
        assert!(QemuProcess::of_pid(pid).unwrap().is_none());
    }

    #[tokio::test]
    async fn a_program_gets_the_move() {
        let check = r#"[ "$*" = "web arrive begin r12-h01" ] && [ $RACKFERRY_MIGRATION = mig-7 ]"#;
        let folder = tempfile::tempdir().unwrap();
        let read = r#"[ "$(cat)" = "<domain/>" ]"#;
        called_in(folder.path(), &format!("{check} && {read}")).await.unwrap();
    }

    #[tokio::test]
    async fn no_name_becomes_an_option() {
        let folder = tempfile::tempdir().unwrap();
        for (host, given) in [("--help", "./--help"), ("-", "-")] {
            let check = format!(r#"! getopts rf option && [ "$1 $4" = "./-rf {given}" ]"#);
            called_for(["-rf", host], folder.path(), &check).await.unwrap();
        }
    }
}
