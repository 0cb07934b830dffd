//! Reports migration jobs of libvirt that do not end. Each keeps its domain locked.

use std::collections::HashMap;
use std::time::Duration;

use rackferry_libvirt::status::outgoing_job;
use rackferry_libvirt::wire::{DomainState, call};
use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;
use tokio::time::{Instant, sleep, timeout};

use super::leaving::{Stage, figure};
use super::{DomainDriver, Part};
use crate::libvirt::{Libvirt, status_file};
use crate::vm::VmManager;

const LOOK_EVERY: Duration = Duration::from_secs(5);
/// A job that is unchanged for so long is reported.
const STUCK_AFTER: Duration = Duration::from_secs(30);
/// A libvirt or QEMU that is silent is reported by others.
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);

const RESTART: &str = "restart libvirt's daemon on this host, at a time when no other migration \
                       leaves or reaches it; its domains keep running";

/// A job that no session drives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Job {
    /// This agent has rolled its migration back.
    RollsBack,
    /// It is an earlier agent's or somebody else's, and has sent so many bytes.
    HasSent(u64),
}

/// Since when the job of each VM is unchanged.
#[derive(Default)]
struct Jobs(HashMap<String, (Job, Instant)>);

impl Jobs {
    /// Takes all jobs that there are now, by VM.
    fn problems(&mut self, jobs: Vec<(String, Job)>, now: Instant) -> Vec<HostProblem> {
        let dated = jobs.into_iter().map(|(vm, job)| {
            let before = self.0.get(&vm).filter(|(before, _)| *before == job);
            let since = before.map_or(now, |(_, since)| *since);
            (vm, (job, since))
        });
        self.0 = dated.collect();
        let stuck = self.0.iter().filter(|(_, (_, since))| now - *since >= STUCK_AFTER);
        stuck.map(|(vm, (job, _))| problem(vm, *job)).collect()
    }
}

fn problem(vm: &str, job: Job) -> HostProblem {
    let (cause, fix) = match job {
        Job::RollsBack => (
            "its migration is rolled back, but libvirt's job does not end, so the domain is locked",
            "if the storage of its disks is slow or hangs, mend that, and the job ends by itself. If \
             the guest runs and virsh domjobinfo still shows the job",
        ),
        Job::HasSent(_) => (
            "libvirt has a migration job for it that makes no progress, so the domain is locked",
            "unless somebody still waits for that migration: virsh domjobabort. If virsh domjobinfo \
             still shows the job",
        ),
    };
    let fix = format!("{fix}, {RESTART}");
    HostProblem { code: ProblemCode::Libvirt, vm: Some(vm.into()), cause: cause.to_owned(), fix }
}

/// Runs until the agent ends.
pub async fn watch(vms: VmManager, libvirt: Libvirt) {
    let mut known = Jobs::default();
    loop {
        sleep(LOOK_EVERY).await;
        let mut jobs = Vec::new();
        for vm in vms.all() {
            if let Some(driver) = libvirt.driver(&vm)
                && let Ok(Some(job)) = timeout(ANSWERED_WITHIN, job(&driver)).await
            {
                jobs.push((vm.name().to_owned(), job));
            }
        }
        vms.supervisor().problems.set("migration jobs", known.problems(jobs, Instant::now()));
    }
}

async fn job(driver: &DomainDriver) -> Option<Job> {
    match driver.current() {
        _ if driver.is_offered() => return None,
        Part::Leaves(leaving) if leaving.rolls_back() => return Some(Job::RollsBack),
        Part::Leaves(leaving) if matches!(leaving.stage(), Stage::Failed { .. }) => {}
        Part::None => {}
        Part::Leaves(_) | Part::Arrives(_) | Part::Orphaned => return None,
    }
    let DomainDriver { link, domain, .. } = driver;
    // libvirt removes the file when the domain ends.
    outgoing_job(&std::fs::read_to_string(status_file(domain)).ok()?)?;
    // A domain that was sent stays locked for as long as it lends pages.
    link.call(call::state(domain)).await.ok().filter(|state| *state == DomainState::Running)?;
    let (_, figures) = link.call(call::job_statistics(domain)).await.ok()?;
    Some(Job::HasSent(figure(&figures, "data_processed").unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::Job::{HasSent, RollsBack};
    use super::*;

    #[test]
    fn a_job_is_reported_while_it_neither_ends_nor_goes_on() {
        let began = Instant::now();
        for (looks, expected) in [
            ([Some(RollsBack), Some(RollsBack), None], [0, 1, 0]),
            ([Some(HasSent(1)), Some(HasSent(1)), Some(HasSent(2))], [0, 1, 0]),
            ([Some(HasSent(1)), Some(HasSent(2)), Some(HasSent(3))], [0, 0, 0]),
            ([Some(RollsBack), None, Some(RollsBack)], [0, 0, 0]),
        ] {
            let mut jobs = Jobs::default();
            let found = [0, 1, 2].map(|number| {
                let seen = Vec::from_iter(looks[number].map(|job| ("db".to_owned(), job)));
                jobs.problems(seen, began + STUCK_AFTER * number as u32).len()
            });
            assert_eq!(found, expected, "{looks:?}");
        }
    }
}
