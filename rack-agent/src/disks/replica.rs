//! The record of a primary or a backup and of its disks. It is `replicas/NAME.json` in the state
//! directory while the pair lasts, and then the note of the [kept](super::kept) copy.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rackferry_agent_core::MigrationId;
use rackferry_agent_core::protection::note::{Pauser, Role, Stage};
use rackferry_agent_core::protection::rollback::RollbackStage;
use rackferry_migrator::replication::Image;
use rackferry_model::Generation;
use rackferry_model::protection::ReplicaOrigin;
use rackferry_proto::v1::DiskPlace;
use serde::{Deserialize, Serialize};

use super::Disks;
use crate::host::note::{Note, NoteFile, kinds};
use crate::host::storage::folder::Suffix;
use crate::host::storage::shared::SharedFile;
use crate::host::storage::version::{Compared, ImageMark, Version};

const MIXED: &str = "mixed:";
const QCOW2: &str = "qcow2:";

pub(crate) const REPLICA: Note<ReplicaNote> = Note::json(&kinds::REPLICA);

/// What the next agent needs to know. Without it, the VM of this name is in no pair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaNote {
    pub session: MigrationId,
    #[serde(flatten)]
    pub role: Role,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<ReplicaOrigin>,
    /// This copy's writable disks that are local files.
    pub images: Vec<PathBuf>,
    /// Apart from `images`, which older agents rename and delete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared: Vec<SharedFile>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<SharedDevice>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<RollbackStage>,
    #[serde(flatten)]
    pub stage: Stage,
    /// The generation of the VM when a backup began to receive its local images.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<Generation>,
    /// The marks of `images`, once they are complete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub marks: Vec<ImageMark>,
    /// The versions of `images` while they were blank, unless the VM is a domain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blanks: Vec<Version>,
    /// The versions of the VM's kept images on this host, by their kept names, after the agent's last
    /// write to them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub seals: BTreeMap<PathBuf, Version>,
    /// The VM's name, if the names of its kept images need it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_for: Option<String>,
    /// A backup's images, as its journal numbers them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<Image>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<NotedDomain>,
    /// The read-only files of a backup that had the contents of its primary's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub compared: Vec<Compared>,
}

impl ReplicaNote {
    pub(crate) fn is_backup(&self) -> bool {
        self.role == Role::Backup
    }

    /// Whether the VM must stay paused until the log decides.
    pub(crate) fn is_handed_over(&self) -> bool {
        self.role == Role::Primary(Pauser::HandOver)
    }

    /// Its VM has disks on devices and in files, which fit only if they are of one moment.
    pub(crate) fn is_mixed(&self) -> bool {
        self.devices.iter().any(SharedDevice::is_mixed)
    }

    /// Its devices may be rolled back in part.
    pub(crate) fn is_torn(&self) -> bool {
        self.rollback == Some(RollbackStage::Writing)
    }

    /// The journal lies beside the last image. Its name has the session, so that no other copy gets
    /// its writes. None if all are shared: no VM boots from copies of those alone.
    pub(crate) fn journal(&self) -> Option<PathBuf> {
        let last = self.disks.last().filter(|it| !self.is_shared_copy(&it.path))?;
        Some(Suffix::Journal.numbered(&last.path, self.session.0))
    }

    pub(crate) fn is_shared_copy(&self, path: &Path) -> bool {
        self.shared.iter().any(|file| file.copy_path() == path)
    }

    /// A primary's mirrored files.
    pub(crate) fn mirrored(self) -> Vec<PathBuf> {
        let shared = self.shared.into_iter().filter(|file| !file.is_unmirrored);
        self.images.into_iter().chain(shared.map(|file| file.path)).collect()
    }

    pub(crate) fn is_shared(&self, path: &Path) -> bool {
        self.shared.iter().any(|file| file.path == path)
    }
}

/// What a domain needs to boot from the images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NotedDomain {
    pub xml: String,
    pub autostart: bool,
    pub transient: bool,
}

