//! The network disks of a domain as its source lists them: with the IDs of those at Ceph, and with the
//! servers, serial numbers and contents of the others. Its target [compares](super::comparison) these.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use rackferry_libvirt::disks::{Drive, Remote, Source, drives};
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::wire::{Domain, call};
use rackferry_proto::v1::{self, CephImage, DiskServer, NetworkDisk};
use tokio::time::timeout;
use tracing::warn;

use super::answers::Answers;
use super::ceph::{self, Found};
use super::contents::Contents;
use super::{opening, reused_names, servers};
use crate::host::storage::Storage;
use crate::host::storage::network::iscsi;
use crate::libvirt::{Libvirt, spec};
use crate::metrics::Fallback;
use crate::migration::preflight::network_disks::{in_arguments, in_headers};
use crate::vm::Vm;

/// An iSCSI unit names its serial number within this, and libvirt the size of a disk.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);

static SERIALS: Answers<Result<String, String>> = Answers::new();
static CONTENTS: Answers<Result<Contents, String>> = Answers::new();
static IMAGES: Answers<Found> = Answers::new();
static SNAPSHOTS: Answers<Result<u64, String>> = Answers::new();
static ADDRESSES: Answers<Result<Vec<String>, String>> = Answers::new();

/// Those that `xml` names. `run`: if earlier answers for this run of the domain will do.
pub async fn list(libvirt: &Libvirt, xml: &str, run: Option<&Domain>) -> Result<Vec<NetworkDisk>> {
    let all = opening::images(xml)?.into_iter().map(|remote| describe(libvirt, remote, run));
    join_all(all).await.into_iter().collect()
}

/// Those of a running domain, for a move that is to follow at once.
pub async fn of_running(
    libvirt: &Libvirt,
    vm: &Vm,
    domain: &Domain,
    xml: &str,
) -> Result<Vec<NetworkDisk>> {
    let mut disks = list(libvirt, xml, None).await?;
    add_contents(libvirt, xml, &mut disks, true).await?;
    let images = opening::images(xml)?;
    let others = images.iter().zip(&mut disks).filter(|(_, disk)| disk.image_id.is_empty());
    let all = others.map(|(image, disk)| async move {
        disk.replaced = has_shrunk(libvirt, domain, image, disk).await.unwrap_or_else(|why| {
            Fallback::DisksNotCompared.report(&domain.name, format!("{image}: {why:#}"));
            false
        });
    });
    join_all(all).await;
    let ids = images.iter().zip(&disks).map(|(image, disk)| (image, disk.image_id.clone()));
    let ids = Vec::from_iter(ids.filter(|(_, id)| !id.is_empty()));
    let replaced = reused_names::replaced(libvirt, vm, &ids).await?;
    for (image, disk) in images.iter().zip(&mut disks) {
        disk.replaced |= replaced.contains(&image);
    }
    Ok(disks)
}

/// Those that matter, and that a domain which runs by the XML `live` gets only at its `next` start.
pub async fn only_defined(libvirt: &Libvirt, live: &str, next: &str) -> Result<Vec<NetworkDisk>> {
    let live = opening::images(live)?;
    let place = |it: &Remote| {
        let Remote { protocol, name, snapshot, servers, socket, config, .. } = it.clone();
        (protocol, name, snapshot, servers, socket, config)
    };
    let is_new =
        |image: &Remote| image.matters() && live.iter().all(|it| place(it) != place(image));
    let all = opening::images(next)?.into_iter().filter(is_new).map(|image| {
        let part = format!("{} of its definition", image.part);
        describe(libvirt, Remote { part, ..image }, None)
    });
    join_all(all).await.into_iter().collect()
}

/// Whether the name of a disk now leads to a smaller image than its guest sees.
async fn has_shrunk(
    libvirt: &Libvirt,
    domain: &Domain,
    image: &Remote,
    disk: &NetworkDisk,
) -> Result<bool> {
    // Only a disk itself has a name of one word. A guest sees no more than a raw image has.
    if disk.bytes == 0 || image.part.contains(' ') || image.format != "raw" {
        return Ok(false);
    }
    let seen =
        async { libvirt.connect().await?.call(call::storage::capacity(domain, &image.part)).await };
    Ok(disk.bytes < timeout(ANSWERED_WITHIN, seen).await??)
}

/// Reads those without an ID. `disks` is what [`list`] has made of `xml`.
async fn add_contents(
    libvirt: &Libvirt,
    xml: &str,
    disks: &mut [NetworkDisk],
    is_running: bool,
) -> Result<()> {
    // Another domain may write to such a disk.
    let is_shared = xml.contains("<shareable");
    let images = opening::images(xml)?;
    let all = images.iter().zip(disks).map(|(image, disk)| async move {
        if !disk.image_id.is_empty() || disk.host_relative {
            return;
        }
        match Contents::read(libvirt, xml, image).await {
            Ok(Contents { bytes, sample }) => (disk.bytes, disk.sample) = (bytes, sample),
            Err(why) => disk.why_no_id += &format!("; its contents were not read: {why:#}"),
        }
        disk.still = !(is_shared || (is_running && image.is_written));
    });
    join_all(all).await;
    Ok(())
}

