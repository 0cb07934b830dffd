//! Images that the agent has *spared*: it would have deleted or renamed them, but could not prove
//! that nobody else has used them (decision 114). Each has a note, and `doctor` names it until it is
//! gone or has become the disk of its VM.

use std::fmt::Display;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tracing::warn;

use super::Disks;
use crate::host::boot_id;
use crate::host::note::{Note, NoteFile, kinds};
use crate::host::storage::version::ImageMark;
use crate::metrics::Fallback;

pub const SPARED: Note<Spared> = Note::json(&kinds::SPARED_IMAGE);

#[derive(Serialize, Deserialize)]
pub struct Spared {
    pub vm: String,
    pub path: PathBuf,
    pub why: String,
    /// None if the image's storage did not answer.
    pub mark: Option<ImageMark>,
    /// For a volume, the boot of the host in which `mark` holds: each boot makes device files anew.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot: Option<String>,
}

impl Disks {
    /// Has `doctor` name an image that stays as it is. A full disk must not keep a VM from ending,
    /// so a failure is only logged.
    pub async fn spare(&self, vm: &str, path: &Path, why: impl Display) {
        let why = why.to_string();
        if self.note_spared(vm, path, why.clone()).await {
            Fallback::LeftImageStays.report(vm, format!("{}: {why}", path.display()));
        }
    }

    /// Counts no fallback, for an image that usually goes soon. False if there is no such image.
    pub async fn note_spared(&self, vm: &str, path: &Path, why: String) -> bool {
        let about = match self.storage.find(path).await {
            Ok(None) => return false,
            about => about.ok().flatten(),
        };
        let mark = about.as_ref().map(ImageMark::of);
        let is_volume = about.is_some_and(|it| it.file_type().is_block_device());
        // A boot that is not known counts as an earlier one.
        let boot = is_volume.then(|| boot_id().unwrap_or_default());
        let note = Spared { vm: vm.to_owned(), path: path.to_owned(), why, mark, boot };
        if let Err(error) = self.note_of(path).save(&note).await {
            warn!(vm, error = %rackferry_text::causes(&error), "doctor will not name that image");
        }
        self.news.notify_one();
        true
    }

    /// Ends the report of an image, if it was spared for this reason.
    pub fn forget_spared(&self, path: &Path, why: &str) -> anyhow::Result<()> {
        let file = self.note_of(path);
        if file.read()?.is_some_and(|note| note.why == why) {
            file.remove()?;
            self.news.notify_one();
        }
        Ok(())
    }

    fn note_of(&self, path: &Path) -> NoteFile<Spared> {
        SPARED.of(&self.state_dir, &blake3::hash(path.as_os_str().as_bytes()).to_hex()[..16])
    }
}
