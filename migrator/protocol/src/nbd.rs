//! The messages of an NBD client, as QEMU's mirror sends them.

use bytes::{Buf, BufMut};

pub const OPTION: u64 = u64::from_be_bytes(*b"IHAVEOPT");
pub const OPTION_EXPORT_NAME: u32 = 1;
pub const OPTION_START_TLS: u32 = 5;
const OPTION_GO: u32 = 7;
const REQUEST: u32 = 0x2560_9513;
/// With a length of 64 bits, from QEMU 8.2 on.
const EXTENDED_REQUEST: u32 = 0x21e4_1c71;

pub const READ: u16 = 0;
pub const WRITE: u16 = 1;
pub const DISCONNECT: u16 = 2;
pub const FLUSH: u16 = 3;
pub const WRITE_ZEROES: u16 = 6;

/// Flags of requests, in the sixth byte of their header.
const FUA: u8 = 1;
const NO_HOLE: u8 = 2;

/// A client begins with so many bytes of flags.
pub const GREETING_BYTES: usize = 4;
/// A client has chosen its export within so many bytes.
const OPENING_BYTES: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub command: u16,
    pub cookie: u64,
    pub offset: u64,
    pub length: u64,
}

impl Request {
    /// The length of a request that is not extended.
    pub const BYTES: usize = 28;

    pub fn encode(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        let mut out = &mut bytes[..];
        out.put_u32(REQUEST);
        out.put_u16(0);
        out.put_u16(self.command);
        out.put_u64(self.cookie);
        out.put_u64(self.offset);
        out.put_u32(self.length as u32);
        bytes
    }
}

/// The part of a message before its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Header {
    Option { kind: u32, length: u32 },
    Request(Request),
    Unknown,
}

impl Header {
    /// Also returns the bytes behind the header. None if it is incomplete.
    pub fn decode(mut bytes: &[u8]) -> Option<(Self, &[u8])> {
        let header = match bytes.try_get_u32().ok()? {
            magic @ (REQUEST | EXTENDED_REQUEST) => {
                let _flags = bytes.try_get_u16().ok()?;
                Self::Request(Request {
                    command: bytes.try_get_u16().ok()?,
                    cookie: bytes.try_get_u64().ok()?,
                    offset: bytes.try_get_u64().ok()?,
                    length: bytes.try_get_uint(if magic == REQUEST { 4 } else { 8 }).ok()?,
                })
            }
            high if u64::from(high) << 32 | u64::from(bytes.try_get_u32().ok()?) == OPTION => {
                Self::Option { kind: bytes.try_get_u32().ok()?, length: bytes.try_get_u32().ok()? }
            }
            _ => Self::Unknown,
        };
        Some((header, bytes))
    }
}

/// Follows the bytes that a client sends, from its greeting on: where headers begin, and what the
/// data between them is. Whoever needs to know what a mirror writes feeds one of these.
#[derive(Clone, Debug)]
pub struct Decoder {
    data_left: u64,
    offset: Option<u64>,
    /// The first bytes of the connection.
    opening: Vec<u8>,
}

impl Default for Decoder {
    fn default() -> Self {
        Self { data_left: GREETING_BYTES as u64, offset: None, opening: Vec::new() }
    }
}

impl Decoder {
    /// How many bytes come before the next header.
    pub fn data_left(&self) -> u64 {
        self.data_left
    }

    /// The place on the disk of the next byte, if that is data of a write.
    pub fn offset(&self) -> Option<u64> {
        self.offset
    }

    /// The disk that the client has chosen.
    pub fn export(&self) -> Option<&str> {
        export(&self.opening)
    }

    /// Takes the data that `bytes` begin with, and gives its length.
    pub fn take_data(&mut self, bytes: &[u8]) -> usize {
        let length = self.data_left.min(bytes.len() as u64);
        self.data_left -= length;
        self.offset = self.offset.map(|offset| offset.wrapping_add(length));
        self.remember(&bytes[..length as usize]);
        length as usize
    }

