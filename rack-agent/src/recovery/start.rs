//! Boots a VM of a dead host from its disks.
//!
//! **Invariant:** after an error without [`MayRun`], the VM does not run here and will not.

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use rackferry_libvirt::passwords;
use rackferry_proto::v1::{self, Delay};
use tracing::info;
use uuid::Uuid;

use super::saved::{WITH_TPM, unpack};
use super::{Outdated, Recovery, chains, marks};
use crate::host::storage::{ImageLocked, StorageError, disk_identity};
use crate::migration::preflight::disks::compared;
use crate::migration::preflight::{self, Blocked, Strictness};
use crate::spec::VmSpec;
use crate::vm::{MigrationId, NotedDomain, Role, VmState};

/// No image shows that nobody has attached a disk or made a snapshot somewhere (decision 138).
const UNWATCHED: &str = "its host may have run on without its agent, so a snapshot, a block copy or an \
    attached disk may be missing from its definition, and a boot may destroy newer data; if so, start \
    it by hand, else recover with --as-saved; if it may have got autostart since, keep libvirt on that \
    host from starting too";

#[derive(Debug, thiserror::Error)]
#[error("the order is repeated")]
pub struct MayRun;

#[derive(Debug, thiserror::Error)]
#[error("its backup has not ended yet; see that agent's log")]
struct StillPaired;

/// Something else may write to a disk that has no lock.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct MayBeInUse(pub String);

/// Boots a VM from disks that this host shares with the dead one.
pub async fn start(recovery: &Recovery, order: &v1::RecoveryOrder) -> Result<()> {
    ensure_unpaired(recovery, &order.vm)?;
    if runs(recovery, order).await? && !recovery.backend(order).has_work_after_boot(order) {
        return Ok(());
    }
    let mut definition = unpack(&order.packed).context("its saved definition is unreadable")?;
    if let Some(xml) = passwords::renew(&definition.xml, &new_password()) {
        info!(vm = order.vm, "its display gets a new password");
        definition.xml = xml;
    }
    start_from(recovery, order, definition).await
}

fn ensure_unpaired(Recovery { vms, .. }: &Recovery, name: &str) -> Result<()> {
    let is_vm = vms.standing(name).is_some_and(|it| it.role == Role::Run);
    ensure!(is_vm || !vms.is_paired(name), StillPaired);
    Ok(())
}

/// Makes sure that the saved disks are the current ones. The VM may have been protected, and its last
/// failover may be incomplete.
pub async fn claim_disks(
    recovery: &Recovery,
    name: &str,
    definition: &mut v1::Definition,
) -> Result<()> {
    let mut shared = Vec::new();
    for disk in &mut definition.disks {
        if disk.usage() == v1::DiskUsage::Written
            && disk_identity::is_shared(disk)
            && let Ok(path) = preflight::disks::judge::locate(&recovery.vms, disk).await
        {
            shared.push((path, disk));
        }
    }
    let images = Vec::from_iter(shared.iter().map(|(path, _)| path.clone()));
    // The claim waits until the dead host's locks have ended, and only these show a distant snapshot.
    marks::refuse_bases(recovery.vms.storage(), name, &definition.xml, &images).await?;
    recovery.vms.claim_saved_disks(name, shared).await?;
    // The most exact verdict comes first: a mark lists the disks, and the images name a likely one.
    marks::refuse(recovery.vms.storage(), name, &definition.xml, &images).await?;
    let mut found = chains::verify(&recovery.vms, definition).await?;
    ensure!(!recovery.is_unwatched, Outdated(UNWATCHED.to_owned()));
    let unlisted = preflight::network_disks::unlisted(&definition.xml, &definition.network_disks);
    found.extend(unlisted.into_iter().map(|finding| finding.cause));
    let mut warnings = recovery.warnings.lock();
    warnings.retain(|vm, _| recovery.vms.standing(vm).is_some());
    warnings.insert(name.to_owned(), found);
    Ok(())
}

/// Boots a VM from the disks that a pair has left on this host.
pub async fn start_copy(recovery: &Recovery, order: &v1::RecoveryOrder) -> Result<()> {
    let vms = &recovery.vms;
    let name = order.vm.as_str();
    ensure_unpaired(recovery, name)?;
    let runs = runs(recovery, order).await?;
    let note = match vms.kept_copy(name, MigrationId(order.session)) {
        Err(_) if runs => return Ok(()),
        note => note?,
    };
    if let Some(packed) = order.packed.strip_prefix(WITH_TPM) {
        // Its disks are shared, and may be newer than the definition in the note.
        let order = v1::RecoveryOrder { packed: packed.to_owned(), ..order.clone() };
        return Box::pin(start(recovery, &order)).await;
    }
    let started = async {
        let definition = match note.domain.clone() {
            Some(NotedDomain { xml, autostart, transient }) => {
                let network_disks = saved_network_disks(order);
                v1::Definition { xml, autostart, transient, network_disks, ..Default::default() }
            }
            None if runs => return Ok(()),
            None => {
                let spec = VmSpec::parse(&order.spec_toml)?;
                let lacking = spec
                    .writable()
                    .filter(|disk| note.devices.iter().all(|it| it.path != disk.path))
                    .find(|disk| !note.images.contains(&disk.path) && !note.is_shared(&disk.path));
                if let Some(disk) = lacking {
                    bail!("the copy is older than its disk {}", disk.path.display());
                }
                v1::Definition::default()
            }
        };
        if !runs {
            Box::pin(compared::ensure_fit_for_boot(vms.storage(), &note.compared)).await?;
            vms.bring_back(name, &note).await?;
        }
        start_from(recovery, order, definition).await
    };
    match started.await {
        // The note stays: the VM may die before the coordinator learns that it has run.
        Ok(()) => Ok(()),
        Err(error) if runs => Err(error.context(MayRun)),
        Err(error) if error.is::<MayRun>() => Err(error),
        Err(error) => match vms.put_aside(name, &note).await {
            Ok(()) => Err(error),
            Err(also) => Err(error.context(format!("{also:#}"))),
        },
    }
}

