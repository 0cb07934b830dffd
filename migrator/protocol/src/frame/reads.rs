//! Frames for reading pages from another agent's memory by RDMA. They have a connection of their
//! own, which the reader opens ([`Role::Reader`](super::Role::Reader)); pages do not travel on it.
//!
//! ```text
//! RdmaOffer  ->            the queue pair that READs come from
//!            <- RdmaReady  the queue pair that answers them, and the arena
//! Lease      ->            a `FetchRequest`: contents to be put into the arena, if they are not there, and kept in place
//!            <- LeaseReply the arena's slots that have these contents, and keep them for a while
//! LeaseEnd   ->            the READs are done
//! ```
//!
//! What the values of an end mean to a device, and which of them can be, is the verbs' matter; here
//! only lengths count.

use super::neighbour::count;
use super::{Digest, FrameError, MAX_FETCH_DIGESTS, Put, Reader};

/// Most regions of an arena.
pub const MAX_REGIONS: usize = 64;

/// One end of a connection by RDMA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RdmaEnd {
    /// Address of the device's port.
    pub gid: [u8; 16],
    /// Number of the queue pair.
    pub qpn: u32,
    /// Number of its first packet: random, and a secret of both ends.
    pub psn: u32,
    /// Largest payload of a packet, bytes.
    pub mtu: u32,
    /// READs that it has under way, or answers, at a time.
    pub reads: u32,
}

/// Registered memory that a reader may read, as slots of 4 KiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArenaRegion {
    /// Address of its first slot.
    pub base: u64,
    /// How many slots it has.
    pub slots: u32,
    /// The key that READs of it carry.
    pub key: u32,
}

/// A reader wants to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RdmaOffer {
    /// The reader's number.
    pub request: u64,
    /// Where its READs come from.
    pub end: RdmaEnd,
}

/// The answer to an offer. The queue pair answers READs when this is sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RdmaReady {
    /// The reader's number.
    pub request: u64,
    /// What serves the READs and what can be read, at most [`MAX_REGIONS`]; or why nothing can.
    pub arena: Result<(RdmaEnd, Vec<ArenaRegion>), String>,
}

/// What becomes of one wanted content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseAnswer {
    /// It can be read.
    Slot {
        /// Which of the arena's regions.
        region: u16,
        /// Which slot of it.
        slot: u32,
    },
    /// The session that brings it is still under way: ask again.
    Pending,
    /// It is not here, and no session brings it.
    Absent,
    /// Fetch it over the neighbour link: the arena has no room for it now, or the connection no
    /// queue pair.
    Fetch,
}

/// The answer to a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseReply {
    /// The reader's number.
    pub request: u64,
    /// One answer a digest, in order.
    pub answers: Vec<LeaseAnswer>,
}

/// A lease is not needed any more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseEnd {
    /// The reader's number.
    pub request: u64,
    /// Contents that were not in their slots: the holder looks at those.
    pub mismatches: Vec<Digest>,
}

fn put_end(end: &RdmaEnd, out: &mut Vec<u8>) {
    out.extend_from_slice(&end.gid);
    [end.qpn, end.psn, end.mtu, end.reads].into_iter().for_each(|value| out.put_u32(value));
}

fn end(r: &mut Reader<'_>) -> Result<RdmaEnd, FrameError> {
    let Digest(gid) = r.digest()?;
    Ok(RdmaEnd { gid, qpn: r.u32()?, psn: r.u32()?, mtu: r.u32()?, reads: r.u32()? })
}

impl RdmaOffer {
    /// Appends the payload to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.request);
        put_end(&self.end, out);
    }

    pub fn decode(payload: &[u8]) -> Result<Self, FrameError> {
        let mut r = Reader::new(payload);
        let offer = Self { request: r.u64()?, end: end(&mut r)? };
        r.finish()?;
        Ok(offer)
    }
}

impl RdmaReady {
    /// Appends the payload to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.request);
        match &self.arena {
            Err(why) => {
                out.put_u8(0);
                out.put_text(why);
            }
            Ok((end, regions)) => {
                out.put_u8(1);
                put_end(end, out);
                out.put_u32(regions.len() as u32);
                for region in regions {
                    out.put_u64(region.base);
                    out.put_u32(region.slots);
                    out.put_u32(region.key);
                }
            }
        }
    }

    /// Decodes and checks the count.
    pub fn decode(payload: &[u8]) -> Result<Self, FrameError> {
        let mut r = Reader::new(payload);
        let request = r.u64()?;
        let arena = match r.u8()? {
            0 => Err(r.text()?.to_owned()),
            1 => {
                let end = end(&mut r)?;
                let n = count(&mut r, 16, MAX_REGIONS)?;
                let region = |r: &mut Reader<'_>| {
                    Ok(ArenaRegion { base: r.u64()?, slots: r.u32()?, key: r.u32()? })
                };
                Ok((end, (0..n).map(|_| region(&mut r)).collect::<Result<_, FrameError>>()?))
            }
            n => return Err(FrameError::Value { field: "RDMA answer", value: n.into() }),
        };
        r.finish()?;
        Ok(Self { request, arena })
    }
}

impl LeaseReply {
    /// Appends the payload to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.request);
        out.put_u32(self.answers.len() as u32);
        for answer in &self.answers {
            let (state, region, slot) = match *answer {
                LeaseAnswer::Slot { region, slot } => (0, region, slot),
                LeaseAnswer::Pending => (1, 0, 0),
                LeaseAnswer::Absent => (2, 0, 0),
                LeaseAnswer::Fetch => (3, 0, 0),
            };
            out.put_u8(state);
            out.put_u16(region);
            out.put_u32(slot);
        }
    }

    /// Decodes and checks the count.
    pub fn decode(payload: &[u8]) -> Result<Self, FrameError> {
        let mut r = Reader::new(payload);
        let request = r.u64()?;
        let n = count(&mut r, 7, MAX_FETCH_DIGESTS)?;
        let answer = |r: &mut Reader<'_>| {
            let state = r.u8()?;
            let region = r.u16()?;
            let slot = r.u32()?;
            match state {
                0 => Ok(LeaseAnswer::Slot { region, slot }),
                1 => Ok(LeaseAnswer::Pending),
                2 => Ok(LeaseAnswer::Absent),
                3 => Ok(LeaseAnswer::Fetch),
                n => Err(FrameError::Value { field: "lease answer", value: n.into() }),
            }
        };
        let answers = (0..n).map(|_| answer(&mut r)).collect::<Result<_, FrameError>>()?;
        r.finish()?;
        Ok(Self { request, answers })
    }
}

impl LeaseEnd {
    /// Appends the payload to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.request);
        out.put_u32(self.mismatches.len() as u32);
        self.mismatches.iter().for_each(|digest| out.extend_from_slice(&digest.0));
    }

    /// Decodes and checks the count.
    pub fn decode(payload: &[u8]) -> Result<Self, FrameError> {
        let mut r = Reader::new(payload);
        let request = r.u64()?;
        let n = count(&mut r, 16, MAX_FETCH_DIGESTS)?;
        let mismatches = (0..n).map(|_| r.digest()).collect::<Result<_, _>>()?;
        r.finish()?;
        Ok(Self { request, mismatches })
    }
}
