//! Forecast of a single migration from the VM alone, with typical hosts and links.

use rackferry_dedup_index::{Estimate, VmContent};
use rackferry_migrator_protocol::session::pipelines;
use rackferry_model::MoveOptions;

use crate::{Ending, Guest, Rates, forecast};

/// What a host whose cores are not known gets through, guest bytes per second, of all its migrations
/// together. What hosts really do is learned.
pub const HOST_RATE: f64 = pipelines::RATE;
/// What such a host packs for a migration, guest bytes per second.
pub(crate) const PACKING_RATE: f64 = HOST_RATE;
/// What a path carries of which nothing is known: 10 Gbit/s, bytes per second.
pub const LINK_RATE: f64 = 1.25e9;

/// Guest bytes per second of all migrations of a host with so many cores.
pub(crate) fn host_rate(cores: u32) -> f64 {
    HOST_RATE * f64::from(pipelines::of_host(cores))
}

/// Guest bytes per second of the migration of one VM, as far as links allow it.
pub(crate) fn vm_rate(memory_bytes: u64, cores: u32) -> f64 {
    HOST_RATE * f64::from(pipelines::of_vm(memory_bytes, cores, f64::INFINITY))
}

/// Is a VM of this size not expected to converge, even alone on its way and with nothing new to
/// bring? Then it is what its guest writes that counts.
pub fn diverges(memory_bytes: u64, content: &VmContent, options: &MoveOptions) -> bool {
    let guest = Guest::known(memory_bytes, content, Estimate::default());
    let rates = Rates {
        link: LINK_RATE,
        host: HOST_RATE,
        passing: HOST_RATE,
        packing: f64::INFINITY,
        speed: 1.0,
    };
    forecast(&guest, rates, options).ending != Ending::Converges
}
