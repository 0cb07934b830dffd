//! What becomes of a copy's local disks after its QEMU has ended (decision 120).
//!
//! **Invariant:** an image that somebody else uses keeps its name, and one that may have confirmed
//! writes outlasts later failovers.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use rackferry_agent_core::protection::custody::{Custody, Lock, Look, Stamp};
use rustix::fs::{AtFlags, linkat};
use rustix::io::Errno;

use super::session::Session;
use super::unmerged;
use crate::host::files::{unless_missing, with_suffix};
use crate::host::storage::lock::{ensure_no_qemu_writes, is_busy};
use crate::host::storage::shared::UNMERGED;
use crate::host::storage::users::permitted;
use crate::metrics::Fallback;
use crate::vm::{ReplicaNote, Vm};

/// In the folder of a primary whose packets are held. It has the number of the pair.
const MUTE: &str = "mute-in-pair";

/// The images of a primary whose QEMU has died.
#[derive(Default)]
pub struct Abandoned(Vec<Custody>);

impl Abandoned {
    /// The first look shows how that QEMU has left them.
    pub async fn look(&mut self, session: &Session) -> Result<()> {
        let images = session.note()?.map(|note| note.images).unwrap_or_default();
        self.0.resize(images.len(), Custody::after_end());
        for (custody, path) in self.0.iter_mut().zip(images) {
            let look = |path: &Path| {
                let Some(image) = unless_missing(permitted(|| File::open(path)))? else {
                    return Ok(None);
                };
                let is_used = ensure_no_qemu_writes(&image).is_err_and(|why| is_busy(&why));
                Ok(Some((image.metadata()?, is_used)))
            };
            // Without this image, the backup has the only disk.
            let Some((about, is_used)) = session.context.vms.storage().ask(&path, look).await?
            else {
                continue;
            };
            let modified = (about.mtime(), about.mtime_nsec());
            custody.see(Look {
                at: Duration::ZERO,
                checkpoint: None,
                lock: if is_used { Lock::Unmarked } else { Lock::Free },
                stamp: Stamp { inode: about.ino(), bytes: about.len(), modified },
            });
        }
        Ok(())
    }

    pub fn were_used(&self) -> bool {
        self.0.iter().any(|custody| custody.doubt().is_some())
    }
}

/// From now on this primary confirms no write that its backup lacks.
pub async fn note_mute(session: &Session, vm: &Vm) {
    if let Err(error) = vm.dir().save(MUTE, session.id.0.to_string().into()).await {
        Fallback::GuardMissing.report(vm.name(), rackferry_text::causes(&error));
    }
}

/// Precedes the removal of a replaced primary. May be repeated.
pub async fn keep_if_ahead(session: &Session, were_used: bool) -> Result<()> {
    let (vms, name) = (&session.context.vms, session.vm.as_str());
    let note = session.note()?.filter(|note| note.session == session.id && note.is_complete);
    let Some(note) = note else { return Ok(()) };
    let noted = fs::read_to_string(vms.supervisor().state.vm(name).path().join(MUTE));
    let was_mute = noted.is_ok_and(|it| it == session.id.0.to_string());
    // The duty of another pair means that the VM has booted from that pair's copy.
    let is_of_pair = session.wanted().session == session.id;
    if (was_mute || note.is_handed_over) && is_of_pair && !were_used {
        return Ok(());
    }
    let suffix = format!("{UNMERGED}{}", session.id.0);
    unmerged::note(session, note.images.iter().map(|it| with_suffix(it, &suffix)).collect()).await;
    for path in &note.images {
        let suffix = suffix.clone();
        let link = move |folder: &File, file: &Path| {
            match linkat(folder, file, folder, with_suffix(file, &suffix), AtFlags::empty()) {
                // An earlier attempt has come further.
                Err(Errno::EXIST | Errno::NOENT) => Ok(Ok(())),
                linked => Ok(linked),
            }
        };
        // A full or failed disk must not keep a second copy of the VM running.
        let linked = vms.supervisor().in_folder(name, path, link).await;
        if let Err(error) = linked.map_err(anyhow::Error::from).and_then(|it| Ok(it?)) {
            let why =
                format!("the next failover may replace the old {}: {error:#}", path.display());
            Fallback::CopyNotNoted.report(name, why);
        }
    }
    Ok(())
}

/// Makes the removal of a copy leave its local images as they are.
pub async fn disown(session: &Session, why: &str) -> Result<()> {
    let why = format!("{why}, so its images here keep their names; check which copy is the newest");
    Fallback::CopyNotNoted.report(session.vm.as_str(), why);
    let forget = |note: &mut ReplicaNote| {
        (note.images, note.marks, note.is_complete) = (Vec::new(), Vec::new(), false);
    };
    session.change_note(forget).await
}
