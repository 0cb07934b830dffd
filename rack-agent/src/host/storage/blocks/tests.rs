use std::fs;
use std::process::Command;

use rackferry_dedup_index::{Page, is_zero};

use super::*;

const WRITTEN: [u32; 7] = [0, 1, 15, 16, 700, 200_000, 262_143];

fn content(number: u32) -> Page {
    std::array::from_fn(|at| (at as u32 / 7 + number) as u8)
}

/// A disk of 1 GiB, as `qemu-img` converts it.
fn image(options: &str) -> tempfile::NamedTempFile {
    let [raw, image] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
    for number in WRITTEN {
        raw.as_file().write_all_at(&content(number), u64::from(number) * BLOCK).unwrap();
    }
    let mut convert = Command::new("qemu-img");
    convert.args(["convert", "-f", "raw", "-O"]).args(options.split(' '));
    assert!(convert.args([raw.path(), image.path()]).status().unwrap().success());
    image
}

#[test]
fn every_layout_gives_the_blocks_that_qemu_has_stored() {
    for options in [
        "raw",
        "qcow2",
        "qcow2 -c",
        "qcow2 -c -o compression_type=zstd",
        "qcow2 -o compat=0.10,cluster_size=4k",
        "qcow2 -o extended_l2=on,cluster_size=2M",
        "qcow2 -o preallocation=metadata",
    ] {
        let blocks = Blocks::open(image(options).path()).unwrap();
        let mut found = Vec::new();
        let mut next = Some(0);
        while let Some(first) = next {
            let mut numbers = Vec::new();
            next = blocks.allocated(first, 100, &mut numbers).unwrap();
            found.extend(blocks.read(&numbers).unwrap().into_iter().zip(numbers));
        }
        assert!(found.len() < 10_000, "{options}: holes are read");
        found.retain(|(block, _)| !is_zero(block));
        assert!(found == WRITTEN.map(|number| (content(number), number)), "{options}");
    }
}

#[test]
fn blocks_that_lie_together_in_the_file_take_one_read() {
    for options in ["raw", "qcow2"] {
        let blocks = Blocks::open(image(options).path()).unwrap();
        let numbers = Vec::from_iter((2..20).chain([700]));
        let reads = blocks.extents(&numbers).unwrap().into_iter().map(|(_, bytes)| bytes / BLOCK);
        assert_eq!(Vec::from_iter(reads), [18, 1], "{options}");
    }
}

#[test]
fn a_used_buffer_keeps_nothing_of_what_it_had() {
    for options in ["raw", "qcow2", "qcow2 -c"] {
        let blocks = Blocks::open(image(options).path()).unwrap();
        let numbers = [1, 2, 15, 16, 5000, u32::MAX];
        let mut read = [[9; PAGE_SIZE]; 6];
        blocks.read_with_file(&numbers, &mut read).unwrap();
        let expected = numbers.map(|it| if WRITTEN.contains(&it) { content(it) } else { [0; _] });
        assert!(read == expected, "{options}");
    }
}

#[test]
fn the_file_of_a_compressed_image_follows_its_disk() {
    let plain = Blocks::open(image("qcow2").path()).unwrap();
    assert_eq!(plain.compressed_end(&WRITTEN).unwrap(), 0);
    let image = image("qcow2 -c");
    let blocks = Blocks::open(image.path()).unwrap();
    let mut numbers = vec![262_143];
    numbers.extend(blocks.file_blocks(blocks.compressed_end(&WRITTEN).unwrap()));
    let mut read = vec![[0; PAGE_SIZE]; numbers.len()];
    blocks.read_with_file(&numbers, &mut read).unwrap();
    assert!(read.len() > 1 && read[0] == content(262_143));
    assert!(fs::read(&image).unwrap().starts_with(read[1..].as_flattened()));
}

#[test]
fn only_clusters_that_the_image_has_are_found() {
    for options in
        ["-c", "-o compat=0.10,cluster_size=512", "-o extended_l2=on", "-o preallocation=metadata"]
    {
        let blocks = Blocks::open(image(&format!("qcow2 {options}")).path()).unwrap();
        let mut parts = Vec::new();
        let note = |part| {
            parts.push(part);
            Ok(())
        };
        blocks.each_own_part(Parts { bytes: 1 << 16, with_zeros: false }, |_| false, note).unwrap();
        let has = |block: u64| parts.iter().any(|it| it.contains(&(block * BLOCK)));
        assert_eq!([0, 700, 5000, 262_143].map(has), [true, true, false, true], "{options}");
    }
}

#[test]
fn a_forged_header_gives_blocks_or_an_error() {
    let image = image("qcow2 -c");
    let header = fs::read(&image).unwrap();
    for (at, forged) in (4..80).flat_map(|at| [0, 1, 21, 0xff].map(|byte| (at, byte))) {
        image.as_file().write_all_at(&[forged], at).unwrap();
        let read = Blocks::open(image.path()).and_then(|it| it.read(&[0, 700, u32::MAX]));
        assert!(read.iter().all(|blocks| is_zero(&blocks[2])));
        image.as_file().write_all_at(&header[..80], 0).unwrap();
    }
}
