//! What the agents of releases have stored opens whole (`tests/released/README.md`).

use std::fs::File;
use std::path::Path;

use rackferry_migrator::rack::images::DigestFile;
use rackferry_tests::released::agents::{IMAGE_BLOCKS, reopened, stored};

use crate::disks::left::{Quota, Record};
use crate::vm::ReplicaNote;
use crate::vm::manager::post_copy::Origin;

#[test]
fn notes_of_pairs_lead_to_their_images_and_shared_copies() {
    let notes: Vec<ReplicaNote> = reopened("replicas", ".json").unwrap();
    let kinds =
        Vec::from_iter(notes.iter().map(|it| (it.is_backup(), it.images.len(), it.shared.len())));
    for kind in [(false, 1, 0), (true, 1, 0), (false, 0, 1), (true, 0, 1)] {
        assert!(kinds.contains(&kind), "{kinds:?}");
    }
    let copies = notes.iter().filter(|it| it.is_backup()).flat_map(|it| &it.shared);
    for copy in copies.map(|file| file.copy_path()) {
        stored("../shared", copy.file_name().unwrap().to_str().unwrap()).unwrap();
    }
}

#[test]
fn a_kept_copy_has_what_its_boot_needs() {
    for note in reopened::<ReplicaNote>("kept", ".json").unwrap() {
        assert_eq!((note.images.len(), note.marks.len()), (1, 1));
        assert!(note.domain.unwrap().autostart);
    }
}

#[test]
fn left_images_keep_their_paths_and_limits() {
    for left in reopened::<Record>("left-images", ".json").unwrap() {
        assert_eq!(left.path, Path::new(rackferry_tests::libvirt::DISKS).join(&left.vm));
        assert_eq!((left.quota, left.is_doubted), (Quota::Libvirt, false));
    }
}

#[test]
fn a_post_copy_knows_its_source() {
    for origin in reopened::<Origin>("vms/busy", "post-copy-origin.json").unwrap() {
        assert_eq!(origin.host.unwrap().to_string(), "a-1");
    }
}

#[test]
fn a_digest_file_has_each_block_of_its_image() {
    for sketch in stored("digests", ".sketch").unwrap() {
        let mut blocks = Vec::new();
        let file = DigestFile(File::open(sketch.with_extension("")).unwrap());
        file.each_segment(|all| blocks.extend(all.iter().map(|(at, _)| *at as usize))).unwrap();
        assert_eq!(blocks, Vec::from_iter(0..IMAGE_BLOCKS));
    }
}
