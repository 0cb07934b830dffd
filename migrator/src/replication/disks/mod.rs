//! Disks, epoch by epoch.
//!
//! QEMU mirrors each write to the primary before the guest sees it complete, and `stop` waits for
//! all writes. So the writes of an epoch are queued before its checkpoint. The backup keeps them
//! until that comes.

mod devices;
mod files;
mod first_copy;
mod journal;
mod mirrors;
mod replicas;
mod seals;
mod served;

pub use devices::{Device, DeviceCopy, Rollback};
pub use files::{Files, check_room};
pub use first_copy::FirstCopy;
pub(super) use first_copy::{CopyReader, CopyWriter};
pub use journal::{Image, redo};
pub(super) use mirrors::Mirrors;
pub use replicas::Replicas;
pub use seals::Seals;
pub use served::check_image_tool;

/// Its writes, and the first copy with them, overwrite no checkpoint: the backup need not keep them.
const FIRST_EPOCH: u64 = 1;
/// Larger writes travel in parts.
const PART_BYTES: usize = 256 << 10;
/// A backup flushes after so many bytes, so that no flush is taken for a failure.
const STEP_BYTES: usize = 32 << 20;
