//! What keeps a domain from being protected, apart from its images. Asks no monitor: that would
//! taint the domain.

use anyhow::{Error, Result};
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::needs::Needs;
use rackferry_migrator::replication::{Primary, Unfit};

use super::preflight::domain::shared_tpm;
use super::{Libvirt, qemu_conf};
use crate::migration::preflight::host::usual_huge_page;
use crate::vm::{Vm, VmManager};

/// Parts of XML as libvirt writes it, and QEMU's names for those devices.
const DEVICES: [(&str, &str); 7] = [
    ("<shmem ", "ivshmem"),
    (" type='vhostuser'", "vhost-user"),
    (" type='vdpa'", "vdpa"),
    (" type='vhostvdpa'", "vdpa"),
    ("<memory model='nvdimm'", "nvdimm"),
    ("<memory model='virtio-pmem'", "virtio-pmem"),
    ("<memory model='virtio-mem'", "virtio-mem"),
];

pub async fn all(vms: &VmManager, libvirt: &Libvirt, vm: &Vm) -> Result<Vec<Error>> {
    let xml = vm.driver().description(vm).await?;
    let described = Description::read(&xml)?;
    let shared = shared_tpm(vms.storage(), described.has_tpm).await;
    let pages = Needs::read(&xml)?.huge_pages(described.memory_bytes, usual_huge_page());
    let mut all: Vec<_> = libvirt
        .obstacles(described, &xml)
        .into_iter()
        .map(|it| Error::from(it.against_protection()))
        .collect();
    all.extend(shared.map(|it| Error::from(Unfit::new(it.cause, it.fix))));
    if qemu_conf::has_lock_manager() {
        all.push(Error::from(Unfit::new(
            "libvirt would release its disk leases at the first checkpoint",
            format!("unset lock_manager in {}, and restart libvirt", qemu_conf::PATH),
        )));
    }
    if xml.contains(" device='lun'") {
        all.push(Error::from(Unfit::new(
            "checkpoints would miss SCSI commands to its <disk device='lun'>",
            "use device='disk'",
        )));
    }
    let disks = xml.split("<disk type='network'").skip(1);
    if disks.filter_map(|rest| rest.split("</disk>").next()).any(|it| !it.contains("<readonly/>")) {
        all.push(Error::from(Unfit::new(
            "it writes to a disk on the network",
            "move that to a file or block device",
        )));
    }
    let mut devices: Vec<&str> = vm.spec().more_devices().collect();
    devices.extend(DEVICES.iter().filter(|(part, _)| xml.contains(part)).map(|(_, kind)| *kind));
    let page_bytes = pages.into_keys().max().unwrap_or(0);
    all.extend(Primary::check_hardware(&devices, page_bytes).into_iter().map(Error::from));
    Ok(all)
}
