//! Packets: a length, a header, values.

use super::error::WireError;
use super::xdr::{Reader, Writer};

/// Length and header.
const HEADER: usize = 28;
/// The longest packet that libvirt sends or takes, its length included.
pub const LENGTH_MAX: usize = (32 << 20) + 4;
/// The version of all programs.
const VERSION: u32 = 1;

/// Whom a packet is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// The procedures of domains and hosts.
    Remote = 0x2000_8086,
    /// Those that only QEMU's driver has.
    Qemu = 0x2000_8087,
    /// Tells both sides that the other one lives.
    KeepAlive = 0x6b65_6570,
}

/// What a packet is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Asks for something.
    Call = 0,
    /// Answers a call.
    Reply = 1,
    /// Tells something unasked.
    Event = 2,
    /// Its payload begins with the number of descriptors that follow it.
    CallWithFiles = 4,
    /// A reply whose payload begins with the number of descriptors that follow it.
    ReplyWithFiles = 5,
}

/// What stands before the values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Whom it is for.
    pub program: Program,
    /// The procedure's number.
    pub procedure: i32,
    pub kind: Kind,
    /// The call's number; its answer has the same.
    pub serial: u32,
    /// The answer is an error.
    pub failed: bool,
}

/// A whole packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    pub header: Header,
    /// The encoded values that follow the header.
    pub payload: Vec<u8>,
}

impl Packet {
    /// The answer to libvirt's question whether this side lives; None for every other packet.
    #[must_use]
    pub fn pong(&self) -> Option<Self> {
        let asked = self.header.program == Program::KeepAlive && self.header.procedure == 1;
        asked.then(Self::sign_of_life)
    }

    /// Says that this side lives. libvirt also takes it unasked.
    #[must_use]
    pub fn sign_of_life() -> Self {
        Self::keep_alive(2)
    }

    /// Asks whether the other side lives.
    #[must_use]
    pub fn ping() -> Self {
        Self::keep_alive(1)
    }

    fn keep_alive(procedure: i32) -> Self {
        let program = Program::KeepAlive;
        let kind = Kind::Event;
        let header = Header { program, procedure, kind, serial: 0, failed: false };
        Self { header, payload: Vec::new() }
    }

    /// As it is sent.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Header { program, procedure, kind, serial, failed } = self.header;
        Writer::default()
            .u32((HEADER + self.payload.len()) as u32)
            .u32(program as u32)
            .u32(VERSION)
            .i32(procedure)
            .i32(kind as i32)
            .u32(serial)
            .u32(failed.into())
            .fixed(&self.payload)
            .finish()
    }
}

/// Puts packets together from what a socket gives.
#[derive(Debug, Default)]
pub struct Packets(Vec<u8>);

impl Packets {
    /// Takes bytes, however many.
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// The next whole packet, if it is there.
    ///
    /// # Errors
    /// This is not libvirt's protocol; nothing that follows can be read.
    pub fn next_packet(&mut self) -> Result<Option<Packet>, WireError> {
        let Some(length) = self.0.first_chunk() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        if length > LENGTH_MAX {
            return Err(WireError::TooLong { what: "packet", length: length as u64 });
        }
        if length < HEADER {
            return Err(WireError::Short);
        }
        if self.0.len() < length {
            return Ok(None);
        }
        let header = read_header(&mut Reader::new(&self.0[4..HEADER]))?;
        let payload = self.0[HEADER..length].to_vec();
        self.0.drain(..length);
        Ok(Some(Packet { header, payload }))
    }
}

fn read_header(reader: &mut Reader<'_>) -> Result<Header, WireError> {
    let unknown = |what, value: i64| WireError::Unknown { what, value };
    let program = reader.u32()?;
    let programs = [Program::Remote, Program::Qemu, Program::KeepAlive];
    let known = programs.into_iter().find(|known| *known as u32 == program);
    let program = known.ok_or(unknown("program", program.into()))?;
    let version = reader.u32()?;
    if version != VERSION {
        return Err(unknown("version", version.into()));
    }
    let procedure = reader.i32()?;
    let kind = reader.i32()?;
    let kinds = [Kind::Call, Kind::Reply, Kind::Event, Kind::CallWithFiles, Kind::ReplyWithFiles];
    let known = kinds.into_iter().find(|known| *known as i32 == kind);
    let kind = known.ok_or(unknown("kind of packet", kind.into()))?;
    let serial = reader.u32()?;
    let status = reader.u32()?;
    // 2: more of a stream follows; this side never opens one.
    if status > 1 {
        return Err(unknown("status", status.into()));
    }
    Ok(Header { program, procedure, kind, serial, failed: status == 1 })
}
