//! The target's verdict on the disks that a source has listed.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use rackferry_libvirt::disks::{Source, Volume};
use rackferry_proto::v1::{self, Delay, DiskUsage, FindingCode};
use tokio::time::timeout;

use super::{DIGESTS_WITHIN, READ_OFF, READS_ON, bases, qualified};
use crate::host::storage::disk_identity::{self, Likeness};
use crate::host::storage::{StorageError, image, lock};
use crate::migration::hooks::Hooks;
use crate::migration::preflight::{
    Preflight, blocks, files, hook, local, needs_source, not_allowed, warns,
};
use crate::spec::VmSpec;
use crate::vm::VmManager;

/// libvirt finds a volume within this.
const FOUND_WITHIN: Duration = Duration::from_secs(5);

/// What a host has in the place of a listed disk.
#[derive(Debug)]
pub enum Verdict {
    /// The same disk, or an image with the same contents.
    Same,
    /// Another file of the same size, at this path: contents decide.
    Open(PathBuf),
    /// Nothing, so far: the site's hook may provide it.
    Missing(v1::Finding),
    /// Something that the VM must not get.
    Refused(v1::Finding),
}

/// What speaks against the disks of a check. `known`: what was found before, and is not repeated.
pub async fn findings(
    preflight: &Preflight,
    spec: &VmSpec,
    order: &v1::CheckTarget,
    optional: &[Source],
    known: &[v1::Finding],
) -> Vec<v1::Finding> {
    let mut disks = order.disks.clone();
    let mut findings = Vec::new();
    if disks.iter().all(|disk| disk.usage() == DiskUsage::Unspecified) {
        // Earlier agents and coordinators name only the places of written disks.
        let mut needs = spec.needs();
        local::take_out(&preflight.vms, spec, &mut needs);
        disks.retain(|disk| needs.disks.contains(&Path::new(&disk.path)));
        findings = local::presumed(preflight, spec, order.copied_disk_bytes).await;
    }
    findings.extend(take_copies(preflight, spec.name(), &mut disks, known).await);
    let backend = preflight.backends.of(spec);
    let verdicts = disks.iter().map(async |disk| {
        let mut verdict = verdict(&preflight.vms, disk, optional, DIGESTS_WITHIN).await;
        if bases::is_done_without(disk, &verdict) {
            return Some(bases::is_copied_whole(disk));
        }
        if matches!(verdict, Verdict::Same | Verdict::Open(_))
            && let Some(barred) =
                backend.check_access(&preflight.vms, disk, &order.domain_xml).await
        {
            verdict = Verdict::Missing(barred);
        }
        if matches!(verdict, Verdict::Same) {
            let vms = &preflight.vms;
            return doubted(vms, disk).await.or(unproved(vms, disk).await);
        }
        finding(&preflight.hooks, disk, verdict, known)
    });
    findings.extend(join_all(verdicts).await.into_iter().flatten());
    let exports = disks.iter().map(|disk| exported(&preflight.vms, disk));
    findings.extend(join_all(exports).await.into_iter().flatten());
    findings
}

/// Warns of a disk that this host gets from the VM's. Its verdict names one that is not found.
async fn exported(vms: &VmManager, disk: &v1::DiskPlace) -> Option<v1::Finding> {
    if disk.device || disk_identity::is_shared(disk) {
        return None;
    }
    let path = locate(vms, disk).await.ok()?;
    needs_source::exported(&counterpart(vms, disk, &path).await.ok()?, disk)
}

/// Warns of a disk that counts as the same although its storage does not prove that.
async fn doubted(vms: &VmManager, disk: &v1::DiskPlace) -> Option<v1::Finding> {
    let path = locate(vms, disk).await.ok()?;
    let why = disk_identity::doubt(&counterpart(vms, disk, &path).await.ok()?, disk)?;
    let cause = format!("{} is not proved to be the VM's disk: {why}", path.display());
    Some(warns(FindingCode::File, cause, "make sure that both hosts have the same disk there"))
}

