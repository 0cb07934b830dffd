//! How many pipelines a VM gets, and how fast that makes it. Agents, forecasts and the simulator
//! share this rule.

/// The most pipelines that one session has.
pub const MOST: u8 = 16;
/// Guest bytes per second of one pipeline, or of a session without any.
pub const RATE: f64 = 800e6;
/// Cores that one keeps busy at the source, with its thread in QEMU.
pub const CORES: u32 = 2;
/// Guest memory for which one is worth its set-up.
const MEMORY: u64 = 2 << 30;
/// Bytes per second of the link for which one is needed. Less than [`RATE`], as most pages shrink.
const LINK: f64 = 250e6;

/// None, or at least two. `link` is in bytes per second.
pub fn count(memory_bytes: u64, free_cores: u32, link: f64) -> u8 {
    let worthwhile =
        (memory_bytes / MEMORY).min((free_cores / CORES).into()).min((link / LINK) as u64);
    if worthwhile < 2 { 0 } else { worthwhile.min(MOST.into()) as u8 }
}

/// What one VM is expected to reach, in multiples of [`RATE`], if guests keep half the cores busy.
pub fn of_vm(memory_bytes: u64, cores: u32, link: f64) -> u32 {
    count(memory_bytes, cores / 2, link).max(1).into()
}

/// What all migrations of a host together are expected to reach, in multiples of [`RATE`].
pub fn of_host(cores: u32) -> u32 {
    (cores / 2 / CORES).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scarcest_of_memory_cores_and_link_decides() {
        let cases = [
            (2, 64, 12.5e9, 0),
            (8, 64, 12.5e9, 4),
            (64, 16, 12.5e9, 8),
            (64, 3, 12.5e9, 0),
            (64, 64, 125e6, 0),
            (64, 64, 1.25e9, 5),
            (4096, 512, f64::INFINITY, 16),
        ];
        for (gib, cores, link, expected) in cases {
            assert_eq!(count(gib << 30, cores, link), expected, "{gib} GiB, {cores} cores, {link}");
            assert!(of_vm(gib << 30, cores, link) <= of_host(cores));
        }
    }
}
