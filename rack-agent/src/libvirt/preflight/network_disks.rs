//! The network disks of a domain: its source lists them, with the IDs of those at Ceph, and its
//! target compares these.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use parking_lot::Mutex;
use rackferry_libvirt::disks::{Remote, remotes};
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::wire::Domain;
use rackferry_proto::v1::{self, CephImage, FindingCode, NetworkDisk};
use tokio::time::Instant;

use super::ceph::{self, Found};
use crate::host::storage::Storage;
use crate::libvirt::{Libvirt, spec};
use crate::migration::preflight::blocks;
use crate::migration::preflight::network_disks::{
    ONLY_CEPH, host_relative, in_arguments, in_headers, not_compared,
};

/// What a restart needs is read every 30 s, but Ceph is asked again only after this time.
const ASKED_AGAIN: Duration = Duration::from_secs(120);
/// An answer that nobody has renewed for so long is of a domain that has ended or left.
const FORGOTTEN: Duration = Duration::from_secs(3600);

/// Ceph's last answers, by the run of a domain and the image. Held for look-ups only.
static ANSWERS: Mutex<BTreeMap<String, (Instant, Found)>> = Mutex::new(BTreeMap::new());

/// Those that `xml` names. `run`: if Ceph's earlier answers for this run of the domain will do.
pub async fn list(libvirt: &Libvirt, xml: &str, run: Option<&Domain>) -> Result<Vec<NetworkDisk>> {
    let one = async |remote: Remote| {
        let label = remote.to_string();
        // A guest loses no writes on another CD-ROM, and the IDs of Ceph decide by themselves.
        let host_relative = remote.is_host_relative()
            && (remote.is_written || remote.is_base)
            && remote.protocol != "rbd";
        let ceph = (remote.protocol == "rbd").then(|| at_ceph(remote));
        let found = match (&ceph, run) {
            (Some(image), Some(domain)) => remembered(libvirt, image, domain).await,
            (Some(image), None) => ceph::find(libvirt, image).await,
            (None, _) => Found::Unknown(ONLY_CEPH.to_owned()),
        };
        let disk = NetworkDisk { label, ceph, host_relative, ..Default::default() };
        match found {
            Found::Image(image_id) => NetworkDisk { image_id, ..disk },
            Found::Nothing(why_no_id) | Found::Unknown(why_no_id) => {
                NetworkDisk { why_no_id, ..disk }
            }
        }
    };
    Ok(join_all(remotes(xml)?.into_iter().map(one)).await)
}

/// All that a boot by this definition would open. It may leave bases to the headers of its images.
pub async fn of_definition(
    libvirt: &Libvirt,
    storage: &Storage,
    v1::Definition { xml, disks, .. }: &v1::Definition,
    run: Option<&Domain>,
) -> Result<Vec<NetworkDisk>> {
    let mut all = list(libvirt, xml, run).await?;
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

/// A known ID outlasts a Ceph that does not answer, so that a restart can still compare it.
async fn remembered(libvirt: &Libvirt, image: &CephImage, run: &Domain) -> Found {
    let key = format!("{run:?} {image:?}");
    let before = ANSWERS.lock().get(&key).cloned();
    let found = match before {
        Some((at, found)) if at.elapsed() < ASKED_AGAIN => return found,
        before => match (ceph::find(libvirt, image).await, before) {
            (Found::Unknown(_), Some((_, known @ Found::Image(_)))) | (known, _) => known,
        },
    };
    let mut answers = ANSWERS.lock();
    answers.retain(|_, (at, _)| at.elapsed() < FORGOTTEN);
    answers.insert(key, (Instant::now(), found.clone()));
    found
}

/// What this host has against the disks whose IDs their source knows, or whose server it cannot have.
pub async fn compare(libvirt: &Libvirt, disks: &[NetworkDisk]) -> Vec<v1::Finding> {
    let one = async |disk: &NetworkDisk| {
        let Some(image) = disk.ceph.as_ref().filter(|_| !disk.image_id.is_empty()) else {
            return host_relative(disk);
        };
        verdict(disk, ceph::find(libvirt, image).await)
    };
    join_all(disks.iter().map(one)).await.into_iter().flatten().collect()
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
        let disks = list(&Libvirt::default(), xml, None).await.unwrap();
        let [warning] = &warnings(&disks)[..] else { panic!("{disks:?}") };
        assert!(warning.cause.contains("vdb (iscsi iqn/1) is not compared"), "{warning:?}");
        assert_eq!(compare(&Libvirt::default(), &disks).await, []);
    }

    #[tokio::test]
    async fn a_server_that_each_host_has_for_itself_blocks_unless_its_disk_is_only_read() {
        for (host, more, expected) in [
            ("name='localhost' port='10809'", "", Blocks),
            ("name='127.0.0.2'", "", Blocks),
            ("name='::1' port='1'", "", Blocks),
            ("transport='unix' socket='/run/nbd'", "", Blocks),
            ("name='localhost'", "<readonly/>", Warns),
            ("name='san' port='10809'", "", Warns),
            ("name='fd00::1'", "", Warns),
        ] {
            let xml = format!(
                "<domain><devices><disk><source protocol='nbd'><host {host}/></source>{more}
                <target dev='vdb'/></disk></devices></domain>"
            );
            let disks = list(&Libvirt::default(), &xml, None).await.unwrap();
            assert_eq!(warnings(&disks)[0].severity(), expected, "{host}");
            let at_target = compare(&Libvirt::default(), &disks).await;
            assert_eq!(at_target.len(), usize::from(expected == Blocks), "{host}");
        }
    }
}