/// Adds what a restart can still compare of those that are not at Ceph: the size of each disk and
/// base, and the sample of a base. `disks` is what [`list`] has made of `xml`.
async fn add_lasting(
    libvirt: &Libvirt,
    xml: &str,
    disks: &mut [NetworkDisk],
    run: &Domain,
) -> Result<()> {
    let images = opening::images(xml)?;
    let all = images.iter().zip(disks).map(|(image, disk)| async move {
        if disk.ceph.is_some() || disk.host_relative || !image.matters() {
            return;
        }
        let read =
            async { Contents::read(libvirt, xml, image).await.map_err(|why| format!("{why:#}")) };
        let outlasts = |old: &Result<_, _>, new: &Result<_, _>| old.is_ok() && new.is_err();
        match CONTENTS.get(Some(run), format!("{image:?}"), Box::pin(read), outlasts).await {
            Ok(Contents { bytes, sample }) if image.is_base => {
                (disk.bytes, disk.sample, disk.still) = (bytes, sample, true);
            }
            Ok(Contents { bytes, .. }) => disk.bytes = bytes,
            Err(why) => disk.why_no_id += &format!("; its contents were not read: {why}"),
        }
    });
    join_all(all).await;
    Ok(())
}

pub(super) async fn serial(libvirt: &Libvirt, unit: &Remote) -> Result<String, String> {
    let asked = async { iscsi::serial(unit, &libvirt.login(unit).await?.0).await };
    let answer = timeout(ANSWERED_WITHIN, asked).await.map_err(anyhow::Error::from).flatten();
    answer.map_err(|error| format!("{error:#}"))
}

async fn describe(libvirt: &Libvirt, remote: Remote, run: Option<&Domain>) -> Result<NetworkDisk> {
    let mut disk = NetworkDisk { label: remote.to_string(), ..Default::default() };
    if remote.protocol == "rbd" {
        let (found, monitors) =
            tokio::join!(identify(libvirt, &remote, run), locate_all(&remote, run));
        disk.servers = monitors?;
        match found {
            (Found::Image(id), snapshot) => (disk.image_id, disk.snapshot_id) = (id, snapshot),
            (Found::Absent(why) | Found::NoSecret(why) | Found::Unknown(why), _) => {
                disk.why_no_id = why;
            }
        }
        disk.ceph = Some(at_ceph(remote));
        return Ok(disk);
    }
    disk.why_no_id = "its storage has no ID that tells it from a copy".to_owned();
    if remote.matters() && remote.is_host_relative() {
        disk.host_relative = true;
    } else if remote.matters() {
        disk.servers = locate_all(&remote, run).await?;
        disk.host_relative = disk.servers.iter().any(servers::is_host_relative);
    }
    if remote.protocol == "iscsi" && !disk.host_relative && !remote.servers.is_empty() {
        let outlasts = |old: &Result<_, _>, new: &Result<_, _>| old.is_ok() && new.is_err();
        match SERIALS.get(run, format!("{remote:?}"), serial(libvirt, &remote), outlasts).await {
            Ok(serial) => disk.serial = serial,
            Err(why) => disk.why_no_id += &format!("; its serial number is unknown: {why}"),
        }
    }
    Ok(disk)
}

/// What the name of an image at Ceph leads to, with the ID of the snapshot if it is a base that has one.
pub(super) async fn identify(
    libvirt: &Libvirt,
    remote: &Remote,
    run: Option<&Domain>,
) -> (Found, u64) {
    let image = at_ceph(remote.clone());
    let outlasts = |old: &Found, new: &Found| {
        matches!((old, new), (Found::Image(_), Found::NoSecret(_) | Found::Unknown(_)))
    };
    let found = IMAGES.get(run, format!("{image:?}"), ceph::find(libvirt, &image), outlasts).await;
    if !remote.is_base || remote.snapshot.is_empty() || !matches!(found, Found::Image(_)) {
        return (found, 0);
    }
    let find = async { ceph::snapshot_id(libvirt, remote).await.map_err(|why| format!("{why:#}")) };
    let question = format!("{found:?} {}", remote.snapshot);
    match SNAPSHOTS.get(run, question, Box::pin(find), |old, new| old.is_ok() && new.is_err()).await
    {
        Ok(snapshot) => (found, snapshot),
        Err(why) => (Found::Unknown(why), 0),
    }
}

async fn locate_all(remote: &Remote, run: Option<&Domain>) -> Result<Vec<DiskServer>> {
    let all = remote.servers.iter().map(|it| locate(servers::without_port(it), run));
    join_all(all).await.into_iter().collect()
}

