//! What would keep a VM on this host, as far as that is known without a target.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use futures::{StreamExt, stream};
use rackferry_libvirt::client::{Client, SOCKETS};
use rackferry_libvirt::disks::Remote;
use rackferry_libvirt::domain::{Description, Tie, nova_project};
use rackferry_libvirt::moves::{Disks, may_leave};
use rackferry_libvirt::wire::{Domain, call};
use rackferry_migrator::qmp::Accelerator;
use rackferry_model::DedupDomain;
use rackferry_model::sample::{Finding, VmSample};
use rackferry_proto::v1;
use tokio::sync::OnceCell;
use tokio::time::timeout;
use uuid::Uuid;

use super::copied::{Survey, look, users};
use super::preflight::domain::{Consent, Departure, blocked_by};
use super::{Libvirt, note_user, qemu_version, running_qemu, spec};
use crate::host::storage::Storage;
use crate::host::storage::network::Login;
use crate::migration::preflight::{crashes, disks_refused, loses_writes, warns};
use crate::vm::Toolstack;
use crate::vm::foreign::ForeignQemu;
use crate::vm::identity::uuid;

const ANSWERED_WITHIN: Duration = Duration::from_secs(20);
const BY_MANAGER: &str =
    "have Rackferry move it through its manager: see openstack.md or managers.md";
const UNCHECKED: &str = "its devices and disks were not checked";
/// libvirt serves five calls of a connection at a time.
const AT_A_TIME: usize = 4;

/// The images of a VM, and the bytes that each uses.
#[derive(Debug, Default)]
pub struct Images {
    /// Those that a migration would copy.
    pub disks: Vec<(PathBuf, u64)>,
    /// Their local bases, by their real paths: other VMs may have them too.
    pub bases: Vec<(PathBuf, u64)>,
    /// Disks and bases that are files on shared storage, by their real paths too.
    pub shared: Vec<(PathBuf, u64)>,
    /// Its network disks, as far as agents could read them.
    pub network: Vec<(Remote, Login)>,
    /// libvirt takes all of its disks for shared, as it does those in folders that the host exports.
    pub is_all_shared: bool,
}

/// The VM of each QEMU, with its findings and local disks.
pub async fn check_all(qemus: &[ForeignQemu]) -> (Vec<VmSample>, Vec<Images>) {
    let libvirt = Libvirt::without_settings();
    let storage = Storage::default();
    // Once: a frozen daemon must not cost a time-out for each domain.
    let client = OnceCell::new();
    let connect = async || {
        let client = libvirt.connect().await?;
        libvirt.find_pools(&client).await;
        Ok(client)
    };
    let check = async |qemu: &ForeignQemu| {
        let mut vm =
            VmSample { name: qemu.name.clone(), uuid: qemu.uuid.clone(), ..VmSample::default() };
        // A server of Nova shares nothing unless its project is found.
        vm.dedup_domain = (qemu.name == qemu.uuid).then(|| qemu.uuid.clone());
        let mut images = Images::default();
        if let Some(finding) = without_libvirt(qemu) {
            vm.findings.push(finding);
            return (vm, images);
        }
        let failure = match client.get_or_init(|| in_time(connect())).await {
            Ok(client) => {
                let checked =
                    in_time(domain(&libvirt, client, &storage, &mut vm, &mut images)).await;
                if checked.is_ok() {
                    let found =
                        shared_images(&libvirt, client, &storage, &vm, images.is_all_shared);
                    let found = in_time(found).await;
                    match found {
                        Ok(shared) => images.shared = shared,
                        Err(why) => vm.findings.push(warning(
                            format!("its images on shared storage are not counted: {why:#}"),
                            "assess again when its storage answers",
                        )),
                    }
                }
                checked.err().map(|error| format!("{error:#}"))
            }
            Err(error) => Some(error.to_string()),
        };
        vm.is_checked = failure.is_none();
        vm.findings.extend(failure.map(|why| {
            warning(
                format!("{UNCHECKED}: {why}"),
                "assess again when libvirt and the VM's storage answer",
            )
        }));
        (vm, images)
    };
    stream::iter(qemus).map(check).buffered(AT_A_TIME).unzip().await
}

