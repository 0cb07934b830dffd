//! The copy of local disks where the agents run the QEMUs (decision 92). The source offers the
//! images as JSON; the target answers with an empty frame when its QEMU exports them, each under
//! its position in the offer.

mod source;
mod target;

use std::time::Duration;

pub use source::offer;
pub use target::{arriving, expect, lacks_disks, receive_offer};

/// A target has created the images and started its QEMU within this.
const PREPARED_WITHIN: Duration = Duration::from_secs(60);
