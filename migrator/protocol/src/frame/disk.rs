//! Writes of a protected VM to its disks.

use super::{FrameError, Put, Reader};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskWrite {
    /// Writes of the next epoch arrive while the pages of the last one are still being sent.
    pub epoch: u64,
    /// Position among the VM's writable disks.
    pub disk: u16,
    pub offset: u64,
    pub data: DiskData,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskData {
    Bytes(Vec<u8>),
    /// So many bytes become zero.
    Zeros(u32),
}

impl DiskData {
    /// What a write counts against limits: its bytes, and as many as one request takes time for.
    pub fn cost(&self) -> usize {
        const REQUEST: usize = 16 << 10;
        REQUEST + if let Self::Bytes(bytes) = self { bytes.len() } else { 0 }
    }
}

impl DiskWrite {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.epoch);
        out.put_u16(self.disk);
        out.put_u64(self.offset);
        match &self.data {
            DiskData::Bytes(bytes) => {
                out.put_u8(0);
                out.extend_from_slice(bytes);
            }
            DiskData::Zeros(count) => {
                out.put_u8(1);
                out.put_u32(*count);
            }
        }
    }

    pub(super) fn decode(payload: &[u8]) -> Result<Self, FrameError> {
        let mut r = Reader::new(payload);
        let epoch = r.u64()?;
        let disk = r.u16()?;
        let offset = r.u64()?;
        let data = match r.u8()? {
            0 => DiskData::Bytes(r.rest().to_vec()),
            1 => {
                let count = r.u32()?;
                r.finish()?;
                DiskData::Zeros(count)
            }
            n => return Err(FrameError::Value { field: "kind of write", value: n.into() }),
        };
        Ok(Self { epoch, disk, offset, data })
    }
}