/// The domains that are shut off, with the local disks that an evacuation would copy.
pub async fn shut_off() -> Result<Vec<(VmSample, Images)>> {
    if !SOCKETS.iter().any(|socket| Path::new(socket).exists()) {
        return Ok(Vec::new());
    }
    let libvirt = Libvirt::without_settings();
    let storage = Storage::default();
    let list = async {
        let client = libvirt.connect().await?;
        libvirt.find_pools(&client).await;
        let domains = client.call(call::list_inactive()).await?;
        anyhow::Ok((client, domains))
    };
    let (client, domains) = in_time(list).await?;
    let measure = async |domain: &Domain| {
        let name = domain.name.clone();
        let mut vm = VmSample { name, uuid: uuid(domain), is_shut_off: true, ..Default::default() };
        let mut images = Images::default();
        let measured = async {
            let xml = super::xml::live(&client, domain).await?;
            vm.dedup_domain = nova_project(&xml).map(|it| DedupDomain::of_project(&it).to_string());
            local_disks(&libvirt, &storage, domain, &mut vm, &mut images).await
        };
        let failure = in_time(measured).await.err();
        vm.findings.extend(failure.map(|why| {
            let cause = format!("its disks are not counted: {why:#}");
            warning(cause, "assess again when its disks exist and answer")
        }));
        (vm, images)
    };
    Ok(stream::iter(&domains).map(measure).buffered(AT_A_TIME).collect().await)
}

async fn in_time<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(ANSWERED_WITHIN, work).await.context("libvirt or its storage does not answer")?
}

fn without_libvirt(qemu: &ForeignQemu) -> Option<Finding> {
    if let Some(manager) = qemu.manager {
        let cause = format!("it belongs to {manager}, which alone may move it");
        return Some(warning(cause, BY_MANAGER));
    }
    let fix = "attach it to an agent (vms.md), and run rackferry check";
    (!qemu.is_domain).then(|| warning(format!("{UNCHECKED}: it is no domain of libvirt"), fix))
}

async fn domain(
    libvirt: &Libvirt,
    client: &Client,
    storage: &Storage,
    vm: &mut VmSample,
    images: &mut Images,
) -> Result<()> {
    let domain = client.call(call::lookup_by_uuid(Uuid::parse_str(&vm.uuid)?.into_bytes())).await?;
    let xml = super::xml::live(client, &domain).await?;
    if let Some(project) = nova_project(&xml) {
        vm.dedup_domain = Some(DedupDomain::of_project(&project).to_string());
    }
    let description = Description::read(&xml)?;
    note_user(&xml);
    images.network = libvirt.logins(&domain.name, &xml, |_| true).await?;
    // libvirt also knows which folders this host exports. Its refusal is reported below.
    let answer = may_leave(client, &domain, &Disks::default()).await.map(drop);
    images.is_all_shared = answer.is_ok();
    let copied = match answer {
        Ok(()) => Vec::new(),
        Err(_) => local_disks(libvirt, storage, &domain, vm, images).await?,
    };
    // Only disks that go along can change libvirt's answer.
    let consent = if copied.is_empty() { Consent::Known(answer) } else { Consent::Ask(copied) };
    let is_pool = |name: &str| libvirt.pools().iter().any(|pool| pool.name == name);
    let spec = spec(&Description { name: vm.name.clone(), ..description.clone() }, is_pool)?;
    let has_functions = !spec.devices().is_empty();
    let departure = Departure { libvirt, storage, domain: &domain, has_functions };
    let (mut findings, _) = departure.check(consent, judge).await;
    findings.extend(crashes(&spec));
    if !description.kvm {
        let version = match running_qemu::version(&domain).await {
            Some(version) => version,
            None => qemu_version(client.call(call::qemu_version()).await?),
        };
        findings.extend(
            Accelerator::Emulation.loses_writes(version).then(|| loses_writes(version, true)),
        );
    }
    vm.findings.extend(findings.into_iter().map(finding));
    Ok(())
}

