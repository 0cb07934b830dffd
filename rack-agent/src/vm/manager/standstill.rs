//! Shows that a guest which lends its pages has not run since its handover.
//!
//! To ask QEMU or libvirt would slow every fault down. So they are asked only if the kernel has run
//! one of the guest's CPU threads since their last answer.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use parking_lot::Mutex;
use rackferry_migrator::postcopy::Standstill;
use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;
use tracing::warn;

use crate::host::problems::Problems;
use crate::host::process::Process;
use crate::metrics::Fallback;
use crate::vm::Vm;

#[derive(Debug)]
pub(super) struct StoppedCpus {
    vm: Weak<Vm>,
    problems: Problems,
    /// Before the handover, a guest runs again only if its target never will.
    is_handed_over: Arc<AtomicBool>,
    threads: io::Result<Vec<File>>,
    /// It was reported that their turns are unknown.
    is_reported: AtomicBool,
    /// So many turns of those threads have not run the guest.
    harmless: Mutex<Option<u64>>,
}

impl StoppedCpus {
    pub(super) fn new(
        vm: &Arc<Vm>,
        pid: u32,
        is_handed_over: Arc<AtomicBool>,
        problems: Problems,
    ) -> Self {
        Self {
            vm: Arc::downgrade(vm),
            problems,
            is_handed_over,
            threads: cpu_threads(&Process::of(pid)),
            is_reported: AtomicBool::new(false),
            harmless: Mutex::default(),
        }
    }

    fn turns(&self, vm: &Vm) -> Option<u64> {
        let why = match self.threads.as_deref().map(turns) {
            Ok(Some(turns)) => return Some(turns),
            Ok(None) => "its CPU threads have no names, or no counts in schedstat".to_owned(),
            Err(error) => format!("cannot read its threads in /proc: {error}"),
        };
        if !self.is_reported.swap(true, Ordering::Relaxed) {
            Fallback::SlowPostCopy.report(vm.name(), why);
        }
        None
    }
}

/// Tells `doctor` whether the memory of a lender may have changed since its handover.
pub(super) fn report_spoiled(problems: &Problems, vm: &str, is_spoiled: bool) {
    let problem = is_spoiled.then(|| HostProblem {
        code: ProblemCode::Halted,
        vm: Some(vm.into()),
        cause: "its old copy was reset or resumed, so its target gets no more pages".to_owned(),
        fix: "end both QEMUs, and boot the VM on its target from its disks".to_owned(),
    });
    problems.set(&format!("loan of {vm}"), Vec::from_iter(problem));
}

/// The `schedstat` of every CPU thread.
fn cpu_threads(qemu: &Process) -> io::Result<Vec<File>> {
    let mut threads = Vec::new();
    for thread in qemu.threads()? {
        match thread.name() {
            Ok(name) if name.contains("CPU") => threads.push(thread.open_schedstat()?),
            // Workers end at any time.
            Err(error) if thread.folder().exists() => return Err(error),
            _ => {}
        }
    }
    Ok(threads)
}

/// Counts the turns that these threads have had on a CPU. Gives none without threads, or if
/// the kernel does not count.
fn turns(threads: &[File]) -> Option<u64> {
    let of = |thread: &File| {
        let mut line = [0; 64];
        let length = thread.read_at(&mut line, 0).ok()?;
        str::from_utf8(&line[..length]).ok()?.split_whitespace().nth(2)?.parse::<u64>().ok()
    };
    threads.iter().map(of).sum::<Option<u64>>().filter(|turns| *turns > 0)
}

#[async_trait]
impl Standstill for StoppedCpus {
    async fn holds(&self) -> bool {
        let Some(vm) = self.vm.upgrade() else { return false };
        let turns = self.turns(&vm);
        if turns.is_some() && turns == *self.harmless.lock() {
            return true;
        }
        let is_stopped = match self.is_handed_over.load(Ordering::SeqCst) {
            true => vm.driver().is_stopped_by_move().await,
            false => Ok(true),
        };
        report_spoiled(&self.problems, vm.name(), matches!(is_stopped, Ok(false)));
        let holds = is_stopped.unwrap_or_else(|error| {
            warn!(vm = vm.name(), %error, "its state is unknown, so its target waits for pages");
            false
        });
        if holds {
            *self.harmless.lock() = turns;
        }
        holds
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn turns_are_counted_for_all_cpus_or_none() {
        let proc = tempfile::tempdir().unwrap();
        let qemu = Process::own_within(proc.path());
        let tasks = qemu.folder().join("task");
        for (task, name) in [("1", "qemu"), ("2", "CPU 0/KVM"), ("3", "CPU 1/KVM")] {
            fs::create_dir_all(tasks.join(task)).unwrap();
            fs::write(tasks.join(task).join("comm"), name).unwrap();
            fs::write(tasks.join(task).join("schedstat"), format!("9 9 {task}")).unwrap();
        }
        assert_eq!(turns(&cpu_threads(&qemu).unwrap()), Some(5));
        for file in ["3/schedstat", "3/comm"] {
            fs::remove_file(tasks.join(file)).unwrap();
            assert!(cpu_threads(&qemu).is_err(), "{file}");
        }
    }
}
