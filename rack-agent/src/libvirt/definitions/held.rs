//! The record of a held definition.

use std::io;
use std::path::Path;
use std::time::SystemTime;

use rackferry_libvirt::wire::Domain;
use serde::{Deserialize, Serialize};

use super::autostarted;
use crate::host::boot_id;
use crate::host::note::{Note, NoteFile, kinds};
use crate::libvirt::owners::Owners;
use crate::libvirt::superseded::Digests;
use crate::vm::identity::Saved;

pub(super) const HELD: Note<Held> = Note::pretty_json(&kinds::HELD_DEFINITION);

/// What a migration has done to a domain's definition on this host.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::libvirt) struct Held {
    pub(super) domain: Saved,
    /// The domain starts with the host that keeps it.
    pub(super) autostart: bool,
    /// The boot of this host in which that was turned off.
    pub(super) boot: String,
    /// When libvirt had last started the domains with autostart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) autostarted: Option<SystemTime>,
    /// What is left of the definition when the VM is on the other host.
    pub(super) leaves: Leaves,
    pub(super) owners: Owners,
    /// When this host has defined it as a target, or when it was last defined before it was sent.
    /// libvirt writes the file again only for somebody else, or for a bar.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) defined: Option<SystemTime>,
    /// The agent has given the definition a bar. A guard does so without a note.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) barred: bool,
    /// What a backup, or the host that has restarted the domain, is known to have got.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) copied: Option<Digests>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Leaves {
    /// The migration has not touched it.
    AsItIs,
    Nothing,
    /// The target had its own.
    Earlier {
        xml: String,
        autostart: bool,
    },
}

impl Held {
    pub(super) fn new(domain: &Domain, autostart: bool, leaves: Leaves) -> io::Result<Self> {
        Ok(Self {
            domain: Saved::of(domain),
            autostart,
            boot: boot_id()?,
            autostarted: autostarted(),
            leaves,
            owners: Owners::default(),
            defined: None,
            barred: false,
            copied: None,
        })
    }

    /// A libvirt in a container also starts its domains anew without a boot.
    pub(super) fn has_missed_autostart(&self) -> io::Result<bool> {
        let has_restarted =
            self.autostarted.zip(autostarted()).is_some_and(|(then, now)| then != now);
        Ok(has_restarted || self.boot != boot_id()?)
    }
}

/// For a guard: the file of a held definition, and whether its domain has autostart.
pub(in crate::libvirt) fn held_in(
    state_dir: &Path,
    name: &str,
) -> io::Result<Option<(NoteFile<Held>, bool)>> {
    let note = HELD.of(state_dir, name);
    Ok(note.read()?.map(|held| (note, held.autostart)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_released_agents_have_held_opens_whole() {
        let all = rackferry_tests::released::agents::reopened::<Held>("definitions", ".json");
        assert!(all.unwrap().iter().all(|held| held.leaves == Leaves::Nothing));
    }

    /// Later agents read it, too.
    #[test]
    fn what_is_held_has_its_form() {
        let text = r#"{"domain":{"name":"web","uuid":"07070707-0707-0707-0707-070707070707"},"autostart":true,"boot":"b","leaves":{"earlier":{"xml":"<domain/>","autostart":false}},"owners":[{"path":"/a","inode":1,"uid":2,"gid":3}]}"#;
        let held: Held = serde_json::from_str(text).unwrap();
        assert_eq!(held.domain.domain().unwrap(), Domain::new("web".to_owned(), [7; 16]));
        assert_eq!(serde_json::to_string(&held).unwrap(), text);
    }
}
