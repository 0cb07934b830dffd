//! Page digests and the content index (pure: no I/O, no clock, no threads of its own).
//!
//! * [`PageHasher`] gives pages their identity, many pages side by side; [`is_zero`] spots the
//!   commonest page.
//! * [`DomainId`] makes that identity differ between tenants, but for [`PublicContents`].
//! * [`Rendezvous`] says which live agent of a rack keeps the index entry of a [`Digest`].
//! * [`IndexShard`] is that agent's part of the index: which session sends which content over a
//!   crossing.
//! * [`PresentIndex`] is its part of what the rack has already, whichever host has it.
//! * [`ContentMap`] knows where content lies in this host's own memory.
//! * [`BlockIndex`] knows where it lies in this host's disk images.
//! * [`SimilarPages`] finds pages of which a page differs little.
//! * [`Sketch`] tells what VMs and racks have in common, from a sample of their contents;
//!   [`VmContent`] has a VM's.
//!
//! Index and map are soft state: losing an entry costs bytes on a link, never a guest. Therefore
//! both refuse entries rather than grow past their ceiling.

mod batch;
mod blocks;
mod content;
mod digest;
pub mod disks;
mod domain;
mod estimate;
mod owners;
mod present;
mod rendezvous;
mod shard;
mod similar;
mod sketch;
mod table;
mod vm_content;
mod zero;

pub use batch::PageHasher;
pub use blocks::{Block, BlockIndex, Fingerprint, SEGMENT_BLOCKS};
pub use content::{ContentMap, Location};
pub use digest::{Digest, DigestBuildHasher, DigestHasher, DomainKey};
pub use domain::{DomainId, PublicContents};
pub use estimate::{Estimate, Tally};
pub use present::PresentIndex;
pub use rendezvous::Rendezvous;
pub use shard::{ClaimAnswer, Holder, IndexShard};
pub use similar::{Features, Place, SimilarPages, difference, xor};
pub use sketch::{
    EncodedSketch, OtherEpoch, SAMPLES_MAX, Sketch, SketchBuilder, SketchError, SketchKey,
    THRESHOLD_BITS, THRESHOLD_BITS_MAX, Token, threshold_bits,
};
pub use vm_content::{DirtyWindow, VmContent};
pub use zero::is_zero;

/// Bytes in a page: QEMU's target page on every machine type we carry.
pub const PAGE_SIZE: usize = 4096;

/// The bytes of one page.
pub type Page = [u8; PAGE_SIZE];
