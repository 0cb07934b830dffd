//! A target compares the network disks that it finds with those that a domain's source has
//! [listed](super::network_disks).

use anyhow::Result;
use futures::future::{join_all, try_join_all};
use rackferry_libvirt::disks::Remote;
use rackferry_proto::v1::{self, DiskServer, FindingCode, NetworkDisk};

use super::ceph::{self, Found};
use super::contents::Contents;
use super::network_disks::serial;
use super::{opening, servers};
use crate::libvirt::Libvirt;
use crate::migration::preflight::network_disks::{host_relative, not_compared};
use crate::migration::preflight::{Strictness, blocks};

/// What this host has against the disks of the domain that `xml` describes. Each disk gets the sample
/// that is read here.
pub async fn compare(
    libvirt: &Libvirt,
    xml: &str,
    disks: &mut [NetworkDisk],
    strictness: Strictness,
) -> Vec<v1::Finding> {
    // Other checks report an XML that is not understood.
    let images = &opening::images(xml).unwrap_or_default();
    let all = disks.iter_mut().map(|disk| async move {
        // Two bases may have one label, on two servers.
        let named = Vec::from_iter(images.iter().filter(|it| it.to_string() == disk.label));
        let needs_proof = named.iter().any(|it| it.matters()) && !libvirt.settings.same_ceph;
        match &disk.ceph {
            Some(image) if !disk.image_id.is_empty() => {
                let here = ceph::find(libvirt, image).await;
                if let Found::Unknown(why) = &here
                    && needs_proof
                    && let Some(refusal) = other_ceph(disk, why).await
                {
                    return Some(refusal);
                }
                let mut found = verdict(disk, here);
                if found.is_none() && disk.snapshot_id != 0 {
                    found = other_snapshot(libvirt, &named, disk).await;
                }
                // Only a disk that matters is listed although the domain does not run with it.
                let matters = named.is_empty() || named.iter().any(|it| it.matters());
                return found.map(|it| if matters { strictness.judge_at_ceph(it) } else { it });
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

/// Refuses a base unless one of the snapshots that are `named` like it has its ID here.
async fn other_snapshot(
    libvirt: &Libvirt,
    named: &[&Remote],
    told: &NetworkDisk,
) -> Option<v1::Finding> {
    let snapshots = named.iter().filter(|it| !it.snapshot.is_empty());
    match try_join_all(snapshots.map(|it| ceph::snapshot_id(libvirt, it))).await {
        Ok(ids) if ids.is_empty() || ids.contains(&told.snapshot_id) => None,
        Ok(_) => {
            let cause =
                format!("another snapshot has got the name of its network disk {}", told.label);
            Some(blocks(FindingCode::File, cause, "give the VM's own snapshot that name again"))
        }
        Err(why) => Some(not_compared(told, &format!("{why:#}"))),
    }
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
               reach the same Ceph, set same_ceph = true under [libvirt] in this host's agent.toml";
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
        Found::Absent(why) | Found::NoSecret(why) => {
            format!("its network disk {label} cannot be opened here: {why}")
        }
    };
    let fix = "give this host the ceph.conf and the secret of the VM's Ceph, or choose another target; \
               if the VM's image was renamed, give it its name again";
    Some(blocks(FindingCode::File, cause, fix))
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1::CephImage;
    use rackferry_proto::v1::Severity::{Blocks, Warns};

    use super::super::network_disks::list;
    use super::*;
    use crate::config::LibvirtSettings;
    use crate::migration::preflight::network_disks::warnings;

    #[test]
    fn only_the_same_id_passes_in_silence() {
        let disk = NetworkDisk { image_id: "a".into(), ..Default::default() };
        for (here, expected) in [
            (Found::Image("a".into()), None),
            (Found::Image("b".into()), Some(Blocks)),
            (Found::NoSecret("no secret".into()), Some(Blocks)),
            (Found::Absent("no such file".into()), Some(Blocks)),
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
        assert_eq!(compare(&Libvirt::default(), xml, &mut disks, Strictness::default()).await, []);
    }

    #[tokio::test]
    async fn a_server_that_its_source_has_found_elsewhere_blocks() {
        let xml =
            "<domain><devices><disk><source protocol='nbd'><host name='203.0.113.7'/></source>
            <target dev='vdb'/></disk></devices></domain>";
        let mut disks = list(&Libvirt::default(), xml, None).await.unwrap();
        assert_eq!(disks[0].servers[0].addresses, ["203.0.113.7"]);
        disks[0].servers[0].addresses = vec!["203.0.113.8".into()];
        let found = compare(&Libvirt::default(), xml, &mut disks, Strictness::default()).await;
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
            let found = compare(&libvirt, &xml, &mut disks, Strictness::default()).await;
            assert_eq!(found.iter().any(|it| it.severity() == Blocks), is_refused, "{case}");
        }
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
            let at_target =
                compare(&Libvirt::default(), &xml, &mut disks, Strictness::default()).await;
            assert_eq!(at_target.len(), usize::from(expected == Blocks), "{host}");
        }
    }
}
