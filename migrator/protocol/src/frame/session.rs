//! Frames of a session connection, except batches.

use std::time::Duration;

use super::{Ask, DiskWrite, FrameError, Kind, Present, Put, Reader};

/// Digest of a VM's memory blocks, for verify mode.
pub type MemoryDigest = [u8; 32];

/// What a source sends besides batches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FromSource {
    /// Bytes of QEMU's stream outside RAM.
    Stream {
        /// A section or command ends with the last of them.
        boundary: bool,
        /// What to forward.
        bytes: Vec<u8>,
    },
    /// ram's START section up to the end of its block list, to be forwarded unchanged.
    RamStart(Vec<u8>),
    /// So many of QEMU's barriers lie before the batches that follow. Only with pipelines.
    Interval(u32),
    /// Nothing after this concerns RAM.
    RamEnd,
    /// Everything after this is QEMU's stream as it is, RAM records included. `last` is the block
    /// and number of the page that QEMU sent last (its records may continue in that block), none if
    /// it sent none.
    Fallback {
        /// Block and page.
        last: Option<(u16, u32)>,
    },
    /// A question about contents that are to be sent; only if the greeting has said that there will
    /// be some.
    Ask(Ask),
    /// Bytes of each writable disk of a protected VM.
    Disks(Vec<u64>),
    DiskWrite(DiskWrite),
    /// A part of the device state of the next checkpoint. An empty one, which older backups ignore,
    /// asks for [`FromTarget::Patchable`].
    Devices(Vec<u8>),
    /// A part of the [patches](super::Patch) of the next checkpoint.
    Patches(Vec<u8>),
    /// All pages, disk writes and device state up to the end of this epoch were sent.
    Checkpoint(u64),
    /// Whether the VM waits for this connection from now on, so that the target must not yield its
    /// CPUs to guests.
    Urgent(bool),
    /// The VM may run at the target.
    Go,
    /// The move is off.
    Abort(String),
}

/// What a target sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FromTarget {
    /// Progress of batches.
    Ack(Ack),
    /// References that cannot be resolved at the target: send the bytes.
    Missing(Vec<Lost>),
    /// Bytes of the return path (never SHUT).
    ReturnPath(Vec<u8>),
    /// QEMU has loaded everything and is paused. The digest is there in verify mode.
    Loaded(Option<MemoryDigest>),
    /// The answer to a question about contents.
    Present(Present),
    /// The backup can run the VM from the end of this epoch.
    Checkpointed(u64),
    /// The blocks that the backup can patch.
    Patchable(Vec<u16>),
    Listener(Listener),
    /// So many pieces of a carried connection were written to QEMU.
    Delivered(u64),
    /// The VM runs.
    Running,
    /// The move is off.
    Abort(String),
}

/// The QEMU to which a connection is to be carried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    /// Tells the connections of one migration from those of the next attempt.
    pub pid: u32,
    pub name: String,
    /// Empty if it has none.
    pub uuid: String,
}

/// Batches received in order, and those of them that are resolved (in any order).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ack {
    /// All batches below this number have arrived.
    pub received: u64,
    /// Batches whose pages are all in place.
    pub resolved: Vec<u64>,
    /// How long the target has waited for frames since the session began. Only between agents that
    /// have agreed upon it.
    pub waited: Option<Duration>,
}

/// A reference of a batch that was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lost {
    /// Number of the batch.
    pub seq: u64,
    /// Position among the references of the batch.
    pub index: u32,
}

impl FromSource {
    /// Appends the payload to `out` and names its kind.
    pub fn encode(&self, out: &mut Vec<u8>) -> Kind {
        match self {
            Self::Stream { boundary, bytes } => {
                out.put_u8((*boundary).into());
                out.extend_from_slice(bytes);
                Kind::Stream
            }
            Self::RamStart(head) => {
                out.extend_from_slice(head);
                Kind::RamStart
            }
            Self::Interval(interval) => {
                out.put_u32(*interval);
                Kind::Interval
            }
            Self::RamEnd => Kind::RamEnd,
            Self::Fallback { last } => {
                if let Some((block, page)) = last {
                    out.put_u16(*block);
                    out.put_u32(*page);
                }
                Kind::Fallback
            }
            Self::Ask(ask) => {
                ask.encode(out);
                Kind::Ask
            }
            Self::Disks(sizes) => {
                out.put_u32(sizes.len() as u32);
                sizes.iter().for_each(|bytes| out.put_u64(*bytes));
                Kind::Disks
            }
            Self::DiskWrite(write) => {
                write.encode(out);
                Kind::DiskWrite
            }
            Self::Devices(bytes) => {
                out.extend_from_slice(bytes);
                Kind::Devices
            }
            Self::Patches(bytes) => {
                out.extend_from_slice(bytes);
                Kind::Patches
            }
            Self::Checkpoint(epoch) => {
                out.put_u64(*epoch);
                Kind::Checkpoint
            }
            Self::Urgent(is_urgent) => {
                out.put_u8((*is_urgent).into());
                Kind::Urgent
            }
            Self::Go => Kind::Go,
            Self::Abort(reason) => {
                out.put_text(reason);
                Kind::Abort
            }
        }
    }