/// A block device that both hosts of a pair see (decision 98).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedDevice {
    pub path: PathBuf,
    /// The name that it has by itself: after a reboot its path may lead to another device.
    /// [`MIXED`] and [`QCOW2`] precede it, so that agents that lack them refuse the device.
    pub volume: String,
    /// A backup's copy, if that is among its images.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<PathBuf>,
    /// Identifies that copy from its creation on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark: Option<ImageMark>,
    /// What a backup has noted when it loaded: so many bytes of the device had this digest when
    /// the primary was last known to have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen: Option<(u64, String)>,
    /// The digest of the first plan of its rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned: Option<String>,
}

impl SharedDevice {
    /// The primary's device, which this host should have at `path`.
    pub(crate) fn at(path: &Path, offered: &DiskPlace) -> Self {
        Self {
            path: path.to_owned(),
            volume: offered.place.clone(),
            copy: None,
            mark: None,
            seen: None,
            planned: None,
        }
    }

    /// `is_mixed`: its VM also has disks that are files.
    pub(crate) fn new(path: &Path, name: &str, is_qcow2: bool, is_mixed: bool) -> Self {
        let mixed = if is_mixed { MIXED } else { "" };
        let format = if is_qcow2 { QCOW2 } else { "" };
        let volume = format!("{mixed}{format}{name}");
        Self { path: path.to_owned(), volume, copy: None, mark: None, seen: None, planned: None }
    }

    /// The volume's name without the words that precede it.
    pub(crate) fn bare_volume(&self) -> &str {
        self.volume.trim_start_matches(MIXED).trim_start_matches(QCOW2)
    }

    pub(crate) fn is_mixed(&self) -> bool {
        self.volume.starts_with(MIXED)
    }

    /// Else a QEMU elsewhere may run its guest from a file, or have cached the image's tables.
    pub(crate) fn is_idle_while_sealed(&self) -> bool {
        !self.is_mixed() && !self.is_qcow2()
    }

    pub(crate) fn is_qcow2(&self) -> bool {
        self.volume.trim_start_matches(MIXED).starts_with(QCOW2)
    }
}

impl Disks {
    pub(crate) fn replica_file(&self, vm: &str) -> NoteFile<ReplicaNote> {
        REPLICA.of(&self.state_dir, vm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_of_fb0f86e1_is_read_and_written_unchanged() {
        let text = r#"{"session":7,"is_backup":true,"images":["/srv/db.img"],"is_complete":true,"is_pausing":false,"is_handed_over":false,"is_destroyed":false}"#;
        let note: ReplicaNote = serde_json::from_str(text).unwrap();
        let stored: serde_json::Value = serde_json::from_str(text).unwrap();
        assert_eq!((note.journal(), serde_json::to_value(&note).unwrap()), (None, stored));
    }

    #[test]
    fn role_and_stage_are_stored_as_the_flags_of_released_agents() {
        use Pauser::{Checkpoints, HandOver, Others};
        let keys = ["is_backup", "is_pausing", "is_handed_over", "is_complete", "is_destroyed"];
        for (role, stage, flags) in [
            (Role::Backup, Stage::Incomplete, [1, 0, 0, 0, 0]),
            (Role::Backup, Stage::Destroyed { was_complete: false }, [1, 0, 0, 0, 1]),
            (Role::Primary(Others), Stage::Complete, [0, 0, 0, 1, 0]),
            (Role::Primary(Checkpoints), Stage::Complete, [0, 1, 0, 1, 0]),
            (Role::Primary(HandOver), Stage::Destroyed { was_complete: true }, [0, 1, 1, 1, 1]),
        ] {
            let note = ReplicaNote { role, stage, ..ReplicaNote::default() };
            let stored = serde_json::to_value(&note).unwrap();
            assert_eq!(keys.map(|key| stored[key].as_bool()), flags.map(|it| Some(it == 1)));
            assert_eq!(serde_json::from_value::<ReplicaNote>(stored).unwrap(), note);
        }
    }
}
