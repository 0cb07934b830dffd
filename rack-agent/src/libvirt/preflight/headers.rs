//! Refuses a domain with a base or data file that only the header of a network disk names (decision
//! 223). libvirt reads no header on a server, so nothing would compare that image on a target.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::join_all;
use rackferry_libvirt::disks::{Remote, remotes};
use rackferry_libvirt::domain::Obstacle;
use rackferry_proto::v1::{self, FindingCode};
use tokio::time::timeout;

use super::opening;
use crate::host::storage::image::{self, HEADER_BYTES};
use crate::libvirt::{Libvirt, login};
use crate::migration::preflight::{Strictness, blocks, warns};
use crate::vm::Vm;

/// A header is read within this.
const READ_WITHIN: Duration = Duration::from_secs(5);

/// Asks the domain's QEMU. `xml` is the one that it runs with.
pub async fn refuse_running(vm: &Vm, xml: &str) -> Result<()> {
    if !remotes(xml)?.iter().any(Remote::has_header) {
        return Ok(());
    }
    let Some(name) = vm.monitor().images_from_headers().await?.into_iter().min() else {
        return Ok(());
    };
    // Any other name may have a key in it.
    let name = if name.starts_with('/') { &name } else { "an image on a server" };
    let cause = format!("it uses {name}, which only the header of a network disk names");
    let remedy = "name it in the XML, as <backingStore> or <dataStore>, and start the domain anew; or \
                  move it with virsh";
    bail!(Obstacle { cause, remedy })
}

/// Reads the headers of a domain that runs nowhere, on the host that is to boot it. Cancel safe.
pub async fn before_boot(libvirt: &Libvirt, xml: &str, strictness: Strictness) -> Vec<v1::Finding> {
    // Other checks report an XML that is not understood.
    let disks = login::images(xml).unwrap_or_default();
    let one = async |disk: &Remote| {
        let fix = "name that in the XML, as <backingStore> or <dataStore>";
        let hidden = match Box::pin(read(libvirt, xml, disk)).await {
            Ok(header) if disk.may_hide_base && image::names_base(&header) => "base",
            Ok(header) if disk.may_hide_data && image::names_data_file(&header) => "data file",
            Ok(_) => return None,
            Err(why) => {
                let cause = format!(
                    "if the header of its network disk {disk} names a base or a data file that its \
                     XML does not, that is not compared: {why:#}"
                );
                return Some(strictness.judge(disk, warns(FindingCode::File, cause, fix)));
            }
        };
        let cause = format!("only the header of its network disk {disk} names its {hidden}");
        Some(blocks(FindingCode::File, cause, fix))
    };
    join_all(disks.iter().filter(|it| it.has_header()).map(one))
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// No guest holds the lock that a read may take at Ceph.
async fn read(libvirt: &Libvirt, xml: &str, disk: &Remote) -> Result<Vec<u8>> {
    ensure!(disk.format == "qcow2" && !disk.is_slice, "only a whole qcow2 image is read");
    let stored = Remote { format: String::new(), ..disk.clone() };
    let mut reader = opening::open(libvirt, xml, &stored).await?;
    let mut header = vec![0; reader.bytes().min(HEADER_BYTES as u64) as usize];
    let read = timeout(READ_WITHIN, reader.read_at(0, &mut header)).await;
    reader.close().await;
    read.context("its storage does not answer")??;
    Ok(header)
}