/// Warns of a shared file that a running VM writes to, unless this host sees the lock of its QEMU.
/// Nothing else proves that both hosts have one file system, and not two that were set up alike.
async fn unproved(vms: &VmManager, disk: &v1::DiskPlace) -> Option<v1::Finding> {
    let is_written = disk.usage() == DiskUsage::Written && !disk.detached && !disk.device;
    if !is_written || !disk_identity::is_shared(disk) {
        return None;
    }
    let path = locate(vms, disk).await.ok()?;
    let is_locked = vms.storage().ask(&path, |path| lock::is_in_use(&image::open(path)?)).await;
    let cause = format!(
        "{} is not proved to be the VM's disk: its contents are not compared, and this host sees no lock of the VM's QEMU on it",
        path.display()
    );
    let fix = "make sure that both hosts mount the same storage there, with locks if it has them";
    (!is_locked.unwrap_or(false)).then(|| warns(FindingCode::File, cause, fix))
}

/// Takes the images that would be copied here out of a list. Gives what speaks against that.
pub async fn take_copies(
    preflight: &Preflight,
    vm: &str,
    disks: &mut Vec<v1::DiskPlace>,
    known: &[v1::Finding],
) -> Vec<v1::Finding> {
    let lacked = bases::take_lacked(&preflight.vms, disks).await;
    let mut findings: Vec<_> = lacked.values().map(bases::is_brought).collect();
    let mut copies: Vec<_> = lacked.iter().map(|(path, base)| (path.clone(), base)).collect();
    let copied: Vec<_> = disks.extract_if(.., |disk| disk.usage() == DiskUsage::Copied).collect();
    for disk in &copied {
        if disk.device {
            let found = preflight.backends.libvirt.check_volume(&preflight.vms, disk, None).await;
            findings.extend(hook::can_mend(&preflight.hooks, Vec::from_iter(found)));
            continue;
        }
        match locate(&preflight.vms, disk).await {
            Ok(path) => copies.push((path, disk)),
            Err(verdict) => findings.extend(finding(&preflight.hooks, disk, verdict, known)),
        }
    }
    findings.extend(local::arrive(preflight, vm, &copies).await);
    findings
}

fn finding(
    hooks: &Hooks,
    disk: &v1::DiskPlace,
    verdict: Verdict,
    known: &[v1::Finding],
) -> Option<v1::Finding> {
    let is_about_it = |one: &v1::Finding| one.path == disk.path;
    match verdict {
        Verdict::Same => None,
        Verdict::Open(path) => {
            let cause = format!(
                "{} is another file than on the VM's host, and their contents are not compared yet",
                path.display()
            );
            let fix = "allow for the time: both are read before the VM moves, and must be equal";
            Some(warns(FindingCode::File, cause, fix))
        }
        Verdict::Missing(_) if known.iter().any(is_about_it) => None,
        Verdict::Missing(finding) => hook::can_mend(hooks, vec![finding]).pop(),
        Verdict::Refused(finding) => Some(finding),
    }
}

