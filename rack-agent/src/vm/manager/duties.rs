//! What a host still needs its agent for. It is read from the state directory alone, without its
//! lock, so the agent may be running or stopped.

use std::path::Path;

use crate::disks::kept::KEPT;
use crate::disks::replica::REPLICA;
use crate::host::note::{Note, kinds};
use crate::vm::state_dir::{at, find_process};
use crate::vm::{StateDir, VmError};

/// A line for each duty, with the way to end it.
pub fn duties(state_dir: &Path) -> Result<Vec<String>, VmError> {
    let migrates = |vm: &str| {
        format!("{vm} has an open migration: let the agent finish it; see rackferry doctor")
    };
    let mut found = Vec::new();
    for (vm, dir) in StateDir::peek(state_dir)? {
        let status = dir.read_status()?;
        let pulls = dir.lacks_pages() && find_process(&dir, &status)?.is_some();
        if status.standing.mark.is_some() || pulls {
            found.push(migrates(&vm));
        } else if !status.attached && find_process(&dir, &status)?.is_some() {
            found.push(format!("{vm} runs here: migrate it, or rackferry-agent vm destroy {vm}"));
        }
    }
    let held = Note::text(&kinds::HELD_DEFINITION).names(state_dir)?;
    found.extend(held.iter().map(|vm| migrates(vm)));
    for (vm, _) in REPLICA.read_all(state_dir)? {
        found.push(format!(
            "{vm} is protected here: evacuate this host, or rackferry unprotect {vm}"
        ));
    }
    for (vm, note) in KEPT.read_all(state_dir)? {
        // The note stays when its images are deleted.
        for image in note.kept_images() {
            if image.try_exists().map_err(at(&image))? {
                let image = image.display();
                found.push(format!("{vm} has a kept copy: move {image} away, or delete it"));
            }
        }
    }
    found.sort();
    found.dedup();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::vm::{LocalRole, Mark, MigrationId, QemuProcess, ReplicaNote, Side, Status};

    #[tokio::test]
    async fn own_vms_migrations_protections_and_kept_copies_are_duties() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path();
        assert!(duties(&path.join("missing")).unwrap().is_empty());
        let state = StateDir::open(path).unwrap();
        let alive = QemuProcess::of_pid(std::process::id()).unwrap().map(|it| it.id().clone());
        let mark = Mark { migration: MigrationId(1), generation: 2, side: Side::Target };
        for (vm, standing, attached, process) in [
            ("own", LocalRole::owned(1), false, alive.clone()),
            ("dead", LocalRole::owned(1), false, None),
            ("pulling", LocalRole::owned(1), true, alive.clone()),
            ("domain", LocalRole::owned(1), true, alive),
            ("arriving", LocalRole::incoming(mark), true, None),
        ] {
            let status = Status { process, ..Status::new(standing, attached) };
            state.create(vm, "", &status).unwrap();
        }
        for file in [
            "vms/pulling/post-copy-lacks",
            "vms/dead/post-copy-lacks",
            "definitions/held.json",
            "definitions/left.xml",
            "replicas/paired.json",
            "kept/copied.json",
            "kept/copied.img.rackferry-stale",
            "kept/deleted.json",
        ] {
            let file = path.join(file);
            let note =
                ReplicaNote { images: vec![file.with_extension("img")], ..Default::default() };
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, serde_json::to_vec(&note).unwrap()).unwrap();
        }
        let found = duties(path).unwrap();
        let vms: Vec<_> = found.iter().filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(vms, ["arriving", "copied", "held", "own", "paired", "pulling"]);
        fs::write(path.join("vms/domain/status.json"), "damaged").unwrap();
        assert!(duties(path).is_err());
    }
}
