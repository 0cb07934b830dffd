//! Devices of the host: what becomes of them in a move, and whether a target has others.

use std::collections::HashMap;

use rackferry_proto::v1::{self, FindingCode};

use super::{blocks, warns};
use crate::host::devices::cards::model_and_firmware;
use crate::host::devices::{HostDevices, driver, kernel_name, vfio};
use crate::host::user::QemuUids;
use crate::migration::group::Ports;
use crate::spec::{Detach, VmSpec};
use crate::vm::{Vm, VmManager};

pub const FREE_ONE: &str = "choose another host, or free a device of that kind";

/// What becomes of a VM that has devices of its host.
pub fn leaves(spec: &VmSpec) -> Vec<v1::Finding> {
    let kinds = |when: Option<Detach>| {
        let devices = spec.devices().iter().filter(|one| one.detach == when && !one.migrates);
        devices.map(|device| device.kind.get_ref().as_str()).collect::<Vec<_>>().join(", ")
    };
    let mut findings = Vec::new();
    let never = kinds(None);
    let off = kinds(Some(Detach::Off));
    if !never.is_empty() {
        let cause = format!("it has a device of its host: {never}");
        let fix = "say in its spec when that can be detached: detach = \"off\" or \"running\"; or migrates = true";
        findings.push(blocks(FindingCode::Device, cause, fix));
    }
    if !off.is_empty() {
        let cause = format!(
            "its guest is shut down, and boots at the target, because of its device: {off}"
        );
        findings.push(warns(FindingCode::Device, cause, "none needed, if its users know"));
    }
    findings
}

/// What becomes of the group that a VM belongs to. `port`: how a VM gets the port for that.
pub async fn suspends(ports: &Ports, vm: &Vm, group: &str, port: &str) -> v1::Finding {
    if vm.spec().moves_off() {
        let cause = format!("its group {group} would stay suspended while its guest is shut down");
        let fix = "start the VM with detach = \"running\" for all its devices; or replace its label suspend_group by job";
        return blocks(FindingCode::Device, cause, fix);
    }
    let Err(why) = ports.check(vm.name()).await else {
        let cause = format!("all VMs of its group {group} are suspended while it moves");
        return warns(FindingCode::Device, cause, "none needed, if their users know");
    };
    let fix = format!(
        "the VM needs {port}, and rackferry-guest running in it; or remove its label suspend_group"
    );
    blocks(FindingCode::Device, format!("its group {group} cannot be suspended: {why}"), fix)
}

/// Why VMs of this host lack devices, by VM.
pub fn missing(vms: &VmManager) -> HashMap<String, String> {
    let vms = vms.all().into_iter();
    vms.filter_map(|vm| Some((vm.name().to_owned(), vm.device_failure()?))).collect()
}

/// The devices that a VM has, and that are detached before it migrates.
pub fn detached(vm: &Vm) -> Vec<String> {
    let all = vm.status().devices.into_iter().zip(vm.spec().devices());
    all.filter(|(_, wanted)| !wanted.migrates).map(|(device, _)| device).collect()
}

/// The key of a kind's driver among [`models`]. Earlier agents compare models as text, and pass
/// over a kind that they do not have.
fn driver_key(kind: &str) -> String {
    format!("driver of {kind}")
}

/// Model, firmware and driver of the devices that migrate with a VM, by kind.
pub async fn models(vm: &Vm) -> HashMap<String, String> {
    let mut models = HashMap::new();
    for (device, wanted) in vm.status().devices.iter().zip(vm.spec().devices()) {
        if wanted.migrates {
            let kind = wanted.kind.get_ref();
            models.insert(kind.clone(), model_and_firmware(device).await);
            models.extend(driver(device).map(|driver| (driver_key(kind), driver)));
        }
    }
    models
}

/// Whether each device that the VM may get here can load the state of one with these models.
pub async fn differ(devices: &HostDevices, models: &HashMap<String, String>) -> Vec<v1::Finding> {
    let mut findings = Vec::new();
    for (kind, theirs) in models {
        if let Some(theirs) = models.get(&driver_key(kind)) {
            findings.extend(devices.usable(kind).filter_map(|one| other_driver(kind, one, theirs)));
        }
        for device in devices.of_kind(kind) {
            let ours = model_and_firmware(device).await;
            if ours != *theirs {
                let cause = format!("its {kind} migrates, and is {theirs}; this host has {ours}");
                let fix = "install the same firmware, or choose a host with the same model";
                findings.push(blocks(FindingCode::Device, cause, fix));
                break;
            }
        }
    }
    findings
}