/// Compares a disk that is not copied. `patience`: how long this host's image may be read, if the
/// source has sent a digest. `optional`: the media that libvirt does without.
pub async fn verdict(
    vms: &VmManager,
    there: &v1::DiskPlace,
    optional: &[Source],
    patience: Duration,
) -> Verdict {
    let is_optional = optional.iter().any(|source| match source {
        Source::Path(path) => *path == Path::new(&there.path),
        Source::Volume(volume) => volume.pool == there.pool && volume.name == there.volume,
    });
    let path = match locate(vms, there).await {
        Ok(path) => path,
        Err(Verdict::Missing(_)) if is_optional => return left_out(there),
        Err(verdict) => return verdict,
    };
    let here = match counterpart(vms, there, &path).await {
        Ok(here) => here,
        Err(StorageError::Failed(error)) if is_optional && error.kind() == ErrorKind::NotFound => {
            return left_out(there);
        }
        Err(error) => return Verdict::Missing(missing(there, &path, &error)),
    };
    let unread = |error| Verdict::Refused(files::out_of_reach(&path, &error));
    match disk_identity::likeness(&here, there) {
        Likeness::Same if disk_identity::is_read(there) => Verdict::Same,
        Likeness::Same => match vms.is_own_disk(&path).await {
            Ok(true) => Verdict::Refused(local::is_shared(&path)),
            Ok(false) => Verdict::Same,
            Err(error) => unread(error),
        },
        Likeness::Other
            if disk_identity::is_resized(&here, there) && disk_identity::is_same(&here, there) =>
        {
            let cause = format!("{} has another size than on the VM's host", path.display());
            let fix = "if it was resized, refresh or rescan it here; else it is another disk";
            Verdict::Missing(blocks(FindingCode::File, cause, fix))
        }
        Likeness::Other => Verdict::Refused(differs(there, &path)),
        Likeness::SameSize if there.digest.is_empty() => Verdict::Open(path),
        Likeness::SameSize => match timeout(patience, vms.storage().digest(&path)).await {
            Ok(Ok(digest)) if digest[..] == there.digest[..] => Verdict::Same,
            Ok(Ok(_)) => Verdict::Refused(differs(there, &path)),
            Ok(Err(error)) => unread(error),
            Err(_) => Verdict::Open(path),
        },
    }
}

/// Describes what this host has at `path` as the source has described its disk.
pub async fn counterpart(
    vms: &VmManager,
    there: &v1::DiskPlace,
    path: &Path,
) -> Result<v1::DiskPlace, StorageError> {
    let here = vms.storage().place(path).await?.of(&there.path);
    if disk_identity::has_contents(there) && !here.device {
        return qualified(vms, here, path).await;
    }
    Ok(here)
}

fn left_out(medium: &v1::DiskPlace) -> Verdict {
    let cause = format!("{} is not here: its drive will be empty (startupPolicy)", medium.path);
    Verdict::Missing(warns(
        FindingCode::File,
        cause,
        "make it available here if the guest needs it",
    ))
}

/// Where a disk is on this host, or will be. The policy judges the paths that no spec has.
pub async fn locate(vms: &VmManager, disk: &v1::DiskPlace) -> Result<PathBuf, Verdict> {
    let is_volume = !disk.pool.is_empty();
    let path = if is_volume { of_volume(vms, disk).await? } else { PathBuf::from(&disk.path) };
    if !disk.detached && (is_volume || disk.usage() == DiskUsage::BaseOfCopy) {
        let breach = vms.breach_of_disk(&path).await;
        let breach =
            breach.map_err(|error| Verdict::Refused(files::out_of_reach(&path, &error)))?;
        if let Some(breach) = breach {
            return Err(Verdict::Refused(not_allowed(&breach)));
        }
    }
    Ok(path)
}

async fn of_volume(vms: &VmManager, disk: &v1::DiskPlace) -> Result<PathBuf, Verdict> {
    let volume = Volume { pool: disk.pool.clone(), name: disk.volume.clone() };
    let found = vms.volume_path(&volume, disk.usage() == DiskUsage::Copied && !disk.device);
    let cause = match timeout(FOUND_WITHIN, found).await {
        Ok(Some(Ok(path))) => return Ok(path),
        Ok(Some(Err(error))) => error.to_string(),
        Ok(None) | Err(_) => format!("{volume}: libvirt does not answer"),
    };
    let fix = "define and start the pool as on the VM's host: virsh pool-define, pool-start";
    Err(Verdict::Missing(blocks(FindingCode::File, cause, fix)))
}

