//! The memory of a VM's guest, as far as the agent can reach it.

use std::sync::{Arc, Mutex, PoisonError};

use rackferry_migrator::memory::GuestMemory;

use super::error::Named;
use super::{QemuProcess, Status, VmError, VmSpec};

/// The memory of one VM.
#[derive(Debug, Default)]
pub(super) struct Memory(Mutex<Option<Arc<GuestMemory>>>);

impl Memory {
    /// Memory that the agent has made.
    pub(super) fn of(memory: Arc<GuestMemory>) -> Self {
        Self(Mutex::new(Some(memory)))
    }

    /// The memory of a QEMU that this agent has not started: a domain's, or one that an earlier agent has left.
    pub(super) async fn find(
        spec: &VmSpec,
        status: &Status,
        process: Option<&QemuProcess>,
    ) -> Result<Self, VmError> {
        let (Some(memfd), Some(process)) = (&status.memfd, process) else {
            return Ok(Self::default());
        };
        let memory = GuestMemory::open_of_process(process.id().pid, memfd, spec.memory_bytes());
        Ok(Self::of(Arc::new(memory.of_vm(spec.name())?)))
    }

    pub(super) fn get(&self) -> Option<Arc<GuestMemory>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Its QEMU has ended.
    pub(super) fn release(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
    }
}
