//! The part of XDR (RFC 4506) that libvirt uses: everything is big-endian and padded to four bytes.

use super::error::WireError;

/// The longest text or cookie that libvirt takes.
const VALUE_MAX: usize = 4 << 20;

/// Writes values one after the other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Writer(Vec<u8>);

impl Writer {
    /// What was written.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        self.0
    }

    pub fn u32(self, value: u32) -> Self {
        self.fixed(&value.to_be_bytes())
    }

    /// A signed number.
    pub fn i32(self, value: i32) -> Self {
        self.fixed(&value.to_be_bytes())
    }

    /// A long number.
    pub fn u64(self, value: u64) -> Self {
        self.fixed(&value.to_be_bytes())
    }

    /// Bytes of a length that both sides know, a multiple of four.
    pub fn fixed(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    /// Bytes with their length.
    pub fn bytes(self, bytes: &[u8]) -> Self {
        let mut out = self.u32(bytes.len() as u32).fixed(bytes);
        out.0.resize(out.0.len().next_multiple_of(4), 0);
        out
    }

    pub fn string(self, text: &str) -> Self {
        self.bytes(text.as_bytes())
    }

    /// A text, or that there is none.
    pub fn some_string(self, text: Option<&str>) -> Self {
        match text {
            Some(text) => self.u32(1).string(text),
            None => self.u32(0),
        }
    }
}

/// Reads values one after the other.
#[derive(Clone, Debug)]
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Reads from the first byte on.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Makes sure that everything was read.
    pub fn end(&self) -> Result<(), WireError> {
        if self.0.is_empty() { Ok(()) } else { Err(WireError::Rest(self.0.len())) }
    }

    /// Bytes of a known length.
    pub fn fixed<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let (first, rest) = self.0.split_first_chunk().ok_or(WireError::Short)?;
        self.0 = rest;
        Ok(*first)
    }

    /// A number.
    pub fn u32(&mut self) -> Result<u32, WireError> {
        self.fixed().map(u32::from_be_bytes)
    }

    /// A signed number.
    pub fn i32(&mut self) -> Result<i32, WireError> {
        self.fixed().map(i32::from_be_bytes)
    }

    /// A long number.
    pub fn u64(&mut self) -> Result<u64, WireError> {
        self.fixed().map(u64::from_be_bytes)
    }

    /// Bytes with their length.
    pub fn bytes(&mut self) -> Result<&'a [u8], WireError> {
        let length = self.u32()? as usize;
        if length > VALUE_MAX {
            return Err(WireError::TooLong { what: "value", length: length as u64 });
        }
        let (padded, rest) =
            self.0.split_at_checked(length.next_multiple_of(4)).ok_or(WireError::Short)?;
        self.0 = rest;
        Ok(&padded[..length])
    }

    /// A text.
    pub fn string(&mut self) -> Result<String, WireError> {
        let bytes = self.bytes()?;
        str::from_utf8(bytes).map(str::to_owned).map_err(|_| WireError::Text)
    }

    /// A value that may be absent.
    pub fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, WireError>,
    ) -> Result<Option<T>, WireError> {
        match self.u32()? {
            0 => Ok(None),
            1 => read(self).map(Some),
            value => Err(WireError::Unknown { what: "mark of a value", value: value.into() }),
        }
    }

    /// Values with their number, at most `most`.
    pub fn list<T>(
        &mut self,
        most: usize,
        mut read: impl FnMut(&mut Self) -> Result<T, WireError>,
    ) -> Result<Vec<T>, WireError> {
        let length = self.u32()? as usize;
        if length > most {
            return Err(WireError::TooLong { what: "list", length: length as u64 });
        }
        (0..length).map(|_| read(self)).collect()
    }
}
