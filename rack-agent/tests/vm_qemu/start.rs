//! What a QEMU is started with.

use std::fs;

use rackferry_agent::host::user::QemuUids;
use rackferry_agent::spec::Qemu;
use rackferry_test_support::write_script;

use super::host::{Host, spec};
use crate::qemus::qemus;

#[tokio::test]
async fn a_qemu_gets_no_option_that_its_version_has_dropped() {
    for (_, real) in qemus() {
        let folder = tempfile::tempdir().unwrap();
        let later = Qemu { binary: folder.path().join("qemu"), ..real.clone() };
        let pretends = r#"[ "$1" = --version ] && exec echo QEMU emulator version 11.2.0"#;
        write_script(&later.binary, &format!("{pretends}\nexec {} \"$@\"", real.binary.display()));
        for (qemu, name) in [(real, "-rf,debug-threads=on"), (later, "-rf")] {
            let host = Host::open_as(&qemu, 64 << 20, QemuUids::Root).await;
            let vm = host.vms.start(spec("-rf", ""), 1).await.unwrap();
            let pid = vm.process().unwrap().id().pid;
            let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap();
            let command = command.replace('\0', " ");
            assert!(command.contains(&format!(" -name {name} ")), "{command}");
            assert!(!command.contains(" -mon "), "{command}");
        }
    }
}

#[tokio::test]
async fn a_function_whose_vlan_cannot_be_set_is_not_attached() {
    let Some((_, qemu)) = qemus().into_iter().next() else { return };
    let function = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("../made-up", function.path().join("iommu_group")).unwrap();
    let mut host = Host::open(&qemu, 64 << 20).await;
    host.close().await;
    host.set_devices(&format!("lan = ['vfio-pci,sysfsdev={}']", function.path().display()));
    host.reopen().await;
    let refused = host.vms.start(spec("web", "[[device]]\nkind = 'lan'\nvlan = 7"), 1).await;
    let why = rackferry_text::causes(&refused.unwrap_err());
    assert!(why.contains("cannot set up vfio-pci") && why.contains("vlan"), "{why}");
}