fn missing(disk: &v1::DiskPlace, path: &Path, error: &StorageError) -> v1::Finding {
    let found = files::out_of_reach(path, error);
    if !matches!(error, StorageError::Failed(error) if error.kind() == ErrorKind::NotFound) {
        return found;
    }
    let cause = match disk.detached {
        true => format!("{}, and the domain needs it at its next start", found.cause),
        false => found.cause,
    };
    match disk.usage() {
        // No data is at stake, and libvirt says so at that start.
        DiskUsage::Read if disk.detached => warns(FindingCode::File, cause, found.fix),
        DiskUsage::BaseOfCopy => {
            let fix = "copy this base image here, or merge it into the VM's disk: virsh blockpull";
            blocks(FindingCode::File, cause, fix)
        }
        _ => blocks(FindingCode::File, cause, found.fix),
    }
}

fn differs(disk: &v1::DiskPlace, path: &Path) -> v1::Finding {
    let path = path.display();
    let (cause, fix) = match disk_identity::has_contents(disk) {
        true if disk.sendable && disk.usage() == DiskUsage::Read => (
            format!("{path} has other contents than the image that the VM reads"),
            "if no domain or overlay here uses that file, as when this VM has left it behind, rename it, and the VM \
             brings its own. Otherwise choose another target",
        ),
        true => (
            format!("{path} has other contents than the image that the VM reads"),
            "choose another target, or provide the same image here; keep the present one, as other VMs may need it",
        ),
        false if disk.device => (
            format!("{path} is another device than the one that the VM uses, and is not copied"),
            "if the hosts share the VM's volume, make it available here under that path. If each host has its own, \
             name its folder in libvirt.local_volumes on both; only the volumes of running domains are copied",
        ),
        false => (
            format!("{path} is a different disk than the one that the VM uses"),
            "make the VM's storage available here under that path: check mounts, links, volume groups",
        ),
    };
    blocks(FindingCode::File, cause, fix)
}

/// What speaks against booting a VM from these disks.
pub async fn for_boot(
    vms: &VmManager,
    all: &[v1::DiskPlace],
    optional: &[Source],
) -> Vec<v1::Finding> {
    let findings = all.iter().map(async |disk| {
        // A move that copies disks asks again, and the polls of all others wait for its answer.
        let patience =
            if disk.usage() == DiskUsage::BaseOfCopy { DIGESTS_WITHIN } else { READ_OFF };
        match verdict(vms, disk, optional, patience).await {
            Verdict::Same => doubted(vms, disk).await,
            Verdict::Open(path) => {
                let here = counterpart(vms, disk, &path).await;
                let looks_alike = here.is_ok_and(|here| disk_identity::looks_alike(&here, disk));
                Some(not_compared(disk, &path, looks_alike))
            }
            Verdict::Missing(finding) | Verdict::Refused(finding) => Some(finding),
        }
    });
    join_all(findings).await.into_iter().flatten().collect()
}

fn not_compared(disk: &v1::DiskPlace, path: &Path, looks_alike: bool) -> v1::Finding {
    let path = path.display();
    if disk_identity::is_shared(disk) && looks_alike {
        let cause = format!(
            "{path} has the size and time of the image that the VM reads, but its contents are not compared"
        );
        return warns(
            FindingCode::File,
            cause,
            "make sure that both hosts mount the same storage there",
        );
    }
    // Its source never reads it, so no wait would end.
    if disk_identity::is_shared(disk) {
        let cause = format!("{path} is not the image on shared storage that the VM reads");
        return blocks(FindingCode::File, cause, "mount that storage here under the same path");
    }
    let cause = format!("the contents of {path} are not compared yet");
    v1::Finding { delay: Delay::Digest.into(), ..blocks(FindingCode::File, cause, READS_ON) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_waits_for_the_digest_of_a_shared_image() {
        for (place, waits) in [(disk_identity::SHARED, false), ("own", true)] {
            let disk = v1::DiskPlace { place: place.to_owned(), ..Default::default() };
            assert_eq!(
                not_compared(&disk, Path::new("/base"), false).delay() == Delay::Digest,
                waits
            );
        }
    }
}
