//! The memory of a VM's guest, as far as the agent can reach it.

use std::sync::Arc;

use parking_lot::Mutex;
use rackferry_migrator::memory::{GuestMemory, MemoryFile, ProcessMemory};
use rackferry_text::causes;
use tokio::task::spawn_blocking;

use crate::metrics::Fallback;
use crate::spec::VmSpec;
use crate::vm::error::Named;
use crate::vm::{QemuProcess, VmError};

/// The memory of one VM.
#[derive(Debug, Default)]
pub(crate) struct Memory(Mutex<Option<Arc<GuestMemory>>>);

impl Memory {
    /// A memfd that the agent has given to QEMU.
    pub(in crate::vm) fn of(file: Arc<MemoryFile>) -> Self {
        Self::new(GuestMemory::File(file))
    }

    fn new(memory: GuestMemory) -> Self {
        Self(Mutex::new(Some(Arc::new(memory))))
    }

    /// The memory of a QEMU that has set up its machine. A VM whose memory the agent cannot reach
    /// runs and moves all the same.
    pub(crate) async fn find(
        spec: &VmSpec,
        memfd: Option<&str>,
        process: Option<&QemuProcess>,
    ) -> Result<Self, VmError> {
        let Some(process) = process else { return Ok(Self::default()) };
        let pid = process.id().pid;
        let bytes = spec.memory_bytes();
        if let Some(memfd) = memfd {
            let file = MemoryFile::open_of_process(pid, memfd, bytes).of_vm(spec.name())?;
            return Ok(Self::new(file.into()));
        }
        let pidfd = process.pidfd()?;
        let opened = spawn_blocking(move || ProcessMemory::open(pid, pidfd, bytes)).await;
        match opened.map_err(|_| VmError::Ending)? {
            Ok(memory) => return Ok(Self::new(GuestMemory::Process(memory))),
            Err(_) if process.has_ended() => {}
            Err(error) => Fallback::MemoryUnreachable.report(spec.name(), causes(&error)),
        }
        Ok(Self::default())
    }

    pub(in crate::vm) fn get(&self) -> Option<Arc<GuestMemory>> {
        self.0.lock().clone()
    }

    /// Its QEMU has ended.
    pub(in crate::vm) fn release(&self) {
        self.0.lock().take();
    }
}