/// A manager's domain can move, through its manager.
fn judge(tie: Tie) -> v1::Finding {
    if tie.is_manager {
        return warns(v1::FindingCode::QemuBlocks, tie.cause, BY_MANAGER);
    }
    blocked_by(tie)
}

fn finding(it: v1::Finding) -> Finding {
    Finding { blocks: it.severity() == v1::Severity::Blocks, cause: it.cause, fix: it.fix }
}

/// The disks that a migration would copy, by libvirt's names.
async fn local_disks(
    libvirt: &Libvirt,
    storage: &Storage,
    domain: &Domain,
    vm: &mut VmSample,
    images: &mut Images,
) -> Result<Vec<String>> {
    let survey = Survey::of_running(storage, libvirt, domain.clone()).await?;
    let obstacle = match survey.obstacle() {
        Some(obstacle) => Some(obstacle.into()),
        None => users::other(storage, libvirt, &survey, &[])
            .await
            .map_or_else(Some, |it| it.map(Into::into)),
    };
    vm.findings.extend(obstacle.as_ref().map(disks_refused).map(finding));
    let mut names = Vec::new();
    let mut folders = BTreeSet::new();
    for disk in survey.own().filter(|disk| !disk.is_detached) {
        folders.extend(disk.path.parent());
        names.push(disk.drive.name.clone());
        if obstacle.is_some() {
            continue;
        }
        match look(storage, &vm.name, disk).await {
            Ok(copy) => {
                vm.local_disk_bytes += copy.used;
                images.disks.push((disk.path.clone(), copy.used));
            }
            Err(error) => vm.findings.push(finding(disks_refused(&error))),
        }
        for (_, path) in &disk.bases {
            match local_base(libvirt, storage, path).await {
                Ok(Some(base)) => {
                    folders.extend(path.parent());
                    images.bases.push(base);
                }
                Ok(None) => {}
                Err(error) => {
                    let cause = format!("its base {} is not counted: {error:#}", path.display());
                    vm.findings.push(warning(cause, "assess again when its storage answers"));
                }
            }
        }
    }
    if obstacle.is_none() && !names.is_empty() {
        let cause = format!("it has local disks, which must be copied: {}", names.join(", "));
        let fix = format!(
            "set local_disks = {:?} under [libvirt] in agent.toml",
            Vec::from_iter(folders)
        );
        vm.findings.push(warning(cause, fix));
    }
    Ok(names)
}

/// See [`Images::shared`]. Bases come first, as most VMs have cached parts of them.
async fn shared_images(
    libvirt: &Libvirt,
    client: &Client,
    storage: &Storage,
    vm: &VmSample,
    is_all_shared: bool,
) -> Result<Vec<(PathBuf, u64)>> {
    let domain = client.call(call::lookup_by_uuid(Uuid::parse_str(&vm.uuid)?.into_bytes())).await?;
    let survey = Survey::of_running(storage, libvirt, domain).await?;
    let mut paths = Vec::new();
    for disk in survey.disks.into_iter().filter(|disk| !disk.is_detached) {
        paths.extend(disk.bases.into_iter().rev().map(|(_, path)| path));
        paths.push(disk.path);
    }
    let mut shared = Vec::new();
    for path in paths {
        let is_shared = is_all_shared || !libvirt.is_own(storage, &path).await?;
        // Agents index only files.
        if is_shared && storage.metadata(&path).await?.is_file() {
            let real = storage.real(&path).await?.context("its path leads nowhere")?;
            shared.push((real, storage.taken(&path).await?));
        }
    }
    Ok(shared)
}

/// Its real path and the bytes that it uses; none on shared storage.
async fn local_base(
    libvirt: &Libvirt,
    storage: &Storage,
    path: &Path,
) -> Result<Option<(PathBuf, u64)>> {
    if !libvirt.is_own(storage, path).await? {
        return Ok(None);
    }
    let real = storage.real(path).await?.context("its path leads nowhere")?;
    Ok(Some((real, storage.taken(path).await?)))
}

pub fn warning(cause: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding { blocks: false, cause: cause.into(), fix: fix.into() }
}
