//! The comparison of disks in every attempt, from the source's agent to the target's. A check is
//! older than the attempt, may have been of another target, and comes before the target's hook.
//!
//! The source sends its list. The target answers with what it refuses, and with the images whose
//! contents decide; the source sends those again, with their digests. The list also says whether
//! the VM stays paused, and the target confirms that.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::{FutureExt, join_all};
use prost::Message;
use rackferry_migrator::conn::{Framed, Peer};
use rackferry_migrator::source::LastLook;
use rackferry_migrator_protocol::frame::{FrameError, Kind, Role};
use rackferry_proto::v1::{self, DiskUsage, FindingCode, Severity};
use tracing::info;

use super::judge::{self, Verdict};
use super::{
    add_digest, apart, compared, describe_all, is_nameless, nameless, not_open, of_spec,
    qualify_all,
};
use crate::host::storage::open_files::FileKey;
use crate::host::storage::version::Compared;
use crate::host::storage::{READ_WITHIN, Storage, disk_identity};
use crate::metrics::Fallback;
use crate::migration::preflight::{Preflight, blocks, ensure_unblocked, files, network_disks};
use crate::peer::{Address, Call, CallError, Purpose};
use crate::rack::Peers;
use crate::vm::{MigrationId, Vm, VmManager};

/// An agent answers within this, unless it has to read images.
const ANSWERED_WITHIN: Duration = Duration::from_secs(30);

/// Makes sure that the target of an attempt has the VM's disks. Returns what checks that they are
/// still in place. `are_whole`: the copies of its disks have no bases. Cancel safe.
pub async fn compare_disks(
    preflight: &Preflight,
    peers: &Peers,
    id: MigrationId,
    vm: &Vm,
    target: Address<'_>,
    are_whole: bool,
) -> Result<LastLook> {
    let vms = &preflight.vms;
    let backend = preflight.backends.of(vm.spec());
    let mut disks = backend.list_disks(vms, vm).await?;
    disks.retain(|disk| !are_whole || disk.usage() != DiskUsage::BaseOfCopy);
    // The target has seen zeros in its volume before this, and reads all of it afterwards.
    for disk in disks.iter().filter(|disk| disk.device && disk.usage() == DiskUsage::Copied) {
        apart::ensure_provable(vms.storage(), disk.path.as_ref()).await?;
    }
    let network = backend.list_network_disks(vms, vm, &disks).await?;
    for disk in network.iter().filter(|disk| disk.ceph.is_some() && disk.image_id.is_empty()) {
        Fallback::DisksNotCompared.report(vm.name(), format!("{}: {}", disk.label, disk.why_no_id));
    }
    // The disk may have been attached since the check, and an older target would not refuse it.
    ensure_unblocked(&network_disks::warnings(&network))?;
    let LastLook(at_written) = last_look(vms.storage().clone(), &disks).await?;
    let host = target.host;
    let (theirs, read) =
        compare(vms, peers, id, vm, target, disks.clone(), network.clone()).await?;
    if network.iter().zip(&theirs).any(|(own, theirs)| own.sample != theirs.sample) {
        let after = backend.list_network_disks(vms, vm, &disks).await?;
        if let Some(disk) = network_disks::differing(&network, &theirs, &after) {
            bail!("its network disk {} is another one at {host}: its contents differ", disk.label);
        }
    }
    let storage = vms.storage().clone();
    Ok(LastLook(Box::new(move || {
        let (written, storage, read) = (at_written(), storage.clone(), read.clone());
        let look = async move {
            written.await?;
            compared::ensure_unchanged(&storage, &read).await.map_err(|error| format!("{error:#}"))
        };
        look.boxed()
    })))
}

/// The target's QEMU opens a disk again by its path when it begins to write, and a domain's QEMU
/// when it stops, so one that is replaced while the VM is copied would be lost as well.
async fn last_look(storage: Storage, disks: &[v1::DiskPlace]) -> Result<LastLook> {
    let written = disks.iter().filter(|disk| {
        matches!(disk.usage(), DiskUsage::Written | DiskUsage::Copied) && !disk.detached
    });
    let paths: Vec<PathBuf> = written.map(|disk| disk.path.clone().into()).collect();
    let before = keys(&storage, &paths).await?;
    let look = move || unchanged(storage.clone(), paths.clone(), before.clone()).boxed();
    Ok(LastLook(Box::new(look)))
}

