//! The numbers under which hosts claim contents. Claims are revoked by number, so no two kinds may
//! share one. A migration or a pair uses its id, which is below 2^48; the highest bit tells the
//! other kinds apart.

/// The number for contents that no session has brought.
pub const SCANNED: u64 = 0;
/// The number by which a source counts the holders of blocks in images. A claim with this number as
/// its crossing claims nothing: it asks for contents of the called host's images.
pub const IN_IMAGES: u64 = u64::MAX - 2;
/// Set in numbers that stand for a scanned memory.
pub const MEMORY: u64 = 1 << 63;
/// Set in the sessions and crossings that carriers choose. They use all lower bits.
pub const CARRIED: u64 = 1 << 62;
const FILE: u64 = 1 << 61;
const FIRST_COPY: u64 = 1 << 60;

pub fn of_memory(host: u32, memory: u32) -> u64 {
    MEMORY | u64::from(host) << 32 | u64::from(memory)
}

pub fn of_carrier(random: u64) -> u64 {
    CARRIED | random & (CARRIED - 1)
}

/// The number for a file that is copied whole.
pub fn of_file(random: u64) -> u64 {
    FILE | random & (FILE - 1)
}

/// The number for the blocks that a pair's backup gets first.
pub fn of_first_copy(pair: u64) -> u64 {
    FIRST_COPY | pair
}

/// The number for the connection of a mirrored disk.
pub fn of_disk(migration: u64, number: u8) -> u64 {
    (1 + u64::from(number)) << 48 | migration
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ranges_of_the_kinds_do_not_overlap() {
        let last_id = (1 << 48) - 1;
        let ranges = [
            [SCANNED, last_id],
            [of_disk(1, 0), of_disk(last_id, u8::MAX)],
            [1, last_id].map(of_first_copy),
            [0, u64::MAX].map(of_file),
            [0, u64::MAX].map(of_carrier),
            [of_memory(0, 0), IN_IMAGES],
        ];
        assert!(ranges.as_flattened().is_sorted_by(|a, b| a < b));
    }
}
