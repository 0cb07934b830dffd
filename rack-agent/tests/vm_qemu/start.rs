//! What a QEMU is started with.

use std::fs;

use rackferry_agent::vm::{Qemu, QemuUids};
use rackferry_test_support::write_script;

use crate::host::{Host, spec};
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