/// A VM that boots from a kept copy may have no saved definition.
fn saved_network_disks(order: &v1::RecoveryOrder) -> Vec<v1::NetworkDisk> {
    let saved = unpack(order.packed.trim_start_matches(WITH_TPM));
    saved.map(|definition| definition.network_disks).unwrap_or_default()
}

/// The warning for a VM that was started on disks which are not proved to be its own; empty if it has
/// none such. A repeated order gives it too, because only the last answer is shown.
pub async fn not_compared(recovery: &Recovery, order: &v1::RecoveryOrder) -> String {
    let mut disks = saved_network_disks(order);
    let mut findings = preflight::network_disks::warnings(&disks);
    findings.extend(
        recovery.preflight.compare_network_disks("", &mut disks, Strictness::default()).await,
    );
    let mut causes = recovery.warnings.lock().get(&order.vm).cloned().unwrap_or_default();
    causes.extend(findings.into_iter().map(|finding| finding.cause));
    causes.join("; ")
}

/// Whether the error is a lock on a disk, which a dead host may hold until its lease ends, or a
/// backup until its QEMU is gone.
pub fn is_locked(error: &anyhow::Error) -> bool {
    /// QEMU, virtlockd and sanlock have no code for a lock, so their words are read here alone.
    const WORDS: [&str; 4] = [
        "Is another process using the image",
        "Failed to lock byte",
        "Lockspace resource",
        "Failed to acquire lock",
    ];
    let text = format!("{error:#}");
    let is_locked = error.is::<ImageLocked>() || WORDS.iter().any(|words| text.contains(words));
    error.is::<StillPaired>() || error.is::<MayBeInUse>() || is_locked && !error.is::<MayRun>()
}

/// Whether a disk does not answer. NFS 4 holds up an `open` while it recalls the delegation of a
/// dead client.
pub fn hangs(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|it| it.downcast_ref::<StorageError>());
    let hangs = causes.any(|it| !matches!(it, StorageError::Failed(_)))
        || Blocked::delay(error) == Delay::Storage;
    hangs && !error.is::<MayRun>()
}

/// VNC takes eight characters.
fn new_password() -> String {
    BASE64_STANDARD.encode(&Uuid::new_v4().as_bytes()[..6])
}

/// Whether an earlier order has started the VM.
async fn runs(recovery: &Recovery, order: &v1::RecoveryOrder) -> Result<bool> {
    let listed = recovery.vms.summary(&order.vm).await.filter(|vm| vm.run_state != VmState::Dead);
    let Some(vm) = listed else { return Ok(false) };
    let is_it = vm.standing.role == Role::Run && vm.uuid.unwrap_or_default() == order.uuid;
    ensure!(is_it, "another VM of its name is here");
    Ok(true)
}

async fn start_from(
    recovery: &Recovery,
    order: &v1::RecoveryOrder,
    definition: v1::Definition,
) -> Result<()> {
    recovery.backend(order).start(recovery, order, definition).await?;
    info!(vm = order.vm, "restarted, as its host is dead");
    Ok(())
}

/// Fails with the first finding that blocks. The order is repeated while an image is being read.
pub fn passes(findings: Vec<v1::Finding>) -> Result<()> {
    preflight::ensure_unblocked(&findings).map_err(|error| match error.downcast_ref() {
        Some(Blocked(it)) if it.delay() == Delay::Digest => anyhow!("{}", it.cause).context(MayRun),
        _ => error,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_distinguished_from_other_failures() {
        let of_qemu = "Failed to get \"write\" lock\nIs another process using the image [/a]?";
        assert!(is_locked(&anyhow!(of_qemu).context("its QEMU has ended at once")));
        assert!(is_locked(&anyhow!("resource busy: Lockspace resource '/a' is locked")));
        assert!(!is_locked(&anyhow!(of_qemu).context(MayRun)), "it may be its own lock");
        assert!(!is_locked(&anyhow!("cannot open tap0: Device or resource busy")));
        assert!(!is_locked(&anyhow!("Could not open '/a': No such file or directory")));
    }

    #[test]
    fn a_restart_waits_by_codes_and_not_by_words() {
        let said = StorageError::Hangs.to_string();
        let finding = preflight::files::out_of_reach("/a".as_ref(), &StorageError::Hangs);
        let reworded = v1::Finding { cause: "other words".into(), ..finding };
        assert!(hangs(&passes(vec![reworded.clone()]).unwrap_err().context("its disks")));
        assert!(hangs(&anyhow::Error::new(StorageError::Full).context("/a")));
        assert!(!hangs(&anyhow!("there is no file {said:?}")));
        let unread = v1::Finding { delay: Delay::Digest.into(), ..reworded };
        assert!(passes(vec![unread]).unwrap_err().is::<MayRun>());
        assert!(is_locked(&anyhow::Error::new(ImageLocked("/a".into())).context("its disks")));
    }
}