    /// Takes the header that `bytes` begin with, once no data is left, and gives it with its length.
    /// Takes nothing of a header that is incomplete.
    pub fn take_header(&mut self, bytes: &[u8]) -> Option<(Header, usize)> {
        let (header, behind) = Header::decode(bytes)?;
        let length = bytes.len() - behind.len();
        self.remember(&bytes[..length]);
        self.offset = None;
        match header {
            Header::Option { kind: OPTION_START_TLS, .. } | Header::Unknown => self.give_up(),
            Header::Option { length, .. } => self.data_left = length.into(),
            Header::Request(Request { command: WRITE, offset, length, .. }) => {
                self.data_left = length;
                self.offset = Some(offset);
            }
            Header::Request(_) => {}
        }
        Some((header, length))
    }

    /// From now on every byte counts as data that is not written to the disk.
    pub fn give_up(&mut self) {
        self.data_left = u64::MAX;
        self.offset = None;
    }

    fn remember(&mut self, bytes: &[u8]) {
        let room = OPENING_BYTES - self.opening.len();
        self.opening.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }
}

/// Whether the request with this header may free the storage that it fills with zeros.
pub fn may_unmap(header: &[u8]) -> bool {
    header.get(5).is_some_and(|flags| flags & NO_HOLE == 0)
}

/// Makes the header of a write ask for as many zeros, which keep their storage.
pub fn turn_into_zeroes(header: &mut [u8]) {
    header[5] = header[5] & FUA | NO_HOLE;
    header[6..8].copy_from_slice(&WRITE_ZEROES.to_be_bytes());
}

/// Lets a request for zeros free their storage. They read as zeros either way.
pub fn allow_holes(header: &mut [u8]) {
    header[5] &= !NO_HOLE;
}

/// Whether a connection that begins like this is a client's.
pub fn is_client(first: &[u8]) -> bool {
    matches!(first, [0, 0, 0, 0..=3, ..])
}

/// The disk that a client has chosen in the first bytes of its connection.
pub fn export(first: &[u8]) -> Option<&str> {
    let mut rest = first.get(GREETING_BYTES..).filter(|_| is_client(first))?;
    loop {
        let (Header::Option { kind, length }, behind) = Header::decode(rest)? else { return None };
        let mut data;
        (data, rest) = behind.split_at_checked(length as usize)?;
        let name_bytes = match kind {
            OPTION_EXPORT_NAME => length,
            OPTION_GO => data.try_get_u32().ok()?,
            _ => continue,
        };
        return str::from_utf8(data.get(..name_bytes as usize)?).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPENING: &[u8] = b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x03vda";

    fn opened() -> Decoder {
        let mut decoder = Decoder::default();
        assert_eq!(decoder.take_data(OPENING), GREETING_BYTES);
        let option = Header::Option { kind: OPTION_EXPORT_NAME, length: 3 };
        assert_eq!(decoder.take_header(&OPENING[GREETING_BYTES..]), Some((option, 16)));
        assert_eq!(decoder.export(), None);
        assert_eq!(decoder.take_data(b"vda and more"), 3);
        decoder
    }

    #[test]
    fn only_the_data_of_a_write_has_a_place_on_the_disk() {
        let mut decoder = opened();
        assert_eq!((decoder.export(), decoder.offset()), (Some("vda"), None));
        let write = Request { command: WRITE, cookie: 1, offset: 512, length: 9 };
        assert_eq!(decoder.take_header(&write.encode()[..27]), None);
        assert_eq!(decoder.take_header(&write.encode()), Some((Header::Request(write), 28)));
        assert_eq!(decoder.take_data(&[0; 4]), 4);
        assert_eq!((decoder.data_left(), decoder.offset()), (5, Some(516)));
        assert_eq!(decoder.take_data(&[0; 28]), 5);
        decoder.take_header(&Request { command: WRITE_ZEROES, ..write }.encode());
        assert_eq!((decoder.data_left(), decoder.offset()), (0, None));
    }

    #[test]
    fn no_header_follows_tls_or_an_unknown_message() {
        for header in [&b"IHAVEOPT\0\0\0\x05\0\0\0\0"[..], b"nonsense"] {
            let mut decoder = opened();
            decoder.take_header(header);
            assert_eq!((decoder.data_left(), decoder.offset()), (u64::MAX, None));
        }
    }
}
