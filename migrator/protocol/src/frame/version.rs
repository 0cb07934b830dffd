//! Which version of the page protocol has which feature.
//!
//! Two agents agree on a version in their TLS handshake (`rackferry-pages/N`). Over plain TCP they
//! know no version, and an older agent shows only by hanging up on a greeting.

use super::Role;

/// What an agent knows only from some version on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Frames have no checksums: TLS finds what was damaged.
    NoChecksums,
    /// A session may ask which contents are there, and may send deltas and similar pages.
    QuestionsAndDeltas,
    /// Neighbours read pages by RDMA.
    Readers,
    /// Digests travel with their pages, and a target says how long it waits for frames.
    DirectDigests,
    /// Domains of libvirt migrate, with their disks as QEMU sends them.
    Domains,
    /// The history of a console follows its VM.
    Consoles,
    /// RDMA may cross the core link.
    Lanes,
    /// The disks of a VM are compared before it moves.
    DiskComparison,
    /// A session may have further connections.
    Pipelines,
    /// A protected VM sends checkpoints.
    Replicas,
    /// The connections of a manager's migrations are carried.
    Carrier,
    /// Verify mode hashes the digests of pages, not their bytes.
    VerifyByPage,
    /// The blocks of disks and image files travel as content, also for VMs without libvirt.
    CarriedDisks,
    /// A VM may run on its target before all its pages are there.
    Postcopy,
    /// [`Kind::PackedStream`](super::Kind::PackedStream) is known.
    PackedStreams,
    /// [`Kind::ChainedBatch`](super::Kind::ChainedBatch) is known.
    ChainedBatches,
    /// A batch may have any [`Codec`](super::Codec), and [`Noise`](super::Noise) beside its
    /// compressed data.
    Rungs,
    /// [`Kind::Urgent`](super::Kind::Urgent) is known.
    Urgency,
    /// The content of a VM may be sent ahead of its migration.
    Preparations,
    /// A source lists the network disks of a VM in each attempt.
    NetworkDisks,
}

impl Feature {
    /// The first version that has the feature.
    pub const fn since(self) -> usize {
        match self {
            Self::NoChecksums | Self::QuestionsAndDeltas | Self::Readers => 2,
            Self::DirectDigests | Self::Domains | Self::Consoles | Self::Lanes => 3,
            Self::DiskComparison | Self::Pipelines | Self::Replicas | Self::Carrier => 4,
            Self::VerifyByPage => 5,
            Self::CarriedDisks | Self::Postcopy => 6,
            Self::PackedStreams => 7,
            Self::ChainedBatches => 8,
            Self::Rungs | Self::Urgency | Self::Preparations | Self::NetworkDisks => 9,
        }
    }

    /// Whether a peer of this version has the feature; none if its version is not known.
    pub fn is_in(self, version: Option<usize>) -> Option<bool> {
        version.map(|version| version >= self.since())
    }
}

impl Role {
    /// The feature without which an agent hangs up on this greeting; none if all agents know it.
    pub const fn needs(&self) -> Option<Feature> {
        Some(match self {
            Self::Session { asks: false, deltas: false, .. } | Self::Neighbour | Self::Accepted => {
                return None;
            }
            Self::Session { .. } => Feature::QuestionsAndDeltas,
            Self::Reader => Feature::Readers,
            Self::Console { .. } => Feature::Consoles,
            Self::Domain { .. } | Self::Disk { .. } => Feature::Domains,
            Self::Lane { pipeline: 0, .. } => Feature::Lanes,
            Self::Lane { .. } | Self::Pipeline { .. } => Feature::Pipelines,
            Self::Compare { .. } => Feature::DiskComparison,
            Self::Replica { .. } => Feature::Replicas,
            Self::Carried { .. } => Feature::Carrier,
            Self::Blocks { .. } | Self::DiskOffer { .. } | Self::File { .. } => {
                Feature::CarriedDisks
            }
            Self::Postcopy { .. } => Feature::Postcopy,
            Self::Prepare { .. } => Feature::Preparations,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_is_called_with_the_roles_that_it_knows() {
        let id = String::new;
        let session = |asks| Role::Session {
            session: 1,
            generation: 1,
            migration_id: id(),
            asks,
            deltas: asks,
            similar: asks,
        };
        // The version of each release, and the roles that were new in it.
        let releases = [
            (1, vec![session(false), Role::Neighbour]),
            (2, vec![session(true), Role::Reader]),
            (
                3,
                vec![
                    Role::Console { migration_id: id() },
                    Role::Domain { migration_id: id() },
                    Role::Disk { migration_id: id() },
                    Role::Lane { migration_id: id(), pipeline: 0 },
                ],
            ),
            (
                4,
                vec![
                    Role::Compare { migration_id: id() },
                    Role::Pipeline { session: 1, number: 1 },
                    Role::Lane { migration_id: id(), pipeline: 1 },
                    Role::Replica { session: 1 },
                    Role::Carried { session: 1, to: ([127, 0, 0, 1], 1).into() },
                ],
            ),
            (
                8,
                vec![
                    Role::Blocks { migration: 1, number: 0 },
                    Role::DiskOffer { migration: 1 },
                    Role::File { copy: 1, session: 1 },
                    Role::Postcopy { session: 1 },
                ],
            ),
            (9, vec![Role::Prepare { round: 1, part: 0 }]),
        ];
        for (new_in, roles) in &releases {
            for role in roles {
                for (version, _) in &releases {
                    let knows = role.needs().is_none_or(|it| it.since() <= *version);
                    assert_eq!(knows, version >= new_in, "{role:?} in {version}");
                }
            }
        }
    }
}
