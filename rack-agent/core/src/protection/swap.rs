//! How a backup's copies take the names of images on shared storage (decision 97).
//!
//! **Invariant:** the names lead to the images of one QEMU, or a mark shows that they may not.
//! After a boot from them, no earlier copy takes them.
//!
//! Each step is one atomic change of the storage, and follows from the names alone. All hosts list
//! a VM's disks in the same order.

/// The name that the copy of one disk has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyName {
    /// The one that it was created with.
    Own,
    /// Its swap has begun.
    Marked,
    /// The image's.
    Placed,
    Missing,
}

/// The next step of a backup that owns its VM. Numbers are those of disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Swap {
    Mark(usize),
    Place(usize),
    Run,
    /// It must never run.
    Lost(usize),
}

/// The next step of a host that boots from the images, or gives the copies up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Revoke {
    Remove(usize),
    Done,
    /// The images may be of different moments, and the copies are needed to mend that.
    HalfSwapped(usize),
}

pub fn swap(copies: &[CopyName]) -> Swap {
    let first = |name| copies.iter().position(|it| *it == name);
    match (first(CopyName::Missing), first(CopyName::Own), first(CopyName::Marked)) {
        _ if planted!(RunsUnswapped) => Swap::Run,
        (Some(disk), ..) => Swap::Lost(disk),
        (_, Some(disk), _) if copies.len() > 1 && !planted!(SwapUnmarked) => Swap::Mark(disk),
        (_, Some(disk), _) | (.., Some(disk)) => Swap::Place(disk),
        _ => Swap::Run,
    }
}

pub fn revoke(copies: &[CopyName]) -> Revoke {
    let first = |name| copies.iter().position(|it| *it == name);
    match (first(CopyName::Marked), first(CopyName::Own)) {
        (Some(disk), _) => Revoke::HalfSwapped(disk),
        (_, Some(disk)) if !planted!(CopyNotRevoked) => Revoke::Remove(disk),
        _ => Revoke::Done,
    }
}
