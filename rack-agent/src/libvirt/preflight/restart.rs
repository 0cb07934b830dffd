//! Proves that the IDs which are saved for a domain's restart are of the images that it runs on
//! (decision 223). They are found by the names in its definition, which other images may have got.
//!
//! **Invariant:** an ID is saved only if this agent has once seen the domain's QEMU use the image of
//! that ID under that name, or if the operator vouches for the names.

use anyhow::{Result, bail};
use futures::future::join_all;
use rackferry_libvirt::domain::Obstacle;
use rackferry_libvirt::wire::Domain;
use rackferry_proto::v1::NetworkDisk;

use super::answers::Answers;
use super::ceph::Found;
use super::network_disks::identify;
use super::{opening, reused_names};
use crate::libvirt::{Libvirt, xml};
use crate::metrics::Fallback;
use crate::vm::Vm;

/// The sets of IDs that are proved. A renamed image keeps its ID, so a proof lasts.
static PROVED: Answers<()> = Answers::new();

/// Fails with an [`Obstacle`] if a boot by the names might open other images. If Ceph does not tell,
/// the `saved` disks lose their IDs.
pub async fn prove(
    libvirt: &Libvirt,
    vm: &Vm,
    domain: &Domain,
    saved: &mut [NetworkDisk],
) -> Result<()> {
    if libvirt.settings.lasting_names || saved.iter().all(|disk| disk.ceph.is_none()) {
        return Ok(());
    }
    let live = xml::live(&libvirt.connect().await?, domain).await?;
    match examine(libvirt, vm, domain, &live).await {
        Err(why) if !why.is::<Obstacle>() => {
            let why = format!("its name was not proved: {why:#}");
            Fallback::DisksNotCompared.report(vm.name(), &why);
            for disk in saved.iter_mut().filter(|disk| !disk.image_id.is_empty()) {
                (disk.image_id, disk.snapshot_id, disk.why_no_id) = (String::new(), 0, why.clone());
            }
            Ok(())
        }
        proved => proved,
    }
}

async fn examine(libvirt: &Libvirt, vm: &Vm, domain: &Domain, live: &str) -> Result<()> {
    let mut images = opening::images(live)?;
    images.retain(|image| image.protocol == "rbd");
    let found = join_all(images.iter().map(|image| identify(libvirt, image, Some(domain)))).await;
    let question = format!("{:?}", Vec::from_iter(images.iter().map(|it| &it.name).zip(&found)));
    if PROVED.last(domain, &question).is_none() {
        let (mut ids, mut lost) = (Vec::new(), Vec::new());
        for (image, (found, _)) in images.iter().zip(found) {
            match found {
                Found::Image(id) => ids.push((image, id)),
                // Another image may get that name after the host's death.
                Found::Absent(_) => lost.push(image),
                Found::NoSecret(_) | Found::Unknown(_) => {}
            }
        }
        lost.extend(reused_names::replaced(libvirt, vm, &ids).await?);
        if let Some(image) = lost.into_iter().find(|image| image.matters()) {
            let cause = format!(
                "the name of its network disk {image} does not lead to the image that it runs on"
            );
            bail!(Obstacle { cause, remedy: "give that image its name again" });
        }
    }
    PROVED.note(domain, &question, ());
    Ok(())
}