    /// Decodes a frame of a source that is not a batch, a supply or a hello.
    pub fn decode(kind: Kind, payload: &[u8]) -> Result<Self, FrameError> {
        let mut r = Reader::new(payload);
        let frame = match kind {
            Kind::Stream => {
                let boundary = r.u8()? == 1;
                return Ok(Self::Stream { boundary, bytes: r.rest().to_vec() });
            }
            Kind::RamStart => return Ok(Self::RamStart(payload.to_vec())),
            Kind::Interval => Self::Interval(r.u32()?),
            Kind::RamEnd => Self::RamEnd,
            Kind::Fallback if payload.is_empty() => Self::Fallback { last: None },
            Kind::Fallback => Self::Fallback { last: Some((r.u16()?, r.u32()?)) },
            Kind::Ask => return Ok(Self::Ask(Ask::decode(payload)?)),
            Kind::Disks => {
                Self::Disks((0..r.count(8)?).map(|_| r.u64()).collect::<Result<_, _>>()?)
            }
            Kind::DiskWrite => return DiskWrite::decode(payload).map(Self::DiskWrite),
            Kind::Devices => return Ok(Self::Devices(payload.to_vec())),
            Kind::Patches => return Ok(Self::Patches(payload.to_vec())),
            Kind::Checkpoint => Self::Checkpoint(r.u64()?),
            Kind::Urgent => Self::Urgent(r.u8()? == 1),
            Kind::Go => Self::Go,
            Kind::Abort => Self::Abort(r.text()?.to_owned()),
            got => return Err(FrameError::Unexpected { got }),
        };
        r.finish()?;
        Ok(frame)
    }
}

impl FromTarget {
    /// Appends the payload to `out` and names its kind.
    pub fn encode(&self, out: &mut Vec<u8>) -> Kind {
        match self {
            Self::Ack(ack) => {
                out.put_u64(ack.received);
                out.put_u32(ack.resolved.len() as u32);
                ack.resolved.iter().for_each(|seq| out.put_u64(*seq));
                if let Some(waited) = ack.waited {
                    out.put_u64(waited.as_micros() as u64);
                }
                Kind::Ack
            }
            Self::Missing(lost) => {
                out.put_u32(lost.len() as u32);
                for l in lost {
                    out.put_u64(l.seq);
                    out.put_u32(l.index);
                }
                Kind::Missing
            }
            Self::ReturnPath(bytes) => {
                out.extend_from_slice(bytes);
                Kind::ReturnPath
            }
            Self::Loaded(digest) => {
                if let Some(d) = digest {
                    out.extend_from_slice(d);
                }
                Kind::Loaded
            }
            Self::Present(present) => {
                present.encode(out);
                Kind::Present
            }
            Self::Checkpointed(epoch) => {
                out.put_u64(*epoch);
                Kind::Checkpointed
            }
            Self::Patchable(blocks) => {
                out.put_u32(blocks.len() as u32);
                blocks.iter().for_each(|block| out.put_u16(*block));
                Kind::Patchable
            }
            Self::Listener(Listener { pid, name, uuid }) => {
                out.put_u32(*pid);
                out.put_text(name);
                out.put_text(uuid);
                Kind::Listener
            }
            Self::Delivered(pieces) => {
                out.put_u64(*pieces);
                Kind::Delivered
            }
            Self::Running => Kind::Running,
            Self::Abort(reason) => {
                out.put_text(reason);
                Kind::Abort
            }
        }
    }

    /// Decodes a frame of a target.
    pub fn decode(kind: Kind, payload: &[u8]) -> Result<Self, FrameError> {
        let mut r = Reader::new(payload);
        let frame = match kind {
            Kind::Ack => {
                let received = r.u64()?;
                let n = r.count(8)?;
                let resolved = (0..n).map(|_| r.u64()).collect::<Result<_, _>>()?;
                let waited = if r.is_empty() { None } else { Some(r.u64()?) };
                Self::Ack(Ack { received, resolved, waited: waited.map(Duration::from_micros) })
            }
            Kind::Missing => {
                let n = r.count(12)?;
                let lost = |r: &mut Reader<'_>| Ok(Lost { seq: r.u64()?, index: r.u32()? });
                Self::Missing((0..n).map(|_| lost(&mut r)).collect::<Result<_, FrameError>>()?)
            }
            Kind::ReturnPath => return Ok(Self::ReturnPath(payload.to_vec())),
            Kind::Loaded if payload.is_empty() => Self::Loaded(None),
            Kind::Loaded => {
                Self::Loaded(Some(r.bytes(32)?.try_into().expect("bytes(32) returns 32 bytes")))
            }
            Kind::Present => return Ok(Self::Present(Present::decode(payload)?)),
            Kind::Checkpointed => Self::Checkpointed(r.u64()?),
            Kind::Patchable => {
                Self::Patchable((0..r.count(2)?).map(|_| r.u16()).collect::<Result<_, _>>()?)
            }
            Kind::Listener => Self::Listener(Listener {
                pid: r.u32()?,
                name: r.text()?.into(),
                uuid: r.text()?.into(),
            }),
            Kind::Delivered => Self::Delivered(r.u64()?),
            Kind::Running => Self::Running,
            Kind::Abort => Self::Abort(r.text()?.to_owned()),
            got => return Err(FrameError::Unexpected { got }),
        };
        r.finish()?;
        Ok(frame)
    }
}
