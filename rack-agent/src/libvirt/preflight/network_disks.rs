//! The network disks of a domain: its source lists them, with the IDs of those at Ceph, and with the
//! servers, serial numbers and contents of the others. Its target compares these.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::join_all;
use parking_lot::Mutex;
use rackferry_libvirt::disks::{Remote, remotes};
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::wire::{Domain, call};
use rackferry_proto::v1::{self, CephImage, DiskServer, FindingCode, NetworkDisk};
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::ceph::{self, Found};
use super::contents::Contents;
use super::{opening, reused_names, servers};
use crate::host::storage::Storage;
use crate::host::storage::network::iscsi;
use crate::libvirt::{Libvirt, spec};
use crate::metrics::Fallback;
use crate::migration::preflight::blocks;
use crate::migration::preflight::network_disks::{
    host_relative, in_arguments, in_headers, not_compared,
};
use crate::vm::Vm;

/// What a restart needs is read every 30 s, but Ceph and name servers are asked again only after this time.
const ASKED_AGAIN: Duration = Duration::from_secs(120);
/// An answer that nobody has renewed for so long is of a domain that has ended or left.
const FORGOTTEN: Duration = Duration::from_secs(3600);
/// An iSCSI unit names its serial number within this, and libvirt the size of a disk.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);

static SERIALS: Answers<Result<String, String>> = Answers(Mutex::new(BTreeMap::new()));
static CONTENTS: Answers<Result<Contents, String>> = Answers(Mutex::new(BTreeMap::new()));
static IMAGES: Answers<Found> = Answers(Mutex::new(BTreeMap::new()));
static ADDRESSES: Answers<Result<Vec<String>, String>> = Answers(Mutex::new(BTreeMap::new()));

