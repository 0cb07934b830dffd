//! What a protected disk does with discards, and with zeros that may leave holes (decision 123).

use std::fs;
use std::os::unix::fs::MetadataExt;

use rackferry_tests::image;

use crate::failures::protected;
use crate::pair::{Hosts, checkpoint};
use crate::qemu::{MIB, Machine, Qemu};
use crate::runs_here;

fn taken_mib(vm: &Qemu) -> u64 {
    fs::metadata(vm.path("disk")).unwrap().blocks() * 512 / MIB
}

async fn discard(vm: &Qemu) {
    assert_eq!(vm.human("qemu-io -d data/virtio-backend \"discard -q 0 4M\"").await, "");
}

/// If a QEMU fails this by freeing space, the primary has to pass discards on to the backup.
#[tokio::test(flavor = "multi_thread")]
async fn qemu_drops_discards_while_it_mirrors_so_image_and_copy_stay_equal() {
    if !runs_here() {
        return;
    }
    for qemu in [image::Qemu::V7_2, image::Qemu::V10_0] {
        let machine = Machine { qemu, discards: true, ..Machine::default() };
        let (vm, mut primary, standby) = protected(&Hosts::new(), &machine).await;
        let taken = || [taken_mib(&vm), taken_mib(&standby.qemu)];
        discard(&vm).await;
        checkpoint(&mut primary, &vm, &standby).await;
        assert_eq!(taken(), [3, 3], "{qemu:?}");
        vm.write_disk("-z -u 0 4M").await;
        checkpoint(&mut primary, &vm, &standby).await;
        assert_eq!(taken(), [4, 0], "{qemu:?}");
        primary.end().await.unwrap();
        discard(&vm).await;
        assert_eq!(taken_mib(&vm), 0, "{qemu:?}");
    }
}