async fn locate(name: &str, run: Option<&Domain>) -> Result<DiskServer> {
    let find = async { servers::resolve(name).await.map_err(|error| error.to_string()) };
    let found = ADDRESSES.get(run, name.to_owned(), find, |old, new| old.is_ok() && new.is_err());
    // Each target refuses a server without addresses.
    let addresses = found.await.unwrap_or_else(|why| {
        warn!(server = name, why, "the server of a network disk is not found");
        Vec::new()
    });
    let own_addresses = servers::own(&addresses)?;
    Ok(DiskServer { name: name.to_owned(), addresses, own_addresses })
}

/// All that a boot by this definition would open. It may leave bases to the headers of its images.
pub async fn of_definition(
    libvirt: &Libvirt,
    storage: &Storage,
    v1::Definition { xml, disks, .. }: &v1::Definition,
    run: Option<&Domain>,
) -> Result<Vec<NetworkDisk>> {
    let mut all = list(libvirt, xml, run).await?;
    match run {
        Some(run) => add_lasting(libvirt, xml, &mut all, run).await?,
        None => add_contents(libvirt, xml, &mut all, false).await?,
    }
    let named = Description { name: "any".to_owned(), ..Description::read(xml)? };
    all.extend(in_arguments(&spec(&named, |_| false)?));
    let listed = with_network_base(xml)?;
    let mut files = disks.clone();
    files.retain(|file| !listed.iter().any(|it| it == Path::new(&file.path)));
    all.extend(in_headers(storage, &files).await);
    Ok(all)
}

/// The files for which the XML itself names a base on a server.
fn with_network_base(xml: &str) -> Result<Vec<PathBuf>> {
    let last_file = |drive: Drive| {
        let bases = drive.bases?;
        let remote = bases.iter().position(|base| base.source.is_none())?;
        match remote.checked_sub(1).map_or(Some(drive.source), |at| bases[at].source.clone())? {
            Source::Path(path) => Some(path),
            Source::Volume(_) => None,
        }
    };
    Ok(drives(xml)?.into_iter().filter_map(last_file).collect())
}

fn at_ceph(remote: Remote) -> CephImage {
    let Remote { name, servers: monitors, config, user, secret_uuid, secret_usage, .. } = remote;
    CephImage { name, monitors, config, user, secret_uuid, secret_usage }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_of_one_disk_does_not_stand_for_that_of_another() {
        let disk = |file: &str, base: &str| {
            format!("<disk><source file='{file}'/>{base}<target dev='vd{}'/></disk>", &file[1..])
        };
        let remote =
            "<backingStore><format type='raw'/><source protocol='nbd' name='base'/></backingStore>";
        let file = format!(
            "<backingStore><format type='qcow2'/><source file='/middle'/>{remote}</backingStore>"
        );
        let disks = [disk("/a", remote), disk("/b", ""), disk("/c", &file)].concat();
        let xml = format!("<domain><devices>{disks}</devices></domain>");
        assert_eq!(with_network_base(&xml).unwrap(), ["/a", "/middle"].map(PathBuf::from));
    }

    #[tokio::test]
    async fn a_disk_that_only_the_definition_has_is_listed_if_it_matters() {
        let disk = |host: &str, more: &str| {
            format!(
                "<disk><source protocol='nbd'><host name='{host}'/></source>{more}<target dev='vda'/></disk>"
            )
        };
        let domain = |disk: String| format!("<domain><devices>{disk}</devices></domain>");
        let live = domain(disk("203.0.113.7", ""));
        for (next, expected) in [
            (disk("203.0.113.7", ""), None),
            (disk("203.0.113.8", "<readonly/>"), None),
            (disk("203.0.113.8", ""), Some("vda of its definition (nbd)")),
        ] {
            let found = only_defined(&Libvirt::default(), &live, &domain(next)).await.unwrap();
            assert_eq!(found.first().map(|it| it.label.as_str()), expected);
        }
    }

    #[tokio::test]
    async fn a_restart_is_told_the_size_of_a_disk_and_the_sample_of_its_base() {
        let xml = "<domain><devices><disk><source protocol='nbd' name='top'/><backingStore>
            <source protocol='nbd' name='base'/></backingStore><target dev='vda'/></disk>
            </devices></domain>";
        let run = Domain { name: "saved".into(), uuid: [7; 16], id: 1 };
        // These earlier answers stand in for a server.
        for image in opening::images(xml).unwrap() {
            let read = async { Ok(Contents { bytes: 8, sample: vec![1] }) };
            CONTENTS.get(Some(&run), format!("{image:?}"), read, |_, _| false).await.unwrap();
        }
        let mut disks = [NetworkDisk::default(), NetworkDisk::default()];
        add_lasting(&Libvirt::default(), xml, &mut disks, &run).await.unwrap();
        let told = disks.map(|it| (it.bytes, it.sample.len(), it.still));
        assert_eq!(told, [(8, 0, false), (8, 1, true)]);
    }
}
