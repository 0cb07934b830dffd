//! Preflight checks for disks that are copied along with a domain.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures::future::join_all;
use rackferry_proto::v1::{self, FindingCode};
use rackferry_text::causes;
use rackferry_text::unit::show_size;

use super::{blocks, warns};
use crate::agent::Agent;
use crate::domains::copied;
use crate::storage::StorageError;
use crate::vm::{Needs, Room, Vm, VmSpec, in_the_way};

/// Names what goes along, and how much that is.
pub async fn leaves(agent: &Agent, vm: &Vm) -> Vec<v1::Finding> {
    match copied::of(agent, vm).await {
        Ok(disks) => disks
            .iter()
            .map(|disk| {
                let cause = format!(
                    "its disk {} is copied to the target: {} of {}",
                    disk.path.display(),
                    show_size(disk.used),
                    show_size(disk.bytes)
                );
                warns(
                    FindingCode::File,
                    cause,
                    "allow for the time, or leave the VM out: --exclude",
                )
            })
            .collect(),
        Err(error) => {
            let cause = format!("a disk of this host cannot be copied: {error:#}");
            vec![blocks(FindingCode::File, cause, "mend that, or use storage that all hosts reach")]
        }
    }
}

/// Takes what is copied here out of what must be here already.
pub fn take_out<'a>(agent: &Agent, spec: &VmSpec, needs: &mut Needs<'a>) -> Vec<&'a Path> {
    let Some(libvirt) = agent.vms().libvirt().filter(|_| spec.is_domain()) else {
        return Vec::new();
    };
    let (copied, shared) = needs.disks.iter().partition(|path| libvirt.is_local(path));
    let copied: Vec<&Path> = copied;
    needs.disks = shared;
    needs.files.retain(|(path, _)| !copied.contains(path));
    needs.images.retain(|path| !copied.contains(path));
    copied
}

/// Files where copies would be, and too little room for them. `bytes`: what they take, if that is known.
pub async fn arrives(agent: &Agent, spec: &VmSpec, bytes: u64) -> Vec<v1::Finding> {
    let copied = take_out(agent, spec, &mut spec.needs());
    let found = copied.iter().map(async |path| {
        agent.storage().identity(path).await.ok()?;
        let fix =
            "remove it if it is an old copy: a disk stays on the host that its domain has left";
        Some(blocks(FindingCode::File, in_the_way(path), fix))
    });
    let mut findings: Vec<_> = join_all(found).await.into_iter().flatten().collect();
    let folders: BTreeSet<_> = copied.iter().filter_map(|path| path.parent()).collect();
    let asked = join_all(folders.iter().map(|folder| agent.vms().room_for_disks(folder))).await;
    let mut rooms = Vec::new();
    for (folder, room) in folders.iter().zip(asked) {
        match room {
            Ok(room) => rooms.push(room),
            Err(error) => findings.push(no_folder(agent, folder, &error)),
        }
    }
    findings.extend(lack(&rooms, bytes).filter(|_| rooms.len() == folders.len()));
    findings
}

/// The site's hook may make it when the domain comes.
fn no_folder(agent: &Agent, folder: &Path, error: &StorageError) -> v1::Finding {
    let cause = format!("a disk is copied to {}: {}", folder.display(), causes(error));
    let fix = "create that folder as on the VM's host";
    match agent.hooks().program() {
        Some(_) => warns(FindingCode::File, cause, fix),
        None => blocks(FindingCode::File, cause, fix),
    }
}

/// Says so if disks do not fit in. How much goes where only their source knows.
fn lack(rooms: &[Room], bytes: u64) -> Option<v1::Finding> {
    let rooms: BTreeMap<_, _> = rooms.iter().map(|room| (room.device, room)).collect();
    let free: u64 = rooms.values().map(|room| room.free.saturating_sub(room.to_come)).sum();
    if rooms.is_empty() || bytes <= free {
        return None;
    }
    let cause = format!(
        "its disks are copied and take {}, and {} are free",
        show_size(bytes),
        show_size(free)
    );
    Some(blocks(FindingCode::File, cause, "free some space, or choose another target"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_have_the_room_that_nobody_else_will_need() {
        let room = |device, free, to_come| Room { device, free, to_come };
        let fits = |rooms: &[Room], bytes| lack(rooms, bytes).is_none();
        assert!(fits(&[room(1, 10, 4)], 6) && !fits(&[room(1, 10, 4)], 7));
        assert!(!fits(&[room(1, 10, 0), room(1, 10, 0)], 11), "one file system");
        assert!(fits(&[room(1, 10, 0), room(2, 10, 0)], 11));
        assert!(!fits(&[room(1, 10, 20)], 1));
        assert!(fits(&[], 1), "none is copied here");
    }
}
