//! The files that a VM's QEMU has open.

use anyhow::{Error, Result};

use super::Vm;
use crate::host::storage::open_files::{Displaced, Named};
use crate::host::storage::version::Compared;
use crate::host::storage::{Storage, StorageError, users};
use crate::host::user::user_of;
use crate::metrics::Fallback;

impl Vm {
    /// Lets the agent look at files as the user that others have started its QEMU as.
    pub(crate) fn note_user(&self) {
        let process = self.process().filter(|_| self.status().attached);
        process.and_then(|process| user_of(process.id().pid)).into_iter().for_each(users::note);
    }

    pub(crate) fn note_compared(&self, file: Compared) {
        self.compared.lock().push(file);
    }

    /// The files that were compared by their contents for its arrival.
    pub(crate) fn compared(&self) -> Vec<Compared> {
        self.compared.lock().clone()
    }

    /// Those of its images whose paths do not lead to what its QEMU has open. Cancel safe.
    pub(crate) async fn displaced(
        &self,
        storage: &Storage,
        images: &[Named<'_>],
    ) -> Result<Displaced> {
        let has_ended = || self.is_dead() || self.process().is_some_and(|it| it.has_ended());
        if images.is_empty() {
            return Ok(Displaced::new());
        }
        let why = match self.process() {
            None => "the process of its QEMU is not known".to_owned(),
            Some(process) => match storage.displaced(process.id().pid, images).await {
                _ if has_ended() => return Ok(Displaced::new()),
                Ok(displaced) => return Ok(displaced),
                // The agent may not trace it.
                Err((path, StorageError::Failed(error))) if path.starts_with("/proc") => {
                    format!("{}: {error}", path.display())
                }
                Err((path, error)) => {
                    return Err(Error::new(error).context(path.display().to_string()));
                }
            },
        };
        Fallback::OpenFilesUnknown.report(self.name(), why);
        Ok(Displaced::new())
    }
}
