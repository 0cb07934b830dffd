//! Guests that restart, power off or panic during their migration.

use std::time::Duration;

use rackferry_test_support::wait_until;
use rackferry_tests::lab::fill;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::trials::faults::strike::qemus;
use rackferry_tests::trials::faults::view::Evacuation;

use crate::common::test_lab;

const MEMORY: u64 = 128 << 20;
/// Where the guest looks whether it is time.
const FLAG: u64 = 0x7d00;
const LIMIT: Duration = Duration::from_secs(60);

/// A disk whose boot sector writes `value` to an I/O port once the byte at [`FLAG`] is set, which
/// it is from the start or not.
fn disk(port: u16, value: u16, at_once: bool) -> Vec<u8> {
    let [port_low, port_high] = port.to_le_bytes();
    let [value_low, value_high] = value.to_le_bytes();
    #[rustfmt::skip]
    let code = [
        0x31, 0xc0, 0x8e, 0xd8, 0x8e, 0xd0, 0xbc, 0x00, 0x7c, // no segments, a stack
        0xfb, 0xf4,                                           // wait for the timer
        0x66, 0xff, 0x06, 0x00, 0x80,                         // write to memory
        0x80, 0x3e, 0x00, 0x7d, 0x00, 0x74, 0xf3,             // again, unless the flag is set
        0xba, port_low, port_high, 0xb8, value_low, value_high,
        0xee, 0xef, 0xf4, 0xeb, 0xfd,                         // out, of one byte and of two; halt
    ];
    let mut disk = vec![0; 1 << 20];
    disk[..code.len()].copy_from_slice(&code);
    disk[(FLAG - 0x7c00) as usize] = at_once.into();
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk
}

#[test]
fn a_guest_that_ends_is_told_from_one_that_moves() {
    let Some(lab) = test_lab(1) else { return };
    let folder = lab.folder().to_path_buf();
    let settings = Settings {
        may_have: &["pvpanic"],
        outgoing_per_host: 3,
        incoming_per_host: 3,
        ..Settings::default()
    };
    let site = Site::up(&lab, settings).unwrap();
    // The ports by which a q35 restarts, is powered off, and hears of a panic.
    let guests = [
        ("restarts", disk(0xcf9, 6, true)),
        ("powers-off", disk(0x604, 0x2000, false)),
        ("panics", disk(0x505, 1, false)),
    ];
    for (name, disk) in &guests {
        let path = folder.join(format!("{name}.raw"));
        std::fs::write(&path, disk).unwrap();
        let spec = format!(
            "name = '{name}'\nmemory = '128MiB'\nextra_args = ['-device', 'pvpanic']\n[[disk]]\npath = '{}'\n",
            path.display()
        );
        site.start_spec(lab.host("a", 1), name, &spec).unwrap();
    }
    site.wait_listed(&guests.each_ref().map(|(name, _)| *name)).unwrap();
    let qemus = qemus(&lab).unwrap();
    let pids = qemus.iter().map(|qemu| (&qemu.vm, qemu.pid.as_raw_nonzero().get() as u32));
    for (_, pid) in pids.clone() {
        fill::fill(pid, MEMORY, 0).unwrap();
    }
    // None arrives before it has ended.
    lab.core().shape("20mbit".parse::<Rate>().unwrap()).unwrap();
    let order = ["evacuate", "a", "--to", "b", "--verify", "--yes", "--detach"];
    let id = site.cli_json(&order).unwrap()["id"].as_str().unwrap().to_owned();
    let all_copy = |now: &Evacuation| now.moves.iter().all(|one| one.phase == "copying");
    Evacuation::watch(&site, &id, LIMIT, all_copy).unwrap();
    for (vm, pid) in pids.filter(|(vm, _)| *vm != "restarts") {
        // A guest that is still in its firmware loads the boot sector over the flag.
        wait_until(&format!("{vm} ends"), || fill::write(pid, MEMORY, FLAG, &[1]).is_err());
    }
    lab.core().unshape().unwrap();
    // The host's list may tell of the QEMU's death before its session tells why.
    let explained =
        |now: &Evacuation| now.is_over() && now.moves.iter().all(|one| one.why != "its QEMU died");
    let end = Evacuation::watch(&site, &id, LIMIT, explained).unwrap();
    let ends = end.moves.iter().map(|one| (&*one.vm, &*one.phase, &*one.why)).collect::<Vec<_>>();
    let panicked = "the source QEMU shut down (guest-panic)";
    let powered_off = "its guest powered itself off";
    assert_eq!(
        ends,
        [
            ("panics", "failed", panicked),
            ("powers-off", "done", powered_off),
            ("restarts", "done", "")
        ]
    );
    drop(site);
    lab.down().unwrap();
}
