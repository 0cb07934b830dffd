//! The first frame of a connection: version, role and caller.

use std::net::SocketAddr;
use std::ops::Range;

use super::{FrameError, Put, Reader};

/// Version of the page protocol. A peer of another version is refused by name, not by accident.
pub const PROTOCOL_VERSION: u16 = 1;

/// The lanes of a migration's first disks. Each locks memory, so further disks use TCP.
pub const DISK_LANES: Range<u8> = 128..136;

/// What a connection is for. [`Role::needs`] says which agents know a role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// One moving VM: the caller is its source.
    Session {
        /// The migration's number in frames and index entries.
        session: u64,
        /// Generation the target will own with.
        generation: u64,
        /// The migration's name in the control plane.
        migration_id: String,
        /// The source will ask which contents are there ([`Ask`](super::Ask)). Older agents refuse
        /// such a greeting.
        asks: bool,
        /// The source will send what differs in pages ([`RunKind::Delta`](super::RunKind)). Older
        /// agents refuse such a greeting.
        deltas: bool,
        /// It will also send what differs from contents that other VMs have brought
        /// ([`RunKind::Similar`](super::RunKind)); only with deltas. Older agents refuse such a
        /// greeting.
        similar: bool,
    },
    /// Claims, fetches and the like between two agents.
    Neighbour,
    /// Leases for READs out of the called host's arena. Agents that know nothing of it refuse the
    /// connection, and lose nothing by it.
    Reader,
    /// What the guest of a VM that has moved wrote to its serial port before. Agents that know
    /// nothing of it refuse the connection, and lose nothing but that.
    Console {
        /// The migration's name in the control plane.
        migration_id: String,
    },
    /// What libvirt has to say of a domain that moves, from host to host. Agents that know nothing
    /// of it refuse the connection: then the domain stays.
    Domain {
        /// The migration's name in the control plane.
        migration_id: String,
    },
    /// A disk that moves with its domain, as a carried connection. Older agents refuse it, and
    /// take [`Role::Disk`]. `number` counts the connections of the migration.
    Blocks { migration: u64, number: u8 },
    /// A disk that moves with its domain, in the bytes that QEMU sends. Agents that know nothing of
    /// it take no such domain.
    Disk {
        /// The migration's name in the control plane.
        migration_id: String,
    },
    /// Set-up of RDMA for the session that follows, and its fallback. Agents without RDMA over the
    /// core link refuse the connection: then the session uses TCP.
    Lane {
        /// The migration's name in the control plane.
        migration_id: String,
        /// 0 for the session's own connection; [`DISK_LANES`] for those of disks.
        pipeline: u8,
    },
    /// A further connection for pages of the session that follows, numbered from 1. Older agents
    /// refuse it: then the session has none.
    Pipeline { session: u64, number: u8 },
    /// The comparison of a VM's disks before it moves. Agents that know nothing of it refuse the
    /// connection.
    Compare {
        /// The migration's name in the control plane.
        migration_id: String,
    },
    /// The offer of the local disks of a VM without libvirt. Older agents refuse it: then the VM
    /// stays.
    DiskOffer { migration: u64 },
    /// Checkpoints of a protected VM: the caller is its primary.
    Replica { session: u64 },
    /// A connection of a manager's migration, which was diverted on its way `to` this address.
    Carried { session: u64, to: SocketAddr },
    /// An image file for the migration or the move of a definition that has the number `copy`.
    /// `session` names the connection in index entries. Only for agents that have asked for it.
    File { copy: u64, session: u64 },
    /// The post-copy of a session: the caller is its source. Older agents refuse it.
    Postcopy { session: u64 },
    /// A connection of a preparation's round: `part` 0 carries guest memory, and the others disks.
    /// Older agents take no part in preparations, and so are never called.
    Prepare { round: u64, part: u8 },
    /// The answer of the called side: come in.
    Accepted,
}

/// First frame in each direction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// Stable number of the sender's host.
    pub host_id: u32,
    pub role: Role,
}

