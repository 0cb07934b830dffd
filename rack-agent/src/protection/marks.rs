//! The [marks](crate::host::storage::shared::watch) by which a backup tells its primary's QEMU from
//! any other that has the shared images later.

use anyhow::{Context, Result};

use super::session::Session;
use crate::host::storage::shared::SharedFile;
use crate::metrics::Fallback;
use crate::vm::Vm;

/// Marks the shared images of a primary, and gives those whose storage has taken the mark.
pub async fn set(session: &Session, vm: &Vm) -> Result<Vec<SharedFile>> {
    let mut marked = Vec::new();
    let files = session.note()?.unwrap_or_default().shared;
    for file in files.into_iter().filter(|file| !file.is_unmirrored) {
        match set_one(session, vm, file.clone()).await {
            Ok(()) => marked.push(file),
            Err(error) => {
                let why =
                    format!("it fails over only if it has stopped writing; cannot lock {error:#}");
                Fallback::GuardMissing.report(vm.name(), why);
            }
        }
    }
    Ok(marked)
}

/// Keeps the marks during `work`, in which QEMU may open its images anew. An older QEMU can do
/// that when a mirror ends (decision 95), and the backup would take it for another program then.
pub async fn keep_during<T>(
    session: &Session,
    vm: &Vm,
    marked: &[SharedFile],
    work: impl Future<Output = T>,
) -> Result<T> {
    let mut held = Vec::new();
    for file in marked.iter().cloned() {
        let path = file.path.clone();
        held.push(session.context.vms.on_storage(&path, move |_| file.hold_mark()).await?);
    }
    let done = work.await;
    for (file, held) in marked.iter().zip(held) {
        set_one(session, vm, file.clone()).await?;
        // Closing a file on shared storage may block.
        let close = move |_: &_| {
            drop(held);
            Ok(())
        };
        session.context.vms.on_storage(&file.path, close).await?;
    }
    Ok(done)
}

async fn set_one(session: &Session, vm: &Vm, file: SharedFile) -> Result<()> {
    let process = vm.process().context("its process is not known")?;
    let (path, pid, pidfd) = (file.path.clone(), process.id().pid, process.pidfd()?);
    session.context.vms.on_storage(&path, move |_| file.set_mark(pid, &pidfd)).await
}
