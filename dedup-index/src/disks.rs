//! Disks are sketched like memories, with allocated blocks for pages. These bounds keep the
//! sketches of terabytes small (decision 88).

use crate::{Sketch, THRESHOLD_BITS, VmContent};

/// The most samples of an image, or of a VM's disks together: 32 GiB at [`THRESHOLD_BITS`].
const DISK_SAMPLES_MAX: usize = 1 << 13;
/// The most samples of all images that a host reports.
pub const HOST_SAMPLES_MAX: usize = 1 << 16;
pub const HOST_IMAGES_MAX: usize = 1 << 10;

/// Images as one disk. None if there are none, or if their epochs differ.
pub fn united<'a>(images: impl IntoIterator<Item = &'a VmContent>) -> Option<VmContent> {
    let mut images = images.into_iter();
    let mut all = images.next()?.clone();
    for image in images {
        all.pages += image.pages;
        all.zero_pages += image.zero_pages;
        all.sketch = all.sketch.union(&image.sketch).ok()?;
    }
    all.sketch = thinned(&all.sketch);
    all.distinct_pages = (all.sketch.contents().expected as u64).min(all.pages - all.zero_pages);
    Some(all)
}

/// At a threshold that leaves about as many samples as a disk may have, or fewer.
pub fn thinned(sketch: &Sketch) -> Sketch {
    let halvings = sketch.len().div_ceil(DISK_SAMPLES_MAX).next_power_of_two().ilog2();
    sketch.coarser(sketch.threshold_bits() + halvings as u8)
}

/// What a host reports of its images. If they do not fit at [`THRESHOLD_BITS`], the largest are
/// left out: base images are small.
pub fn reported(mut images: Vec<Sketch>) -> Vec<Sketch> {
    images.retain(|image| !image.is_empty());
    images.sort_by_key(|image| (image.len() as u64) << image.threshold_bits());
    images.truncate(HOST_IMAGES_MAX);
    let mut bits = 0;
    while images.iter().map(Sketch::len).sum::<usize>() > HOST_SAMPLES_MAX {
        if bits < THRESHOLD_BITS {
            bits += 1;
            images.iter_mut().for_each(|image| *image = image.coarser(bits));
        } else {
            images.pop();
        }
    }
    images
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Digest, DomainKey, SketchBuilder, SketchKey};

    fn image(samples: u64, bits: u8) -> VmContent {
        let mut builder = SketchBuilder::new(SketchKey::new(&DomainKey([1; 32]), 1), bits);
        for number in 0..samples {
            let digest = (u128::MAX / u128::from(samples) * u128::from(number)) >> bits;
            builder.insert(&Digest(digest.to_be_bytes()), 1024);
        }
        VmContent { pages: samples << bits, sketch: builder.finish(), ..VmContent::default() }
    }

    #[test]
    fn equal_disks_count_once_in_a_bounded_sketch() {
        let disk = image(20_000, 10);
        let both = united([&disk, &disk]).unwrap();
        assert_eq!((both.pages, both.sketch.threshold_bits()), (2 * disk.pages, 12));
        assert!(both.distinct_pages.abs_diff(disk.pages) < disk.pages / 100);
    }

    #[test]
    fn a_base_image_is_reported_beside_terabytes() {
        let mut images = vec![image(8000, 15).sketch; 20];
        images.push(image(4000, 7).sketch);
        let reported = reported(images);
        assert_eq!((reported.len(), reported[0].threshold_bits()), (9, THRESHOLD_BITS));
    }
}
