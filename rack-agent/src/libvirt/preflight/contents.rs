//! The size and some parts of a network disk that has no ID. They can prove that a target has another
//! disk, but never that it has the same one.

use std::time::Duration;

use anyhow::Result;
use rackferry_libvirt::disks::Remote;
use rackferry_proto::v1::NetworkDisk;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use super::opening;
use crate::libvirt::Libvirt;

/// So many parts are spread evenly over a disk.
const PARTS: u64 = 16;
const PART_BYTES: u64 = 64 << 10;
/// The first partition usually begins here, and its file system notes each mount near its start.
const FIRST_PARTITION: u64 = 1 << 20;
/// All parts are read within this.
const READ_WITHIN: Duration = Duration::from_secs(5);

/// What a host finds in a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contents {
    pub bytes: u64,
    pub sample: Vec<u64>,
}

impl Contents {
    /// Cancel safe.
    pub async fn read(libvirt: &Libvirt, xml: &str, image: &Remote) -> Result<Self> {
        let mut reader = Box::pin(opening::open(libvirt, xml, image)).await?;
        let bytes = reader.bytes();
        let read = async {
            let mut sample = Vec::new();
            // At Ceph a read may take the guest's lock.
            for offset in offsets(if image.protocol == "rbd" { 0 } else { bytes }) {
                let mut part = vec![0; PART_BYTES.min(bytes - offset) as usize];
                reader.read_at(offset, &mut part).await?;
                sample.push(xxh3_64(&part));
            }
            anyhow::Ok(sample)
        };
        let sample = timeout(READ_WITHIN, read).await;
        reader.close().await;
        Ok(Self { bytes, sample: sample?? })
    }

    /// How they show that this is not the disk of which its source has told.
    pub fn difference(&self, told: &NetworkDisk) -> Option<String> {
        // Away from Ceph, only a size that was saved for a restart comes without a sample.
        let may_have_grown = told.sample.is_empty() && told.ceph.is_none();
        if self.bytes < told.bytes || self.bytes > told.bytes && !may_have_grown {
            return Some(format!("it has {} bytes, not {}", self.bytes, told.bytes));
        }
        (told.still && self.sample != told.sample).then(|| "its contents differ".to_owned())
    }
}

fn offsets(bytes: u64) -> Vec<u64> {
    let even = (0..PARTS).map(|part| bytes / PARTS * part / PART_BYTES * PART_BYTES);
    even.chain([FIRST_PARTITION]).filter(|offset| *offset < bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_lie_within_a_disk_of_any_size() {
        assert_eq!(offsets(0), [0_u64; 0]);
        assert_eq!(offsets(512), [0_u64; 16]);
        assert_eq!(offsets(16 << 30)[14..], [14 << 30, 15 << 30, FIRST_PARTITION]);
    }

    #[test]
    fn a_disk_may_have_grown_since_its_size_was_saved() {
        let saved = NetworkDisk { bytes: 8, ..Default::default() };
        let differs = |bytes| Contents { bytes, sample: vec![2] }.difference(&saved).is_some();
        assert_eq!([7, 8, 9].map(differs), [true, false, false]);
    }

    #[test]
    fn other_parts_prove_nothing_while_a_guest_writes() {
        let differs = |bytes, still| {
            let told = NetworkDisk { bytes: 8, sample: vec![1], still, ..Default::default() };
            Contents { bytes, sample: vec![2] }.difference(&told).is_some()
        };
        assert_eq!([differs(8, false), differs(8, true), differs(9, false)], [false, true, true]);
    }
}
