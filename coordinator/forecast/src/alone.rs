//! Forecast of a single migration from the VM alone, with typical hosts and links.

use rackferry_dedup_index::{Estimate, VmContent};
use rackferry_model::MoveOptions;

use crate::{Ending, Guest, Rates, forecast};

/// What a host gets through, guest bytes per second, of all its migrations together: one core each
/// for reading, hashing and sending. What hosts really do is learned.
pub const HOST_RATE: f64 = 800e6;
/// What a path carries of which nothing is known: 10 Gbit/s, bytes per second.
pub const LINK_RATE: f64 = 1.25e9;

/// Is a VM of this size not expected to converge, even alone on its way and with nothing new to
/// bring? Then it is what its guest writes that counts.
pub fn diverges(memory_bytes: u64, content: &VmContent, options: &MoveOptions) -> bool {
    let guest = Guest::known(memory_bytes, content, Estimate::default());
    let rates = Rates { link: LINK_RATE, host: HOST_RATE };
    forecast(&guest, rates, options).ending != Ending::Converges
}
