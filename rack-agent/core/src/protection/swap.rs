//! How a backup's copies take the names of images on shared storage (decision 97).
//!
//! **Invariant:** the names lead to the images of one QEMU, or a mark shows that they may not.
//! After a boot from them, no earlier copy takes them.
//!
//! **Invariant:** the primary's image has a name after each step.
//!
//! Each step is one atomic change of the storage, and follows from the names alone. All hosts list
//! a VM's disks in the same order.

/// The name that the copy of one disk has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyName {
    /// The copy has the name that it was created with.
    Own,
    /// The copy's name shows that its swap has begun.
    Marked,
    /// The copy has the image's name.
    Placed,
    Missing,
}

/// A name under which the primary's image outlasts the swap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aside {
    /// Every replaced image gets this name, and the next failover takes it away.
    Stale,
    /// An image that may have confirmed writes also gets this name, which stays.
    Unmerged,
}

/// What an [`Aside`] name leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    Nothing,
    /// The file that has the image's name.
    Image,
    Other,
}

/// What the storage shows of one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Names {
    pub copy: CopyName,
    /// The image's name leads to a file.
    pub has_image: bool,
    pub stale: Holder,
    /// None if the copy has all confirmed writes, so that the image needs no such name.
    pub unmerged: Option<Holder>,
    /// The file has UEFI variables, which libvirt would make anew if they had no name.
    pub is_variables: bool,
}

/// The next step of a backup that owns its VM. Numbers are those of disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Swap {
    /// Take this name from the file that has it.
    Free(usize, Aside),
    /// Give the image this name too. NFS cannot exchange two names.
    Link(usize, Aside),
    /// Rename the copy, to show that a swap of several disks has begun.
    Mark(usize),
    /// Rename the image to its stale name, so that nothing boots it beside another disk's copy.
    Vacate(usize),
    /// Give the copy the image's name.
    Place(usize),
    Run,
    /// The copy is gone, so the backup must never run.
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

pub fn swap(disks: &[Names]) -> Swap {
    let first = |name| disks.iter().position(|it| it.copy == name);
    let keep_unmerged = |(at, disk): (usize, &Names)| disk.keep(at, Aside::Unmerged);
    if planted!(RunsUnswapped) {
        return Swap::Run;
    } else if let Some(at) = first(CopyName::Missing) {
        return Swap::Lost(at);
    } else if let Some(step) = disks.iter().enumerate().find_map(keep_unmerged) {
        return step;
    }
    match (first(CopyName::Own), first(CopyName::Marked)) {
        (Some(at), _) if disks.len() > 1 && !planted!(SwapUnmarked) => Swap::Mark(at),
        (Some(at), _) | (_, Some(at)) => vacate_after(disks, at)
            .or_else(|| disks[at].keep(at, Aside::Stale))
            .unwrap_or(Swap::Place(at)),
        (None, None) => Swap::Run,
    }
}

/// The next step that takes the names from the images of the disks after `placed`, which is about
/// to get its copy.
fn vacate_after(disks: &[Names], placed: usize) -> Option<Swap> {
    if disks[placed].is_variables || planted!(PlacedBesideImage) {
        return None;
    }
    let would_boot = |it: &Names| it.copy == CopyName::Marked && it.has_image && !it.is_variables;
    let at = (placed + 1..disks.len()).find(|at| would_boot(&disks[*at]))?;
    Some(match disks[at].stale {
        Holder::Nothing => Swap::Vacate(at),
        // A rename between two names of one file does nothing.
        Holder::Image | Holder::Other => Swap::Free(at, Aside::Stale),
    })
}

impl Names {
    /// The next step that gives the primary's image a second name. `at` is the number of the disk.
    fn keep(&self, at: usize, aside: Aside) -> Option<Swap> {
        let holder = if aside == Aside::Stale { self.stale } else { self.unmerged? };
        match holder {
            _ if !self.has_image || self.copy == CopyName::Placed => None,
            Holder::Nothing => Some(Swap::Link(at, aside)),
            Holder::Other if !planted!(AnyLinkCounts) => Some(Swap::Free(at, aside)),
            Holder::Other | Holder::Image => None,
        }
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