impl Hello {
    /// Appends the payload to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16(PROTOCOL_VERSION);
        out.put_u32(self.host_id);
        match &self.role {
            Role::Session { session, generation, migration_id, asks, deltas, similar } => {
                out.put_u8(match (*asks, *deltas, *similar) {
                    (false, false, _) => 1,
                    (true, false, _) => 5,
                    (false, true, false) => 6,
                    (true, true, false) => 7,
                    (false, true, true) => 8,
                    (true, true, true) => 9,
                });
                out.put_u64(*session);
                out.put_u64(*generation);
                out.put_text(migration_id);
            }
            Role::DiskOffer { migration } => {
                out.put_u8(23);
                out.put_u64(*migration);
            }
            Role::Replica { session } => {
                out.put_u8(15);
                out.put_u64(*session);
            }
            Role::Carried { session, to } => {
                out.put_u8(16);
                out.put_u64(*session);
                out.put_text(&to.to_string());
            }
            Role::Blocks { migration, number } => {
                out.put_u8(19);
                out.put_u64(*migration);
                out.put_u8(*number);
            }
            Role::File { copy, session } => {
                out.put_u8(20);
                out.put_u64(*copy);
                out.put_u64(*session);
            }
            Role::Postcopy { session } => {
                out.put_u8(24);
                out.put_u64(*session);
            }
            Role::Prepare { round, part } => {
                out.put_u8(25);
                out.put_u64(*round);
                out.put_u8(*part);
            }
            Role::Neighbour => out.put_u8(2),
            Role::Accepted => out.put_u8(3),
            Role::Reader => out.put_u8(4),
            Role::Console { migration_id } => {
                out.put_u8(10);
                out.put_text(migration_id);
            }
            Role::Domain { migration_id } => {
                out.put_u8(11);
                out.put_text(migration_id);
            }
            Role::Disk { migration_id } => {
                out.put_u8(12);
                out.put_text(migration_id);
            }
            Role::Lane { migration_id, pipeline: 0 } => {
                out.put_u8(13);
                out.put_text(migration_id);
            }
            Role::Lane { migration_id, pipeline } => {
                out.put_u8(18);
                out.put_text(migration_id);
                out.put_u8(*pipeline);
            }
            Role::Pipeline { session, number } => {
                out.put_u8(17);
                out.put_u64(*session);
                out.put_u8(*number);
            }
            Role::Compare { migration_id } => {
                out.put_u8(14);
                out.put_text(migration_id);
            }
        }
    }

    /// Decodes and checks the version.
    pub fn decode(payload: &[u8]) -> Result<Self, FrameError> {
        let mut r = Reader::new(payload);
        let theirs = r.u16()?;
        if theirs != PROTOCOL_VERSION {
            return Err(FrameError::Version { theirs });
        }
        let host_id = r.u32()?;
        let role = match r.u8()? {
            role @ (1 | 5..=9) => Role::Session {
                session: r.u64()?,
                generation: r.u64()?,
                migration_id: r.text()?.to_owned(),
                asks: matches!(role, 5 | 7 | 9),
                deltas: matches!(role, 6..=9),
                similar: matches!(role, 8 | 9),
            },
            2 => Role::Neighbour,
            3 => Role::Accepted,
            4 => Role::Reader,
            10 => Role::Console { migration_id: r.text()?.to_owned() },
            11 => Role::Domain { migration_id: r.text()?.to_owned() },
            12 => Role::Disk { migration_id: r.text()?.to_owned() },
            13 => Role::Lane { migration_id: r.text()?.to_owned(), pipeline: 0 },
            14 => Role::Compare { migration_id: r.text()?.to_owned() },
            15 => Role::Replica { session: r.u64()? },
            16 => Role::Carried {
                session: r.u64()?,
                to: r.text()?.parse().map_err(|_| FrameError::Text)?,
            },
            17 => Role::Pipeline { session: r.u64()?, number: r.u8()? },
            18 => Role::Lane { migration_id: r.text()?.to_owned(), pipeline: r.u8()? },
            19 => Role::Blocks { migration: r.u64()?, number: r.u8()? },
            20 => Role::File { copy: r.u64()?, session: r.u64()? },
            23 => Role::DiskOffer { migration: r.u64()? },
            24 => Role::Postcopy { session: r.u64()? },
            25 => Role::Prepare { round: r.u64()?, part: r.u8()? },
            n => return Err(FrameError::Value { field: "role", value: n.into() }),
        };
        r.finish()?;
        Ok(Self { host_id, role })
    }
}