async fn unchanged(
    storage: Storage,
    paths: Vec<PathBuf>,
    before: Vec<Option<FileKey>>,
) -> Result<(), String> {
    let now = keys(&storage, &paths).await.map_err(|error| format!("{error:#}"))?;
    match paths.iter().zip(before.iter().zip(&now)).find(|(_, (before, now))| before != now) {
        Some((path, _)) => Err(not_open(path, None).to_string()),
        None => Ok(()),
    }
}

async fn keys(storage: &Storage, paths: &[PathBuf]) -> Result<Vec<Option<FileKey>>> {
    let keys = join_all(paths.iter().map(|path| storage.key(path))).await;
    let named = keys.into_iter().zip(paths);
    named.map(|(key, path)| key.with_context(|| path.display().to_string())).collect()
}

/// Compares the disks that a VM only reads with those of its backup's host. The backup gets copies
/// of the writable disks.
pub async fn compare_read_only(
    vms: &VmManager,
    peers: &Peers,
    id: MigrationId,
    vm: &Vm,
    backup: Address<'_>,
) -> Result<()> {
    let mut images = of_spec(vm.spec()).concat();
    images.retain(|image| image.usage == DiskUsage::Read);
    let mut disks = describe_all(vms.storage(), Some(vm), images).await?;
    qualify_all(vms, &mut disks).await?;
    compare(vms, peers, id, vm, backup, disks, Vec::new()).await.map(drop)
}

/// Gives the network disks with the samples that the other host has read, and the files of this host
/// whose contents were compared.
async fn compare(
    vms: &VmManager,
    peers: &Peers,
    id: MigrationId,
    vm: &Vm,
    to: Address<'_>,
    disks: Vec<v1::DiskPlace>,
    network: Vec<v1::NetworkDisk>,
) -> Result<(Vec<v1::NetworkDisk>, Vec<Compared>)> {
    let host = to.host;
    let paused = vm.stays_paused();
    let resumes = || format!("it is paused, and the agent of {host} would resume it: update that");
    if disks.is_empty() && network.is_empty() && !paused {
        return Ok(Default::default());
    }
    let labels = Vec::from_iter(network.iter().map(|disk| disk.label.clone()));
    let role = Role::Compare { migration_id: id.to_string() };
    let failed = || format!("its disks were not compared with those of {host}");
    let mut call = match peers.call(to, role).await {
        Err(CallError::TooOld) => {
            ensure!(!paused, resumes());
            may_go_uncompared(&disks, host)?;
            let all = Vec::from_iter(disks.into_iter().map(|disk| disk.path).chain(labels));
            let why = format!("{}: the agent of {host} is older", all.join(", "));
            Fallback::DisksNotCompared.report(vm.name(), why);
            return Ok(Default::default());
        }
        call => call.with_context(failed)?,
    };
    let unproved = disks.iter().find(|disk| is_nameless(disk)).map(nameless);
    // The target reads all of a volume before it takes a copy into that.
    let has_volume = disks.iter().any(|disk| disk.device && disk.usage() == DiskUsage::Copied);
    let limit = if has_volume { READ_WITHIN + ANSWERED_WITHIN } else { ANSWERED_WITHIN };
    let answer = ask(&mut call, disks, network, paused, limit).await.with_context(failed)?;
    if answer.network_disks.len() < labels.len() {
        let why = format!("{}: the agent of {host} is older", labels.join(", "));
        Fallback::DisksNotCompared.report(vm.name(), why);
    }
    ensure!(answer.paused == paused, resumes());
    let theirs = answer.network_disks.clone();
    let mut open = accepted(answer, host)?;
    let mut read = Vec::new();
    // One that was replaced under its QEMU has no inode, and its path is not read.
    for disk in open.iter().filter(|disk| disk.inode != 0) {
        read.push(Compared::note(vms.storage(), disk.path.as_ref(), disk).await?);
    }
    if !open.is_empty() {
        info!(%id, images = open.len(), "the contents of images are compared");
        let digests = join_all(open.iter_mut().map(|disk| add_digest(vms.storage(), disk))).await;
        digests.into_iter().collect::<Result<()>>()?;
        let answer = ask(&mut call, open, Vec::new(), paused, READ_WITHIN + ANSWERED_WITHIN).await;
        let open = accepted(answer.with_context(failed)?, host)?;
        ensure!(open.is_empty(), "{}: it has not read them in time", failed());
    }
    if let Some(why) = unproved {
        Fallback::DisksNotCompared.report(vm.name(), why);
    }
    Ok((theirs, read))
}

