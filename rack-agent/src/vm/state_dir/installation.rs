//! Identity of an agent's installation: `installation.json`, created with the state directory. A
//! cloned image has the name, the certificate and this file of another host; only the machine
//! distinguishes it.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::host::note::{Note, kinds};
use crate::vm::VmError;

const NOTE: Note<Installation> = Note::pretty_json(&kinds::INSTALLATION);
/// The identity of the hardware, or of the virtual machine that the host is.
const MACHINE: &str = "/sys/class/dmi/id/product_uuid";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Installation {
    pub id: String,
    /// Identity of the machine that it was made on; empty if that has none.
    machine: String,
}

impl Installation {
    /// Reads the identity, or makes one.
    pub(super) fn open(state_dir: &Path) -> Result<Self, VmError> {
        let machine = fs::read_to_string(MACHINE).unwrap_or_default().trim().to_owned();
        Self::open_on(state_dir, machine)
    }

    fn open_on(state_dir: &Path, machine: String) -> Result<Self, VmError> {
        let note = NOTE.at(state_dir);
        if let Some(known) = note.read()? {
            let comparable = !known.machine.is_empty() && !machine.is_empty();
            if comparable && known.machine != machine {
                return Err(VmError::OtherMachine { path: note.path().to_owned() });
            }
            return Ok(known);
        }
        let id = uuid::Uuid::new_v4().to_string();
        let new = Self { id, machine };
        note.write(&new)?;
        Ok(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_installation_is_made_once_and_not_taken_to_another_machine() {
        let dir = tempfile::tempdir().unwrap();
        let open = |machine: &str| Installation::open_on(dir.path(), machine.to_owned());
        let id = open("m1").unwrap().id;
        assert_eq!(id.len(), 36);
        assert_eq!(open("m1").unwrap().id, id);
        // A kernel that does not tell is no reason to stay away.
        assert_eq!(open("").unwrap().id, id);
        assert!(matches!(open("m2"), Err(VmError::OtherMachine { .. })));
        let other = tempfile::tempdir().unwrap();
        assert_ne!(Installation::open_on(other.path(), String::new()).unwrap().id, id);
    }

    #[test]
    fn a_damaged_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(NOTE.at(&dir).path(), "{").unwrap();
        let error = Installation::open_on(dir.path(), String::new()).unwrap_err();
        assert!(format!("{:#}", anyhow::Error::from(error)).contains("installation.json"));
    }
}
