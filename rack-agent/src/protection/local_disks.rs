//! What becomes of a copy's local disks after its QEMU has ended (decisions 120 and 124). The rules
//! are in [`rackferry_agent_core::protection::kept`].

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use rackferry_agent_core::protection::custody::{Custody, Lock, Look, Stamp, is_unwitnessed};
use rackferry_agent_core::protection::kept::Replaced;

use super::session::Session;
use super::unmerged::{self, Stale};
use super::witness::{self, Witness};
use crate::host::files::{unless_missing, with_suffix};
use crate::host::storage::folder;
use crate::host::storage::lock::{ensure_no_qemu_writes, is_busy};
use crate::host::storage::shared::UNMERGED;
use crate::host::storage::users::permitted;
use crate::host::storage::version::Version;
use crate::metrics::Fallback;
use crate::vm::ReplicaNote;

/// The images of a primary whose QEMU has died.
pub struct Abandoned {
    witness: Witness,
    images: Vec<Custody>,
    /// An image has a time that the QEMU cannot have given it.
    is_unwitnessed: bool,
}

impl Abandoned {
    pub fn new(session: &Arc<Session>) -> Self {
        Self { witness: Witness::start(session), images: Vec::new(), is_unwitnessed: false }
    }

    /// The first look shows how that QEMU has left them.
    pub async fn look(&mut self, session: &Session) -> Result<()> {
        let note = session.note()?.unwrap_or_default();
        // Any other primary may be ahead of its backup by its own writes, and its images are kept.
        let lossless = witness::of_pair(session)
            .filter(|it| it.backup.is_some() && (it.is_mute || note.is_handed_over()));
        let mut witnessed = None;
        if let Some(record) = lossless {
            // A power cut can set the time of an image back to before the pair.
            let oldest = record.oldest_write.filter(|_| !record.predates_boot());
            let oldest = oldest.unwrap_or(SystemTime::UNIX_EPOCH);
            witnessed = Some(oldest..=self.witness.last_seen(session)?);
        }
        self.images.resize(note.images.len(), Custody::after_end());
        for (custody, path) in self.images.iter_mut().zip(note.images) {
            // Without this image, the backup has the only disk.
            let Some((about, is_used)) = session.context.vms.storage().ask(&path, look).await?
            else {
                continue;
            };
            if let Some(witnessed) = witnessed.clone() {
                self.is_unwitnessed |= is_unwitnessed(about.modified()?, witnessed);
            }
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
        self.is_unwitnessed || self.images.iter().any(|custody| custody.doubt().is_some())
    }
}

/// Describes an image, and says whether a QEMU writes it. Blocks.
fn look(path: &Path) -> io::Result<Option<(Metadata, bool)>> {
    let Some(image) = unless_missing(permitted(|| File::open(path)))? else { return Ok(None) };
    let is_used = ensure_no_qemu_writes(&image).is_err_and(|why| is_busy(&why));
    Ok(Some((image.metadata()?, is_used)))
}

/// Precedes the removal of a replaced primary. May be repeated.
pub async fn keep_if_ahead(session: &Session, were_used: bool) -> Result<()> {
    let (vms, name) = (&session.context.vms, session.vm.as_str());
    let note =
        session.note()?.filter(|note| note.session == session.id && note.stage.is_complete());
    let Some(note) = note else { return Ok(()) };
    let record = witness::of_pair(session);
    let replaced = Replaced {
        was_lossless: record.as_ref().is_some_and(|it| it.is_mute || note.is_handed_over()),
        has_booted: record.is_none_or(|it| it.predates_boot()),
        is_of_other_pair: session.wanted().session != session.id,
        were_used,
    };
    if !replaced.may_be_ahead() {
        return Ok(());
    }
    let suffix = format!("{UNMERGED}{}", session.id.0);
    let kept = note.images.iter().map(|it| with_suffix(it, &suffix));
    unmerged::note(session, kept.map(Stale::Renamed).collect()).await;
    for path in &note.images {
        let suffix = suffix.clone();
        let link = move |parent: &File, file: &Path| {
            folder::link(parent, file, &with_suffix(file, &suffix))
        };
        // A full or failed disk must not keep a second copy of the VM running.
        if let Err(error) = vms.supervisor().disks.in_folder(name, path, link).await {
            let error = anyhow::Error::from(error);
            let why =
                format!("the next failover may replace the old {}: {error:#}", path.display());
            Fallback::CopyNotNoted.report(name, why);
        }
    }
    Ok(())
}

/// Follows the removal of a VM that continues elsewhere. Its images keep their names if it was in no
/// pair, as after a start by hand, and they are then newer than the copy that has taken over.
pub async fn note_unmoved(session: &Session) {
    let mut unmoved = Vec::new();
    for (path, mark) in witness::last(session).into_iter().flat_map(|record| record.images) {
        match session.context.vms.storage().ask(&path, look).await {
            Ok(Some((about, false))) if mark.is_same_file(&about) => {
                unmoved.push(Stale::Unmoved(path, Version::of(&about)));
            }
            // The coordinator reports a copy that still runs.
            Ok(_) => {}
            Err(error) => {
                let why = format!("{} may be newer than the VM's disk: {error}", path.display());
                Fallback::CopyNotNoted.report(session.vm.as_str(), why);
            }
        }
    }
    unmerged::note(session, unmoved).await;
}

/// Keeps the images of a backup from becoming a kept copy, and has `doctor` name them.
pub async fn give_up_overwritten(session: &Session) -> Result<()> {
    let why = "another program has written an image of its backup";
    for path in session.note()?.unwrap_or_default().images {
        session.context.vms.supervisor().disks.spare(session.vm.as_str(), &path, why).await;
    }
    disown(session, why).await
}

/// Makes the removal of a copy leave its local images as they are.
pub async fn disown(session: &Session, why: &str) -> Result<()> {
    let why = format!("{why}, so its images here keep their names; check which copy is the newest");
    Fallback::CopyNotNoted.report(session.vm.as_str(), why);
    let forget = |note: &mut ReplicaNote| {
        (note.images, note.marks) = (Vec::new(), Vec::new());
        note.stage.set_complete(false);
    };
    session.change_note(forget).await
}
