//! How much prepared memory a host may hold. It has no memory of its own: it only uses what VMs
//! leave free.

/// This part of a host's memory stays available. It is what an arriving VM may take between two
/// looks.
const RESERVED_PART: u64 = 16;

/// The bounds of prepared memory at one moment, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// The setting `scan.prepared_memory_mib`.
    pub limit: u64,
    /// What the host's VMs leave of `guest_memory_mib`.
    pub unclaimed: u64,
    /// The kernel's figures. They also show VMs that a manager starts, and other programs.
    pub available: u64,
    pub total: u64,
}

/// The prepared memory of one VM.
#[derive(Clone, Copy, Debug)]
pub struct Held {
    pub bytes: u64,
    /// The host has admitted the VM. It is about to use this memory, which goes right afterwards.
    /// So only the limit and the kernel's figures count, or the last VM for a full host would lose
    /// its preparation.
    pub is_arriving: bool,
}

impl Room {
    /// The most that these memories may have together, by the limit and the kernel's figures.
    fn most(&self, held: &[Held]) -> u64 {
        let bytes: u64 = held.iter().map(|it| it.bytes).sum();
        self.limit.min((bytes + self.available).saturating_sub(self.total / RESERVED_PART))
    }

    /// The most that these memories may grow to together.
    pub fn ceiling(&self, held: &[Held]) -> u64 {
        let arriving: u64 = held.iter().filter(|it| it.is_arriving).map(|it| it.bytes).sum();
        self.most(held).min(self.unclaimed.saturating_add(arriving))
    }

    /// The bytes that each of these memories may keep. Earlier ones are served first.
    pub fn kept(&self, held: &[Held]) -> Vec<u64> {
        let (mut left, mut unclaimed) = (self.most(held), self.unclaimed);
        let keep = |it: &Held| {
            let mut kept = it.bytes.min(left);
            if !it.is_arriving {
                kept = kept.min(unclaimed);
                unclaimed -= kept;
            }
            left -= kept;
            kept
        };
        held.iter().map(keep).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AMPLE: Room = Room { limit: u64::MAX, unclaimed: 100, available: 1000, total: 1600 };
    const HELD: [Held; 3] = [
        Held { bytes: 30, is_arriving: true },
        Held { bytes: 20, is_arriving: false },
        Held { bytes: 10, is_arriving: false },
    ];

    fn judged(room: Room) -> (u64, Vec<u64>) {
        (room.ceiling(&HELD), room.kept(&HELD))
    }

    #[test]
    fn admitted_vms_displace_all_prepared_memory_but_their_own() {
        assert_eq!(judged(AMPLE), (130, vec![30, 20, 10]));
        assert_eq!(judged(Room { unclaimed: 25, ..AMPLE }), (55, vec![30, 20, 5]));
        assert_eq!(judged(Room { unclaimed: 0, ..AMPLE }), (30, vec![30, 0, 0]));
    }

    #[test]
    fn the_limit_and_the_kernel_displace_that_too() {
        assert_eq!(judged(Room { limit: 45, ..AMPLE }), (45, vec![30, 15, 0]));
        assert_eq!(judged(Room { available: 100, ..AMPLE }), (60, vec![30, 20, 10]));
        assert_eq!(judged(Room { available: 60, ..AMPLE }), (20, vec![20, 0, 0]));
        assert_eq!(judged(Room { available: 0, ..AMPLE }), (0, vec![0, 0, 0]));
    }
}
