//! Calls the site's program for jobs that run in VMs: `[jobs]` in the settings.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use rackferry_fleet::{
    Fleet, JOB_CALLS, JobCall, JobOrder, JobState, Published, VmName, job_window,
};
use rackferry_hook::{Call, Settings};
use rackferry_proto::v1::{FindingCode, Problem, ProblemCode, VmCheck};
use tokio::time::timeout;

use crate::{
    driver::{Handle, Work},
    gate::Away,
    preflight::warning,
};

/// How often it is looked whether a call is due.
const EVERY: Duration = Duration::from_secs(1);
/// An operator waits for `plan` and `check`, where the answer decides only a warning.
const STATE_WITHIN: Duration = Duration::from_secs(5);

/// The program, if the site has one.
#[derive(Clone, Debug)]
pub struct Jobs {
    program: Option<Arc<Path>>,
}

impl Jobs {
    /// The program of the settings.
    pub fn new(settings: Option<&Settings>) -> Self {
        Self { program: settings.map(|settings| settings.program.as_path().into()) }
    }

    /// Makes the calls that evacuations need, for as long as the coordinator runs. Cancel safe.
    pub async fn run(self, handle: Handle) {
        let work = Work::<JobCall, _> {
            every: EVERY,
            may_be_due: Published::holds_jobs,
            tasks: |fleet, now, _| fleet.job_calls(now),
            answered: |fleet, call, answer, now, out| {
                fleet.job_answered(&call.job, call.order, answer, now, out)
            },
            hurries: |_| false,
        };
        handle.run_work(work, |call| self.clone().obey(call)).await;
    }

    /// Without a program this fails, too: a leader that has one may have drained the job.
    async fn obey(self, JobCall { job, order, vms }: JobCall) -> Result<JobState, String> {
        match order {
            JobOrder::Drain => self.ask(&job, "drain", &vms).await,
            JobOrder::Resume => self.call(&job, "resume", &vms).await.map(|_| JobState::Idle),
        }
    }

    async fn ask(&self, job: &str, what: &str, vms: &[VmName]) -> Result<JobState, String> {
        state(&self.call(job, what, vms).await?)
    }

    /// Calls the program; its last line.
    async fn call(&self, job: &str, what: &str, vms: &[VmName]) -> Result<String, String> {
        let program = self.program.as_ref().ok_or("coordinator.toml has no [jobs]")?;
        let vms: String = vms.iter().map(|vm| format!("{vm}\n")).collect();
        let call = Call::start(program, &[job, what], None, vms.as_bytes())?;
        Ok(call.end_or_kill().await?.said()?.unwrap_or_default())
    }

    /// Adds to the checks of VMs that the evacuation will wait for their jobs. Returns how many
    /// jobs it will wait for.
    pub async fn warn(
        &self,
        handle: &Handle,
        vms: BTreeSet<VmName>,
        window_ms: u64,
        checks: &mut Vec<VmCheck>,
    ) -> Result<u32, Away> {
        let jobs = move |fleet: &Fleet, _| {
            let mut jobs: BTreeMap<String, Vec<VmName>> = BTreeMap::new();
            for vm in vms {
                if let Some(job) = fleet.job_of(&vm) {
                    jobs.entry(job.clone()).or_default().push(vm);
                }
            }
            jobs
        };
        let jobs = handle.ask(jobs).await?;
        let asked: Vec<_> = jobs.iter().map(|(job, vms)| self.state(job, vms)).collect();
        let states: Vec<_> = stream::iter(asked).buffered(JOB_CALLS).collect().await;
        let window = job_window(window_ms);
        let busy = states.iter().filter(|state| **state != Ok(JobState::Idle)).count();
        let mut found = BTreeMap::new();
        for ((job, vms), state) in jobs.into_iter().zip(states) {
            let (cause, fix) = match state {
                _ if self.program.is_none() => (
                    format!(
                        "the VM has the label job: {job}, but migrates without waiting for that job"
                    ),
                    "set the program of [jobs] in coordinator.toml, or remove the label".to_owned(),
                ),
                Ok(JobState::Idle) => continue,
                Ok(JobState::Busy(said)) => (
                    format!("job {job} is not idle: {said}"),
                    format!("none needed: its VMs move once it is idle, or stay after {window}"),
                ),
                Err(why) => (
                    format!("nobody knows whether job {job} is idle: {why}"),
                    format!(
                        "mend the program of [jobs] in coordinator.toml; its VMs stay after {window}"
                    ),
                ),
            };
            let finding = warning(FindingCode::VmState, &cause, &fix);
            found.extend(vms.into_iter().map(|vm| (vm.to_string(), finding.clone())));
        }
        for check in checks.iter_mut() {
            check.findings.extend(found.remove(&check.vm));
        }
        checks.extend(found.into_iter().map(|(vm, finding)| VmCheck {
            vm,
            findings: vec![finding],
            can_move: true,
            ..VmCheck::default()
        }));
        Ok(if self.program.is_some() { busy as u32 } else { 0 })
    }

    async fn state(&self, job: &str, vms: &[VmName]) -> Result<JobState, String> {
        let silent = |_| format!("the program did not answer within {} s", STATE_WITHIN.as_secs());
        timeout(STATE_WITHIN, self.ask(job, "state", vms)).await.map_err(silent)?
    }

    /// For `doctor`: a program that cannot be run would hold an evacuation for its whole window.
    pub fn problem(&self) -> Option<Problem> {
        Some(Problem {
            code: ProblemCode::JobProgram.into(),
            cause: rackferry_hook::check(self.program.as_ref()?).err()?,
            fix: "correct the program of [jobs] in coordinator.toml, and let the coordinator's user run it".to_owned(),
            ..Problem::default()
        })
    }
}

/// What the program's last line means.
fn state(line: &str) -> Result<JobState, String> {
    match line.split_whitespace().next() {
        Some("idle") if line == "idle" => Ok(JobState::Idle),
        Some("busy" | "busy:") => Ok(JobState::Busy(line.to_owned())),
        _ => Err(format!("the program for jobs must say idle or busy, and says: {line:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_idle_is_idle() {
        assert_eq!(state("idle"), Ok(JobState::Idle));
        for busy in ["busy until 14:30", "busy: two jobs"] {
            assert_eq!(state(busy), Ok(JobState::Busy(busy.to_owned())));
        }
        for other in ["", "idleness", "idle nodes: 0 of 8", "idle: unknown", "Idle", "drained"] {
            assert!(state(other).is_err(), "{other}");
        }
    }

    #[tokio::test]
    async fn a_coordinator_without_a_program_does_not_say_that_a_job_works_again() {
        let vms = vec!["mpi-1".into()];
        let call = JobCall { job: "mpi".to_owned(), order: JobOrder::Resume, vms };
        assert!(Jobs::new(None).obey(call).await.is_err());
    }

    #[test]
    fn a_program_that_cannot_be_run_is_a_problem() {
        let problem = |path: &str| Jobs::new(Some(&Settings { program: path.into() })).problem();
        for bad in ["/no/such/program", "/etc/passwd", "/etc"] {
            assert!(problem(bad).unwrap().cause.contains(bad));
        }
        assert_eq!((problem("/bin/sh"), Jobs::new(None).problem()), (None, None));
    }
}