/// An earlier agent would make an overlay without its base, and would not judge volumes.
fn may_go_uncompared(disks: &[v1::DiskPlace], host: &str) -> Result<()> {
    let is_new =
        |disk: &&v1::DiskPlace| !disk.pool.is_empty() || disk.usage() == DiskUsage::BaseOfCopy;
    match disks.iter().find(is_new) {
        Some(disk) => bail!("the agent of {host} is too old for the disk {}: update it", disk.path),
        None => Ok(()),
    }
}

async fn ask(
    call: &mut Call,
    disks: Vec<v1::DiskPlace>,
    network_disks: Vec<v1::NetworkDisk>,
    paused: bool,
    limit: Duration,
) -> Result<v1::CheckReport> {
    let question =
        v1::CheckTarget { disks: disks.clone(), network_disks, paused, ..Default::default() };
    let answer = call.ask(Kind::Compare, &question.encode_to_vec(), limit).await?;
    let answer = v1::CheckReport::decode(&answer[..])?;
    // Else it could have the digest of any file of this host.
    ensure!(answer.disks.iter().all(|disk| disks.contains(disk)), "it asks for other images");
    Ok(answer)
}

/// The images whose contents decide.
fn accepted(answer: v1::CheckReport, host: &str) -> Result<Vec<v1::DiskPlace>> {
    match answer.findings.iter().find(|finding| finding.severity() != Severity::Warns) {
        Some(v1::Finding { cause, fix, .. }) => bail!("at the target {host}: {cause}: {fix}"),
        None => Ok(answer.disks),
    }
}

/// Answers the source of a VM that is expected.
pub async fn answer(
    preflight: &Preflight,
    peers: &Peers,
    id: MigrationId,
    peer: &Peer,
    framed: Framed,
) -> Result<(), CallError> {
    let vms = &preflight.vms;
    // Also a caller that is not expected is greeted: without TLS it would take a hang-up for an
    // earlier agent's.
    let mut call = peers.accept(framed).await?;
    let mut open = Vec::<PathBuf>::new();
    for limit in [ANSWERED_WITHIN, READ_WITHIN + ANSWERED_WITHIN] {
        // Both hosts read their images at the same time. What fails here fails again in the
        // verdict.
        let read = join_all(open.iter().map(|path| vms.storage().digest(path)));
        let (payload, _) = tokio::join!(call.receive(Kind::Compare, limit), read);
        let question = v1::CheckTarget::decode(&payload?[..]);
        let mut question = question.map_err(|_| FrameError::Unexpected { got: Kind::Compare })?;
        let name = peers.expected().get(Purpose::Setup, id, peer);
        let Some(vm) = name.and_then(|name| vms.get(&name).ok()) else {
            return call.refuse("it does not expect the VM").await;
        };
        // The second question has the images of the first answer, in their order.
        let read = open.iter().cloned().zip(&question.disks).collect();
        if let Err(error) = Box::pin(compared::note(vms.storage(), &vm, read)).await {
            return call.refuse(&format!("{error:#}")).await;
        }
        let verdicts =
            join_all(question.disks.iter().map(|disk| verdict(preflight, &vm, disk))).await;
        let mut report = v1::CheckReport { paused: question.paused, ..Default::default() };
        if question.paused
            && let Err(error) = vm.note_paused().await
        {
            return call.refuse(&error.to_string()).await;
        }
        let xml = match question.network_disks.is_empty() {
            true => Ok(String::new()),
            false => preflight.backends.of(vm.spec()).arriving_xml(&vm).await,
        };
        let xml = match xml {
            Ok(xml) => xml,
            Err(error) => return call.refuse(&format!("{error:#}")).await,
        };
        let strictness = preflight.strictness();
        for finding in
            preflight.compare_network_disks(&xml, &mut question.network_disks, strictness).await
        {
            if finding.severity() == Severity::Warns {
                Fallback::DisksNotCompared.report(vm.name(), &finding.cause);
            }
            report.findings.push(finding);
        }
        if !question.network_disks.is_empty() {
            report.findings.extend(strictness.refusals(&xml, &question.network_disks));
        }
        // Their return shows that this agent compares them.
        report.network_disks = question.network_disks;
        open.clear();
        for (disk, verdict) in question.disks.into_iter().zip(verdicts) {
            match verdict {
                Verdict::Same => {}
                Verdict::Open(path) => {
                    open.push(path);
                    report.disks.push(disk);
                }
                Verdict::Missing(finding) | Verdict::Refused(finding) => {
                    report.findings.push(finding);
                }
            }
        }
        call.send(Kind::Compare, &report.encode_to_vec()).await?;
        if open.is_empty() || report.findings.iter().any(|one| one.severity() != Severity::Warns) {
            break;
        }
    }
    Ok(())
}