/// The last answers of one kind, by the run of a domain and the question. Held for look-ups only.
struct Answers<T>(Mutex<BTreeMap<String, (Instant, T)>>);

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
    let ids = &Vec::from_iter(disks.iter().map(|disk| disk.image_id.clone()));
    let all = images.iter().zip(&mut disks).map(|(image, disk)| async move {
        if disk.image_id.is_empty() {
            disk.replaced = has_shrunk(libvirt, domain, image, disk).await.unwrap_or_else(|why| {
                Fallback::DisksNotCompared.report(&domain.name, format!("{image}: {why:#}"));
                false
            });
            return Ok(());
        }
        let qemu = vm.process().context("its QEMU is not known")?;
        let times = reused_names::times_open(libvirt, qemu, image).await;
        // QEMU opens an image once for each disk that has it.
        let named = ids.iter().filter(|id| **id == disk.image_id).count();
        disk.replaced = times.with_context(|| format!("the watchers of {image}"))? < named;
        if image.is_base && !image.snapshot.is_empty() && !disk.replaced {
            reused_names::refuse_other_snapshot(libvirt, qemu, image).await?;
        }
        anyhow::Ok(())
    });
    join_all(all).await.into_iter().collect::<Result<()>>()?;
    let by_id = BTreeMap::from_iter(ids.iter().zip(&images).filter(|(id, _)| !id.is_empty()));
    if let Some(qemu) = vm.process() {
        reused_names::refuse_swap(libvirt, qemu, &Vec::from_iter(by_id.into_values())).await?;
    }
    Ok(disks)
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
        if disk.ceph.is_some() || disk.host_relative || !matters(image) {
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

/// A guest loses no writes on another CD-ROM.
pub(super) fn matters(image: &Remote) -> bool {
    image.is_written || image.is_base
}

async fn serial(libvirt: &Libvirt, unit: &Remote) -> Result<String, String> {
    let asked = async { iscsi::serial(unit, &libvirt.login(unit).await?.0).await };
    let answer = timeout(ANSWERED_WITHIN, asked).await.map_err(anyhow::Error::from).flatten();
    answer.map_err(|error| format!("{error:#}"))
}

async fn describe(libvirt: &Libvirt, remote: Remote, run: Option<&Domain>) -> Result<NetworkDisk> {
    let mut disk = NetworkDisk { label: remote.to_string(), ..Default::default() };
    if remote.protocol == "rbd" {
        let image = at_ceph(remote.clone());
        let find = ceph::find(libvirt, &image);
        let outlasts =
            |old: &Found, new: &Found| matches!((old, new), (Found::Image(_), Found::Unknown(_)));
        let found = IMAGES.get(run, format!("{image:?}"), find, outlasts);
        let (found, monitors) = tokio::join!(found, locate_all(&remote, run));
        disk.servers = monitors?;
        match found {
            Found::Image(id) => disk.image_id = id,
            Found::Nothing(why) | Found::Unknown(why) => disk.why_no_id = why,
        }
        disk.ceph = Some(image);
        return Ok(disk);
    }
    disk.why_no_id = "its storage has no ID that tells it from a copy".to_owned();
    if matters(&remote) && remote.is_host_relative() {
        disk.host_relative = true;
    } else if matters(&remote) {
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
    let bases = remotes(xml)?.iter().filter(|remote| remote.is_base).count();
    let in_headers = in_headers(storage, disks).await;
    if in_headers.len() > bases {
        all.extend(in_headers);
    }
    Ok(all)
}

fn at_ceph(remote: Remote) -> CephImage {
    let Remote { name, servers: monitors, config, user, secret_uuid, secret_usage, .. } = remote;
    CephImage { name, monitors, config, user, secret_uuid, secret_usage }
}

impl<T: Clone> Answers<T> {
    /// A known answer `outlasts` a server that falls silent, so that a restart can still compare it.
    async fn get(
        &self,
        run: Option<&Domain>,
        question: String,
        find: impl Future<Output = T>,
        outlasts: fn(&T, &T) -> bool,
    ) -> T {
        let Some(run) = run else { return find.await };
        let key = format!("{run:?} {question}");
        let before = self.0.lock().get(&key).cloned();
        let found = match before {
            Some((at, found)) if at.elapsed() < ASKED_AGAIN => return found,
            before => {
                let new = find.await;
                before.map(|(_, old)| old).filter(|old| outlasts(old, &new)).unwrap_or(new)
            }
        };
        let mut answers = self.0.lock();
        answers.retain(|_, (at, _)| at.elapsed() < FORGOTTEN);
        answers.insert(key, (Instant::now(), found.clone()));
        found
    }
}

/// What this host has against the disks of the domain that `xml` describes. Each disk gets the sample
/// that is read here.
pub async fn compare(libvirt: &Libvirt, xml: &str, disks: &mut [NetworkDisk]) -> Vec<v1::Finding> {
    // Other checks report an XML that is not understood.
    let images = &opening::images(xml).unwrap_or_default();
    let all = disks.iter_mut().map(|disk| async move {
        // Two bases may have one label, on two servers.
        let named = Vec::from_iter(images.iter().filter(|it| it.to_string() == disk.label));
        let needs_proof = named.iter().any(|it| matters(it)) && !libvirt.settings.same_ceph;
        match &disk.ceph {
            Some(image) if !disk.image_id.is_empty() => {
                let here = ceph::find(libvirt, image).await;
                if let Found::Unknown(why) = &here
                    && needs_proof
                    && let Some(refusal) = other_ceph(disk, why).await
                {
                    return Some(refusal);
                }
                return verdict(disk, here);
            }
            Some(_) if !needs_proof => {}
            Some(_) => {
                if let Some(refusal) = other_ceph(disk, &disk.why_no_id).await {
                    return Some(refusal);
                }
            }
            None => {
                if let Some(refusal) = other_server(disk).await {
                    return Some(refusal);
                }
            }
        }
        let [image] = named[..] else { return None };
        match difference(libvirt, xml, image, disk).await {
            Ok(None) => None,
            Ok(Some(why)) => {
                let cause = format!("its network disk {} is another one here: {why}", disk.label);
                let fix = "let this host reach the VM's own disk, or choose another target";
                Some(blocks(FindingCode::File, cause, fix))
            }
            Err(why) => Some(not_compared(disk, &format!("{why:#}"))),
        }
    });
    join_all(all).await.into_iter().flatten().collect()
}

/// How this host's disk of that name proves to be another one, if it does.
async fn difference(
    libvirt: &Libvirt,
    xml: &str,
    image: &Remote,
    told: &mut NetworkDisk,
) -> Result<Option<String>> {
    let mut unasked = Ok(None);
    if !told.serial.is_empty() {
        match serial(libvirt, image).await {
            Ok(here) if here == told.serial => {}
            Ok(here) => {
                return Ok(Some(format!("its serial number is {here}, not {}", told.serial)));
            }
            Err(why) => unasked = Err(anyhow::Error::msg(why)),
        }
    }
    if told.bytes == 0 {
        return unasked;
    }
    let here = Contents::read(libvirt, xml, image).await?;
    let found = here.difference(told);
    told.sample = here.sample;
    if found.is_some() { Ok(found) } else { unasked }
}

async fn other_server(disk: &NetworkDisk) -> Option<v1::Finding> {
    if let Some(refusal) = host_relative(disk) {
        return Some(refusal);
    }
    let why = doubt(&disk.servers).await?;
    let cause = format!("its network disk {} may be on another server here: {why}", disk.label);
    let fix =
        "let the server's name lead to the same machine on all hosts, or choose another target";
    Some(blocks(FindingCode::File, cause, fix))
}

/// Refuses an image whose IDs cannot be compared, unless both hosts find the same monitors.
async fn other_ceph(disk: &NetworkDisk, why_no_id: &str) -> Option<v1::Finding> {
    let why = match disk.servers.is_empty() {
        true => "each host takes the monitors from its own ceph.conf".to_owned(),
        false => doubt(&disk.servers).await?,
    };
    let cause = format!(
        "its network disk {} may be at another Ceph here: {why}, and its ID is unknown: {why_no_id}",
        disk.label
    );
    let fix = "give both hosts the program rbd and a secret that is not private; or, if all hosts \
               reach the same Ceph, set libvirt.same_ceph = true in this host's agent.toml";
    Some(blocks(FindingCode::File, cause, fix))
}

async fn doubt(all: &[DiskServer]) -> Option<String> {
    join_all(all.iter().map(servers::doubt)).await.into_iter().flatten().next()
}

fn verdict(disk: &NetworkDisk, here: Found) -> Option<v1::Finding> {
    let NetworkDisk { label, image_id, .. } = disk;
    let cause = match here {
        Found::Image(id) if id == *image_id => return None,
        Found::Unknown(why) => return Some(not_compared(disk, &why)),
        Found::Image(id) => {
            format!("its network disk {label} is another image here: {id}, not {image_id}")
        }
        Found::Nothing(why) => format!("its network disk {label} cannot be opened here: {why}"),
    };
    let fix =
        "give this host the ceph.conf and the secret of the VM's Ceph, or choose another target";
    Some(blocks(FindingCode::File, cause, fix))
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1::Severity::{Blocks, Warns};

    use super::*;
    use crate::config::LibvirtSettings;
    use crate::migration::preflight::network_disks::warnings;

    #[test]
    fn only_the_same_id_passes_in_silence() {
        let disk = NetworkDisk { image_id: "a".into(), ..Default::default() };
        for (here, expected) in [
            (Found::Image("a".into()), None),
            (Found::Image("b".into()), Some(Blocks)),
            (Found::Nothing("no secret".into()), Some(Blocks)),
            (Found::Unknown("no answer".into()), Some(Warns)),
        ] {
            assert_eq!(verdict(&disk, here.clone()).map(|it| it.severity()), expected, "{here:?}");
        }
    }

    #[tokio::test]
    async fn a_disk_without_an_id_is_named() {
        let xml =
            "<domain><devices><disk><source protocol='iscsi' name='iqn/1'/><target dev='vdb'/>
            </disk></devices></domain>";
        let mut disks = list(&Libvirt::default(), xml, None).await.unwrap();
        let [warning] = &warnings(&disks)[..] else { panic!("{disks:?}") };
        assert!(warning.cause.contains("vdb (iscsi iqn/1) is not compared"), "{warning:?}");
        assert_eq!(compare(&Libvirt::default(), xml, &mut disks).await, []);
    }

    #[tokio::test]
    async fn a_server_that_its_source_has_found_elsewhere_blocks() {
        let xml =
            "<domain><devices><disk><source protocol='nbd'><host name='203.0.113.7'/></source>
            <target dev='vdb'/></disk></devices></domain>";
        let mut disks = list(&Libvirt::default(), xml, None).await.unwrap();
        assert_eq!(disks[0].servers[0].addresses, ["203.0.113.7"]);
        disks[0].servers[0].addresses = vec!["203.0.113.8".into()];
        let found = compare(&Libvirt::default(), xml, &mut disks).await;
        assert_eq!(Vec::from_iter(found.iter().map(v1::Finding::severity)), [Blocks]);
    }

    #[tokio::test]
    async fn an_image_without_an_id_needs_the_same_monitors_or_the_operators_word() {
        let monitor = |found: &str| DiskServer {
            name: "203.0.113.7".into(),
            addresses: vec![found.into()],
            own_addresses: Vec::new(),
        };
        for (case, more, servers, same_ceph, is_refused) in [
            ("the same monitor", "", vec![monitor("203.0.113.7")], false, false),
            ("another monitor", "", vec![monitor("203.0.113.8")], false, true),
            ("only ceph.conf names it", "", Vec::new(), false, true),
            ("the operator's word", "", Vec::new(), true, false),
            ("a CD-ROM", "<readonly/>", Vec::new(), false, false),
        ] {
            let xml = format!(
                "<domain><devices><disk><source protocol='rbd' name='vms/db'/>{more}
                <target dev='vda'/></disk></devices></domain>"
            );
            let (label, ceph) = ("vda (rbd vms/db)".to_owned(), Some(CephImage::default()));
            let mut disks = [NetworkDisk { label, ceph, servers, ..Default::default() }];
            let libvirt = Libvirt::new(LibvirtSettings { same_ceph, ..Default::default() });
            let found = compare(&libvirt, &xml, &mut disks).await;
            assert_eq!(found.iter().any(|it| it.severity() == Blocks), is_refused, "{case}");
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

    #[tokio::test]
    async fn a_server_that_each_host_has_for_itself_blocks_unless_its_disk_is_only_read() {
        for (host, more, expected) in [
            ("name='localhost' port='10809'", "", Blocks),
            ("name='127.0.0.2'", "", Blocks),
            ("name='::1' port='1'", "", Blocks),
            ("transport='unix' socket='/run/nbd'", "", Blocks),
            ("name='localhost'", "<readonly/>", Warns),
            ("name='2130706433'", "", Blocks),
            ("name='169.254.2.2' port='3260'", "", Blocks),
            ("name='fe80::1'", "", Blocks),
            ("name='203.0.113.7' port='10809'", "", Warns),
            ("name='2001:db8::1'", "", Warns),
        ] {
            let xml = format!(
                "<domain><devices><disk><source protocol='nbd'><host {host}/></source>{more}
                <target dev='vdb'/></disk></devices></domain>"
            );
            let mut disks = list(&Libvirt::default(), &xml, None).await.unwrap();
            assert_eq!(warnings(&disks)[0].severity(), expected, "{host}");
            let at_target = compare(&Libvirt::default(), &xml, &mut disks).await;
            assert_eq!(at_target.len(), usize::from(expected == Blocks), "{host}");
        }
    }
}
