//! What a target still knows of an arriving domain after its host has booted (decision 188).

/// Whether a QEMU that has ended is known for good not to have run its guest, even after its host has
/// booted. `never_resumed`: the note of this boot held after its end. `was_resumable`: it has lived on
/// without libvirt's job, which alone keeps `virsh resume` out.
#[must_use]
pub fn outlasts_boot(never_resumed: bool, was_resumable: bool) -> bool {
    never_resumed && !was_resumable
}