/// In the place of a disk that is copied there must be the file that was made for it, or a blank
/// volume.
async fn verdict(preflight: &Preflight, vm: &Vm, disk: &v1::DiskPlace) -> Verdict {
    let vms = &preflight.vms;
    let mut is_copied = disk.usage() == DiskUsage::Copied && !disk.device;
    // A backup takes no copy into a volume, so it needs the same one.
    if disk.usage() == DiskUsage::Copied && disk.device && !vm.status().standing.is_backup() {
        let found = preflight.backends.of(vm.spec()).check_volume(vms, disk, Some(vm)).await;
        return found.map_or(Verdict::Same, Verdict::Refused);
    }
    // A backup has compared a shared image before it mounted its copy there.
    if disk.usage() == DiskUsage::Written
        && vm.status().standing.is_backup()
        && let Ok(path) = judge::locate(vms, disk).await
        && let Ok(Some(note)) = vms.replica_note(vm.name())
    {
        if note.is_shared(&path) {
            return Verdict::Same;
        }
        // It copies all local disks.
        is_copied = !disk.device && !disk.detached && !disk_identity::is_shared(disk);
    }
    if !is_copied {
        let optional = vm.driver().optional_media();
        return judge::verdict(vms, disk, optional, READ_WITHIN).await;
    }
    let path = match judge::locate(vms, disk).await {
        Ok(path) => path,
        Err(verdict) => return verdict,
    };
    let copies = vm.dir().copies();
    let is_made = move |path: &std::path::Path| Ok(copies.find(path)?.is_some());
    match vms.storage().ask_within(ANSWERED_WITHIN, &path, is_made).await {
        Ok(true) => Verdict::Same,
        Ok(false) => {
            let cause = format!("{} is not the file that was made for the copy", path.display());
            let fix = "check the mounts and local_disks of both hosts";
            Verdict::Refused(blocks(FindingCode::File, cause, fix))
        }
        Err(error) => Verdict::Refused(files::out_of_reach(&path, &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_agent_gets_only_disks_that_it_knows() {
        let disk = |usage: DiskUsage, pool: &str| v1::DiskPlace {
            usage: usage.into(),
            pool: pool.to_owned(),
            ..Default::default()
        };
        let may = |disk| may_go_uncompared(&[disk], "b1").is_ok();
        assert!(may(disk(DiskUsage::Written, "")) && may(disk(DiskUsage::Copied, "")));
        assert!(!may(disk(DiskUsage::Written, "vms")) && !may(disk(DiskUsage::BaseOfCopy, "")));
    }

    #[tokio::test]
    async fn a_disk_that_is_replaced_during_the_copy_is_found() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.img");
        let copy = folder.path().join("copy");
        for usage in [DiskUsage::Written, DiskUsage::Copied] {
            std::fs::write(&path, "").unwrap();
            let name = path.display().to_string();
            let usage = usage.into();
            let disks = [v1::DiskPlace { path: name, usage, ..Default::default() }];
            let LastLook(look) = last_look(Storage::default(), &disks).await.unwrap();
            std::fs::write(&path, "more").unwrap();
            look().await.unwrap();
            std::fs::copy(&path, &copy).unwrap();
            std::fs::rename(&copy, &path).unwrap();
            assert!(look().await.unwrap_err().contains("a.img is not the file"));
        }
    }
}
