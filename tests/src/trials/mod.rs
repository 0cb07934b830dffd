//! Long trials: guest memory under writes, VMs under faults, migrations during upgrades.

pub mod carrier;
pub mod cloud;
pub mod connections;
pub mod dashboard;
pub mod fabric;
pub mod faults;
pub mod functions;
pub mod group;
pub mod lanes;
pub mod memory;
pub mod nova;
pub mod packages;
pub mod pauses;
pub mod post_copy;
pub mod protect;
pub mod silence;
mod silent;
pub mod soak;
pub mod tenants;
pub mod upgrade;
