//! What the coordinator keeps for the restart of a VM: the identity of its disks, and of a domain
//! its XML and UEFI variables.

use std::collections::{BTreeSet, HashMap};
use std::future::ready;
use std::time::Duration;

use anyhow::{Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use futures::{StreamExt, stream};
use prost::Message;
use rackferry_libvirt::domain::{Description, Obstacle};
use rackferry_model::protection::PACKED_BYTES;
use rackferry_proto::v1::{Definition, DiskUsage, SavedDefinition};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::{Recovery, chains, changes, marks};
use crate::host::storage::disk_identity;
use crate::metrics::Fallback;
use crate::migration::inputs::Input;
use crate::migration::preflight;
use crate::vm::Vm;

/// Both keep an answer within the coordinator's limits. The other VMs follow in the next one.
const READ_FOR: Duration = Duration::from_secs(20);
const ANSWER_BYTES: usize = 2 << 20;
/// libvirt has no event for many changes of a domain, so the times of its files are watched.
const CHANGES_EVERY: Duration = Duration::from_millis(200);
/// A definition that was not read is offered again so soon, because the saved one may be outdated.
const OFFERED_AGAIN: Duration = Duration::from_secs(2);
const AT_A_TIME: usize = 4;
const UNPACKED_BYTES: usize = 4 << 20;
/// Begins a definition that needs the state of its TPM from a kept copy. Older agents cannot read
/// it, so they boot it with no other TPM.
pub const WITH_TPM: &str = "tpm:";

/// Has the coordinator ask for a definition as soon as that may have changed. Never ends.
pub async fn watch(recovery: Recovery) {
    // Storage that hangs under a mark must not delay the word to the coordinator.
    tokio::join!(offer_changed(&recovery), marks::keep(&recovery));
}

async fn offer_changed(recovery: &Recovery) {
    let (mut seen, mut has_failed) = (HashMap::new(), false);
    let mut offered = Instant::now();
    loop {
        sleep(CHANGES_EVERY).await;
        if offered.elapsed() >= OFFERED_AGAIN {
            offered = Instant::now();
            offer_unsaved(recovery).await;
        }
        let mut files = Vec::new();
        // Each checkpoint makes libvirt save its domain, and a pair ends when that changes.
        for vm in recovery.vms.all().iter().filter(|vm| !recovery.vms.is_paired(vm.name())) {
            // Its next start then counts as a change, whenever libvirt writes its files.
            if vm.is_dead() {
                continue;
            }
            let own = recovery.backends.of(vm.spec()).definition_files(vm);
            files.extend(own.into_iter().map(|file| (vm.name().to_owned(), file)));
        }
        let found = changes::newest(files).await;
        let had_failed = std::mem::replace(&mut has_failed, found.is_err());
        let now = match found {
            Ok(now) => now,
            Err(_) if had_failed => continue,
            Err(error) => {
                Fallback::DomainDescription.report("", format!("libvirt's files: {error}"));
                continue;
            }
        };
        let changed = now.iter().filter(|(name, at)| seen.get(*name) != Some(*at));
        let changed = Vec::from_iter(changed.map(|(name, _)| name.clone()));
        if !changed.is_empty() {
            changed.iter().for_each(|name| recovery.marks.add(name, None));
            recovery.inputs.send(Input::Redefined(changed)).await;
        }
        seen = now;
    }
}

async fn offer_unsaved(recovery: &Recovery) {
    let names = {
        let mut unsaved = recovery.unsaved.lock();
        unsaved.retain(|name| recovery.vms.get(name).is_ok());
        Vec::from_iter(unsaved.iter().cloned())
    };
    if !names.is_empty() {
        recovery.inputs.send(Input::Redefined(names)).await;
    }
}

/// The definitions that have other digests than these.
pub async fn changed(
    recovery: &Recovery,
    digests: impl IntoIterator<Item = (String, String)>,
) -> Vec<(String, SavedDefinition)> {
    let digests = Vec::from_iter(digests);
    let asked = Vec::from_iter(digests.iter().map(|(name, _)| name.clone()));
    let one = |(name, digest): (String, String)| async move {
        let vm = recovery.vms.get(&name).ok().filter(|vm| !vm.is_dead() || vm.powered_off());
        let Some(vm) = vm else { return Some((name, None)) };
        match save(recovery, &vm, &digest).await {
            Ok(saved) if saved.digest == digest => Some((name, None)),
            Ok(saved) => {
                info!(
                    vm = name,
                    obstacle = saved.obstacle,
                    "its definition is saved for a restart"
                );
                Some((name, Some(saved)))
            }
            Err(error) => {
                if !recovery.unsaved.lock().contains(&name) {
                    let error = format!("{error:#}");
                    warn!(vm = name, error, "cannot read what a restart needs");
                }
                None
            }
        }
    };
    let mut bytes = 0;
    let all = stream::iter(digests).map(one).buffer_unordered(AT_A_TIME).filter_map(ready);
    let fitting = all.take_while(|(_, saved)| {
        bytes += saved.as_ref().map_or(0, SavedDefinition::encoded_len);
        ready(bytes < ANSWER_BYTES)
    });
    let read = fitting.take_until(sleep(READ_FOR)).collect().await;
    settle(&mut recovery.unsaved.lock(), asked, read)
}

/// Gives the new definitions among those that were `read`, and notes the other VMs that were `asked`
/// for. A VM without news is read as `None`.
fn settle(
    unsaved: &mut BTreeSet<String>,
    asked: Vec<String>,
    read: Vec<(String, Option<SavedDefinition>)>,
) -> Vec<(String, SavedDefinition)> {
    unsaved.extend(asked);
    for (name, _) in &read {
        unsaved.remove(name);
    }
    read.into_iter().filter_map(|(name, saved)| Some((name, saved?))).collect()
}

/// `held`: the digest of the definition that the coordinator has.
async fn save(recovery: &Recovery, vm: &Vm, held: &str) -> Result<SavedDefinition> {
    let mut saved = SavedDefinition::default();
    let mut disks = None;
    if !vm.is_dead() {
        match read(recovery, vm).await.and_then(|definition| Ok((pack(&definition)?, definition))) {
            Ok((packed, definition)) => {
                disks = marks::SavedDisks::of(&definition)?;
                let shared = is_shared(&definition) && !has_own_disk(recovery, vm).await?;
                if !definition.xml.is_empty() && Description::read(&definition.xml)?.has_tpm {
                    saved.obstacle = "the state of its TPM is on its host alone".to_owned();
                    if shared {
                        saved.packed = format!("{WITH_TPM}{packed}");
                    }
                } else {
                    (saved.packed, saved.shared) = (packed, shared);
                }
            }
            // This obstacle passes, and must not replace what is saved.
            Err(error) if error.is::<preflight::disks::Unread>() => return Err(error),
            Err(error) => saved.obstacle = error.downcast::<Obstacle>()?.cause,
        }
        let backend = recovery.backends.of(vm.spec());
        saved.unlocked = backend.is_unlocked(&recovery.vms, vm).await?;
        saved.autostarts_unlocked = saved.unlocked && backend.autostarts(&recovery.vms, vm).await?;
        // It can still boot from a kept copy, which has no IDs of its network disks.
        if saved.packed.is_empty() {
            let network_disks = backend.network_disks(vm).await?;
            if !network_disks.is_empty() {
                saved.network_disks = pack(&Definition { network_disks, ..Default::default() })?;
            }
        }
    }
    let digest = blake3::hash(&saved.encode_to_vec()).to_string();
    // A domain with autostart is restarted only at an operator's word that this host stays off.
    let is_unlocked = saved.unlocked && !saved.autostarts_unlocked && !saved.packed.is_empty();
    let may_have_kept_copy = !saved.shared && vm.dir().was_protected();
    let is_barred =
        !vm.is_dead() && (is_unlocked || may_have_kept_copy || recovery.vms.is_paired(vm.name()));
    // The bar comes before the coordinator has a definition that needs it, and goes only after that.
    if is_barred || digest == held {
        recovery.backends.of(vm.spec()).bar_after_boot(vm, is_barred).await;
    }
    if let Some(disks) = disks {
        recovery.marks.add(vm.name(), Some(marks::Answer { disks, is_held: digest == held }));
    }
    Ok(SavedDefinition { digest, ..saved })
}

pub fn obstacle(cause: &str) -> Obstacle {
    Obstacle { cause: cause.to_owned(), remedy: "" }
}

async fn read(recovery: &Recovery, vm: &Vm) -> Result<Definition> {
    let mut definition = recovery.backends.of(vm.spec()).save(&recovery.vms, vm).await?;
    for disk in definition.disks.iter_mut().filter(|disk| disk.usage() == DiskUsage::Written) {
        // Else every growth of an image would be a write to the log.
        disk.bytes = 0;
    }
    chains::note(&recovery.vms, vm, &mut definition).await?;
    Ok(definition)
}

/// Whether it writes to files on shared storage or block devices, and to no other disk.
fn is_shared(definition: &Definition) -> bool {
    let mut written = definition.disks.iter().filter(|it| !disk_identity::is_read(it)).peekable();
    written.peek().is_some() && written.all(|it| disk_identity::is_shared(it) || it.device)
}

/// `local_disks` may be on a file system of a shared kind. A pair leaves kept copies of those.
async fn has_own_disk(recovery: &Recovery, vm: &Vm) -> Result<bool> {
    let paths = Vec::from_iter(vm.spec().writable().map(|disk| disk.path.clone()));
    for path in paths {
        if recovery.vms.is_own_disk(&path).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn pack(definition: &Definition) -> Result<String> {
    let packed = BASE64_STANDARD.encode(zstd::bulk::compress(&definition.encode_to_vec(), 0)?);
    ensure!(
        WITH_TPM.len() + packed.len() <= PACKED_BYTES,
        obstacle("its definition is too large to be saved")
    );
    Ok(packed)
}

pub fn unpack(packed: &str) -> Result<Definition> {
    // A space at its end keeps agents of 0.5 from booting an unwatched definition.
    let bytes = BASE64_STANDARD.decode(packed.trim_end())?;
    let bytes = zstd::bulk::decompress(&bytes, UNPACKED_BYTES)?;
    Ok(Definition::decode(&bytes[..])?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unwatched_definition_is_readable_but_not_as_agents_of_0_5_read_it() {
        let definition = Definition { xml: "<domain/>".into(), ..Default::default() };
        let packed = pack(&definition).unwrap() + " ";
        assert_eq!(unpack(&packed).unwrap(), definition);
        assert!(BASE64_STANDARD.decode(&packed).is_err());
    }

    #[test]
    fn a_definition_that_was_not_read_is_offered_until_it_is() {
        let mut unsaved = BTreeSet::new();
        let asked = ["failed", "new", "same"].map(str::to_owned).to_vec();
        let read = vec![("new".into(), Some(SavedDefinition::default())), ("same".into(), None)];
        let answer = settle(&mut unsaved, asked, read);
        assert_eq!(answer, [("new".to_owned(), SavedDefinition::default())]);
        assert_eq!(unsaved, BTreeSet::from(["failed".to_owned()]));
        settle(&mut unsaved, vec!["failed".into()], vec![("failed".into(), None)]);
        assert!(unsaved.is_empty());
    }
}
