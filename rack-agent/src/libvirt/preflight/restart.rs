//! Proves that the IDs which are saved for a domain's restart are of the images that it runs on
//! (decision 223). They are found by the names in its definition, which other images may have got.
//!
//! **Invariant:** the ID of an image that the domain runs on is saved only if an agent has once seen
//! this QEMU use that image under that name, or if the operator vouches for the names.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::join_all;
use rackferry_libvirt::disks::Remote;
use rackferry_libvirt::domain::Obstacle;
use rackferry_libvirt::wire::Domain;
use rackferry_proto::v1::{Definition, NetworkDisk};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::ceph::Found;
use super::network_disks::identify;
use super::{opening, reused_names};
use crate::host::note::{Note, kinds};
use crate::libvirt::{Libvirt, xml};
use crate::metrics::Fallback;
use crate::vm::{ProcessId, Vm};

const PROVED: Note<Proved> = Note::json(&kinds::PROVED_IMAGES);
/// A QEMU that has closed its images in order to end is gone within this.
const ENDS_WITHIN: Duration = Duration::from_millis(500);

/// The IDs of images and of their snapshots, by their [names](name). A renamed image keeps its ID, so
/// a proof lasts for as long as its QEMU.
type Ids = BTreeMap<String, (String, u64)>;

#[derive(Debug, Serialize, Deserialize)]
struct Proved {
    qemu: ProcessId,
    ids: Ids,
}

fn name(Remote { name, snapshot, servers, config, .. }: &Remote) -> String {
    format!("{name}@{snapshot} {} {config}", servers.join(","))
}

/// Gives the network disks of a `saved` definition the IDs that are proved, and takes the others away.
/// Fails with an [`Obstacle`] if the name of an image without such an ID may lead to another one.
pub async fn prove(
    libvirt: &Libvirt,
    vm: &Vm,
    domain: &Domain,
    saved: &mut Definition,
) -> Result<()> {
    if libvirt.settings.lasting_names || saved.network_disks.iter().all(|it| it.ceph.is_none()) {
        return Ok(());
    }
    let mut live = opening::images(&xml::live(&libvirt.connect().await?, domain).await?)?;
    live.retain(|image| image.protocol == "rbd");
    let qemu = vm.process().context("its QEMU is not known")?.id().clone();
    let note = PROVED.at(vm.dir().path());
    let before = note.read()?.filter(|it| it.qemu == qemu).map(|it| it.ids).unwrap_or_default();
    let mut ids = before.clone();
    ids.retain(|known, _| live.iter().any(|image| name(image) == *known));
    let mut why_no_id = "Ceph has not given its ID".to_owned();
    if let Err(why) = examine(libvirt, vm, domain, &live, &mut ids).await {
        // An earlier proof makes the new host refuse the image that has got the name.
        let is_open = live.iter().any(|it| it.matters() && !ids.contains_key(&name(it)));
        if is_open {
            // A QEMU that is ending closes its images, and what was saved of it must stay.
            ensure!(timeout(ENDS_WITHIN, vm.died()).await.is_err(), "its QEMU has ended");
            if why.is::<Obstacle>() {
                return Err(why);
            }
            why_no_id = format!("its name was not proved: {why:#}");
            Fallback::DisksNotCompared.report(vm.name(), &why_no_id);
        }
    }
    // The list begins with the images that the XML names.
    for (image, disk) in opening::images(&saved.xml)?.iter().zip(&mut saved.network_disks) {
        if image.matters() && live.iter().any(|it| name(it) == name(image)) {
            set_id(disk, ids.get(&name(image)), &why_no_id);
        }
    }
    if ids != before {
        note.write(&Proved { qemu, ids })?;
    }
    Ok(())
}

fn set_id(disk: &mut NetworkDisk, proved: Option<&(String, u64)>, why_not: &str) {
    match proved {
        Some(_) => disk.why_no_id.clear(),
        None if disk.image_id.is_empty() => {}
        None => why_not.clone_into(&mut disk.why_no_id),
    }
    (disk.image_id, disk.snapshot_id) = proved.cloned().unwrap_or_default();
}

/// Adds the IDs that the names lead to now, as far as the domain's QEMU uses these images.
async fn examine(
    libvirt: &Libvirt,
    vm: &Vm,
    domain: &Domain,
    live: &[Remote],
    ids: &mut Ids,
) -> Result<()> {
    let found = join_all(live.iter().map(|image| identify(libvirt, image, Some(domain)))).await;
    let (mut new, mut lost) = (Vec::new(), Vec::new());
    for (image, (found, snapshot)) in live.iter().zip(found) {
        match found {
            Found::Image(id) if ids.get(&name(image)) == Some(&(id.clone(), snapshot)) => {}
            Found::Image(id) => new.push((image, id, snapshot)),
            // Another image may get that name after the host's death.
            Found::Absent(_) => lost.push(image),
            Found::NoSecret(_) | Found::Unknown(_) => {}
        }
    }
    let asked = Vec::from_iter(new.iter().map(|(image, id, _)| (*image, id.clone())));
    lost.extend(reused_names::replaced(libvirt, vm, &asked).await?);
    // An image that has got the name of another disk's is open too, but under its own.
    let is_known = |id: &String| ids.values().any(|(known, _)| known == id);
    lost.extend(new.iter().filter(|(it, id, _)| it.is_written && is_known(id)).map(|it| it.0));
    new.retain(|(image, ..)| !lost.contains(image));
    ids.extend(new.into_iter().map(|(image, id, snapshot)| (name(image), (id, snapshot))));
    if let Some(image) = lost.iter().find(|it| it.matters() && !ids.contains_key(&name(it))) {
        let cause = format!(
            "the name of its network disk {image} does not lead to the image that it runs on"
        );
        bail!(Obstacle { cause, remedy: "give that image its name again" });
    }
    Ok(())
}
