//! The first copy of a protected VM's disks takes the page path.

use std::fs;

use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};

use crate::common::test_lab;

const BYTES: usize = 32 << 20;

#[test]
fn a_backup_gets_disks_compressed_and_without_what_its_rack_has() {
    let Some(lab) = test_lab(1) else { return };
    let mut known = vec![0; BYTES];
    blake3::Hasher::new().finalize_xof().fill(&mut known);
    // No two blocks are equal, and each shrinks to nearly nothing.
    let block = |number: usize| number.to_le_bytes().repeat(512);
    let regular = Vec::from_iter((0..BYTES / 4096).map(block)).concat();
    let bases = lab.folder().join("bases");
    fs::create_dir(&bases).unwrap();
    fs::write(bases.join("base"), &known).unwrap();
    let scan = ["", &*format!("images = ['{}']", bases.display()).leak()];
    let site = Site::up(&lab, Settings { local_disks: true, scan, ..Settings::default() }).unwrap();
    let disks = [("known", known), ("regular", regular)];
    for (name, content) in &disks {
        fs::write(site.disks_of("a-1").unwrap().join(name), content).unwrap();
    }
    let local = site.local_disks().unwrap().display().to_string();
    let spec = format!(
        "name = 'db'\naccel = 'tcg'\nmemory = '32MiB'
         disk = [{{ path = '{local}/known' }}, {{ path = '{local}/regular' }}]"
    );
    site.start_spec(lab.host("a", 1), "db", &spec).unwrap();
    site.wait_listed(&["db"]).unwrap();
    lab.wait_indexed(lab.host("b", 1), "/base").unwrap();
    // A first copy prefers time, so only a link that is slower than the CPUs makes it compress.
    lab.core().shape(Rate::mbit(20)).unwrap();

    let before = lab.core().bytes().unwrap();
    site.cli_json(&["protect", "db"]).unwrap();
    let crossed = (lab.core().bytes().unwrap() - before).total();
    assert!(crossed < BYTES as u64 / 2, "{crossed} bytes have crossed");
    for (name, content) in &disks {
        let copy = fs::read(site.disks_of("b-1").unwrap().join(name)).unwrap();
        assert!(copy == *content, "{name} differs");
    }
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(site);
    lab.down().unwrap();
}
