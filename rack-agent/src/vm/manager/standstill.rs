//! Shows that a guest which lends its pages has not run since its handover.
//!
//! To ask QEMU or libvirt would slow every fault down. So they are asked only if the kernel has run
//! one of the guest's CPU threads since their last answer.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use parking_lot::Mutex;
use rackferry_migrator::postcopy::Standstill;

use crate::vm::Vm;

#[derive(Debug)]
pub(super) struct StoppedCpus {
    vm: Weak<Vm>,
    /// Before the handover, a guest runs again only if its target never will.
    is_handed_over: Arc<AtomicBool>,
    /// The `schedstat` of each CPU thread.
    threads: Vec<File>,
    /// So many turns of those threads have not run the guest.
    harmless: Mutex<Option<u64>>,
}

impl StoppedCpus {
    pub(super) fn new(vm: &Arc<Vm>, pid: u32, is_handed_over: Arc<AtomicBool>) -> io::Result<Self> {
        let tasks = fs::read_dir(format!("/proc/{pid}/task"))?.flatten().map(|task| task.path());
        let threads = tasks
            .filter(|task| fs::read_to_string(task.join("comm")).is_ok_and(|it| it.contains("CPU")))
            .flat_map(|task| File::open(task.join("schedstat")))
            .collect();
        Ok(Self { vm: Arc::downgrade(vm), is_handed_over, threads, harmless: Mutex::default() })
    }

    /// None if the threads have no names, or the kernel does not count.
    fn turns(&self) -> Option<u64> {
        let of = |thread: &File| {
            let mut line = [0; 64];
            let length = thread.read_at(&mut line, 0).ok()?;
            str::from_utf8(&line[..length]).ok()?.split_whitespace().nth(2)?.parse::<u64>().ok()
        };
        self.threads.iter().map(of).sum::<Option<u64>>().filter(|turns| *turns > 0)
    }
}

#[async_trait]
impl Standstill for StoppedCpus {
    async fn holds(&self) -> bool {
        let turns = self.turns();
        if turns.is_some() && turns == *self.harmless.lock() {
            return true;
        }
        let Some(vm) = self.vm.upgrade() else { return false };
        let holds =
            !self.is_handed_over.load(Ordering::SeqCst) || vm.driver().is_stopped_by_move().await;
        if holds {
            *self.harmless.lock() = turns;
        }
        holds
    }
}