/// Only a variant driver, such as `mlx5_vfio_pci`, loads the state of a device. Plain `vfio-pci`
/// never does; another variant may be the same one under a new name.
fn other_driver(kind: &str, device: &str, theirs: &str) -> Option<v1::Finding> {
    let ours = driver(device).filter(|ours| ours != theirs)?;
    let name = kernel_name(device)?;
    let cause = format!("its {kind} migrates with the driver {theirs}; {name} here has {ours}");
    let fix = format!("bind it to the same driver: driverctl set-override {name} {theirs}");
    let finding = if ours == "vfio-pci" { blocks } else { warns };
    Some(finding(FindingCode::Device, cause, fix))
}

/// Whether QEMU's reason not to migrate is one of these devices: they are detached before.
pub fn is_about(reason: &str, given: &[String]) -> bool {
    given.iter().any(|device| {
        let driver = device.split(',').next().map(|driver| format!("/{driver}"));
        driver.is_some_and(|driver| reason.ends_with(&driver))
            || kernel_name(device).is_some_and(|name| reason.contains(&name))
    })
}

/// Whether this host has the devices that a VM needs.
pub fn arrives(vms: &VmManager, uids: QemuUids, spec: &VmSpec) -> Vec<v1::Finding> {
    let kinds = spec.device_kinds();
    let own = kinds.keys();
    let mut obstacles = Vec::new();
    if let Err(lack) = vms.lacks_devices(spec) {
        obstacles.push((lack.to_string(), FREE_ONE.to_owned()));
        obstacles.extend(own.flat_map(|kind| vms.devices().unusable(kind)));
    } else {
        let has_uid = matches!(uids, QemuUids::Range(_));
        let lacks = |device: &String| vfio::lacks_rights(device, spec.memory_bytes(), has_uid);
        let usable = own.flat_map(|kind| vms.devices().usable(kind));
        obstacles.extend(usable.filter_map(lacks).take(1));
    }
    let finding = |(cause, fix)| blocks(FindingCode::Device, cause, fix);
    let mut findings: Vec<_> = obstacles.into_iter().map(finding).collect();
    findings.dedup();
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_that_is_detached_is_no_reason_to_stay() {
        let given = ["vfio-pci,host=0000:65:00.0", "nvme,serial=x"].map(str::to_owned);
        assert!(is_about("0000:65:00.0: VFIO migration is not supported in kernel", &given));
        assert!(is_about("non-migratable device: 0000:00:02.0:00.0/nvme", &given));
        assert!(!is_about("0000:66:00.0: VFIO migration is not supported in kernel", &given));
        assert!(!is_about("Migration is disabled when using feature 'blob' in virtio-gpu", &given));
        let mediated = ["vfio-pci,sysfsdev=/sys/bus/mdev/devices/4b20d080".to_owned()];
        assert!(is_about("4b20d080: VFIO migration is not supported in kernel", &mediated));
    }

    #[test]
    fn a_vm_says_what_becomes_of_its_devices() {
        let found = |detach: &str| {
            let text = format!("name = 'a'\nmemory = '2MiB'\n[[device]]\nkind = 'gpu'\n{detach}");
            let findings = leaves(&VmSpec::parse(&text).unwrap());
            findings.iter().map(v1::Finding::severity).collect::<Vec<_>>()
        };
        assert_eq!(found(""), [v1::Severity::Blocks]);
        assert_eq!(found("detach = 'off'"), [v1::Severity::Warns]);
        assert_eq!(found("detach = 'running'"), []);
        assert_eq!(found("migrates = true"), []);
    }

    #[tokio::test]
    async fn a_device_that_migrates_needs_its_variant_driver() {
        for (ours, expected) in [
            ("mlx5_vfio_pci", None),
            ("vfio-pci", Some(v1::Severity::Blocks)),
            ("other_vfio_pci", Some(v1::Severity::Warns)),
        ] {
            let folder = tempfile::tempdir().unwrap();
            std::os::unix::fs::symlink(ours, folder.path().join("driver")).unwrap();
            let device = format!("vfio-pci,sysfsdev={}", folder.path().display());
            let devices = toml::from_str(&format!("lan = ['{device}']")).unwrap();
            let mut models = HashMap::from([("lan".to_owned(), model_and_firmware(&device).await)]);
            assert_eq!(differ(&devices, &models).await, [], "an earlier source names no driver");
            models.insert(driver_key("lan"), "mlx5_vfio_pci".to_owned());
            assert_eq!(
                differ(&devices, &models).await.first().map(v1::Finding::severity),
                expected
            );
        }
    }
}
