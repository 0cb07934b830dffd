//! What proves that an arriving domain has never run, although nobody was there (decisions 188 and
//! 202).

use super::Shown;

/// What the guard of an arrival does about a QEMU that was not told to run, and has lost libvirt's
/// job. Only that job keeps `virsh resume` out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exposed {
    /// libvirt was about to end it, but its daemon may die first.
    End,
    /// Somebody has resumed it, so the note that it never ran is void.
    HasRun,
}

impl Exposed {
    /// None if its QEMU ends already. No later pause is shown as that of its migration.
    #[must_use]
    pub fn of(shown: Shown) -> Option<Self> {
        match shown {
            Shown::PausedByMigration => Some(Self::End),
            Shown::Running | Shown::PausedByOperator | Shown::Stopped => Some(Self::HasRun),
            Shown::Off => None,
        }
    }
}

/// Whether a QEMU that has ended is known for good not to have run its guest, even after its host has
/// booted. `never_resumed`: the note of this boot held after its end. `was_resumable`: it may have
/// lived on without libvirt's job, and unseen by its guard.
#[must_use]
pub fn outlasts_boot(never_resumed: bool, was_resumable: bool) -> bool {
    never_resumed && !was_resumable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_without_its_job_is_ended_only_while_its_migration_has_it_paused() {
        assert_eq!(Exposed::of(Shown::PausedByMigration), Some(Exposed::End));
        assert_eq!(Exposed::of(Shown::Off), None);
        for shown in [Shown::Running, Shown::PausedByOperator, Shown::Stopped] {
            assert_eq!(Exposed::of(shown), Some(Exposed::HasRun), "{shown:?}");
        }
    }
}
