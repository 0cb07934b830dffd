//! The witness, on which other tests rely, does find a second copy of a guest.

use std::thread::sleep;
use std::time::Duration;

use rackferry_tests::lab::vm::VmDef;
use rackferry_tests::libvirt;
use rackferry_tests::libvirt::witness::Witness;

use super::{BEAT, BOOT, GUEST, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

const WATCH: Duration = Duration::from_millis(500);

/// Both copies load the memory of an idle guest, as the target of a migration does.
#[test]
#[ignore = "boots a guest"]
fn the_witness_finds_a_second_copy_only_once_it_runs() {
    let Some(lab) = libvirt_lab(1) else { return };
    let def = VmDef { qemu: libvirt::QEMU, ..VmDef::named(GUEST).memory_mib(96) };
    let [first, second] = two_libvirts(&lab);
    first.start_domain(&def).unwrap();
    lab.heartbeats().wait_ready(&[GUEST], BOOT).unwrap();
    let saved = lab.folder().join("saved");
    let saved = saved.to_str().unwrap();
    first.virsh(&["save", GUEST, saved]).unwrap();
    first.virsh(&["restore", saved]).unwrap();

    let witness = Witness::of(GUEST);
    second.virsh(&["restore", saved, "--paused"]).unwrap();
    lab.heartbeats().wait_beat(GUEST, BEAT).unwrap();
    assert_eq!(witness.end().unwrap().two, 0);

    second.virsh(&["resume", GUEST]).unwrap();
    // On a busy machine, the two copies can take turns for a whole watch.
    wait_for(|| {
        let witness = Witness::of(GUEST);
        sleep(WATCH);
        let seen = witness.end();
        println!("{seen:?}");
        seen.is_err_and(|error| error.to_string().starts_with("two copies ran"))
    });
}
