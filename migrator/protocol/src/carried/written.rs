//! The parts of a disk that a mirror has written, by the requests on its connection.

use std::ops::Range;

use super::CHUNK_BYTES;
use crate::nbd::{self, Header, Request};

/// The negotiation ends within so many bytes.
const OPENING_BYTES: usize = 4096;
/// Bounds the memory, which is 2 MiB per TiB.
const DISK_BYTES: u64 = 64 << 40;

#[derive(Clone, Debug)]
pub struct Written {
    opening: Vec<u8>,
    /// The part of a header that has come.
    header: Vec<u8>,
    /// Bytes until the next header.
    data: u64,
    /// One bit for each.
    chunks: Vec<u64>,
}

impl Default for Written {
    fn default() -> Self {
        let data = nbd::GREETING_BYTES as u64;
        Self { opening: Vec::new(), header: Vec::new(), data, chunks: Vec::new() }
    }
}

fn chunks(bytes: Range<u64>) -> Range<usize> {
    (bytes.start / CHUNK_BYTES) as usize..bytes.end.min(DISK_BYTES).div_ceil(CHUNK_BYTES) as usize
}

impl Written {
    /// Takes the next bytes of the client.
    pub fn follow(&mut self, mut bytes: &[u8]) {
        self.opening.extend(bytes.iter().take(OPENING_BYTES - self.opening.len()));
        loop {
            let skipped = self.data.min(bytes.len() as u64);
            self.data -= skipped;
            let Some((byte, rest)) = bytes[skipped as usize..].split_first() else { return };
            bytes = rest;
            self.header.push(*byte);
            let Some((header, _)) = Header::decode(&self.header) else { continue };
            self.header.clear();
            self.data = match header {
                Header::Option { kind: nbd::OPTION_START_TLS, .. } | Header::Unknown => u64::MAX,
                Header::Option { length, .. } => length.into(),
                Header::Request(request) => self.note(request),
            };
        }
    }

    /// Returns the bytes of the request's data.
    fn note(&mut self, Request { command, offset, length, .. }: Request) -> u64 {
        if matches!(command, nbd::WRITE | nbd::WRITE_ZEROES) {
            let chunks = chunks(offset..offset.saturating_add(length));
            self.chunks.resize(self.chunks.len().max(chunks.end.div_ceil(64)), 0);
            chunks.for_each(|chunk| self.chunks[chunk / 64] |= 1 << (chunk % 64));
        }
        if command == nbd::WRITE { length } else { 0 }
    }

    pub fn export(&self) -> Option<&str> {
        nbd::export(&self.opening)
    }

    /// Whether the chunk at this offset was written.
    pub fn has(&self, offset: u64) -> bool {
        let chunk = (offset / CHUNK_BYTES) as usize;
        self.chunks.get(chunk / 64).is_some_and(|bits| bits >> (chunk % 64) & 1 == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_found_however_the_stream_is_cut() {
        let request = |command, chunk: u64, length| {
            Request { command, cookie: 0, offset: chunk * CHUNK_BYTES, length }.encode()
        };
        let stream = [
            &b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x03vda"[..],
            &request(nbd::WRITE, 70, Request::BYTES as u64),
            // Data that looks like a request.
            &request(nbd::WRITE_ZEROES, 5, 1),
            &request(nbd::READ, 6, 512),
            &request(nbd::WRITE_ZEROES, 1, 2 * CHUNK_BYTES),
        ]
        .concat();
        for size in 1..=stream.len() {
            let mut written = Written::default();
            stream.chunks(size).for_each(|bytes| written.follow(bytes));
            let found = (0..200).filter(|it| written.has(it * CHUNK_BYTES));
            assert_eq!((written.export(), Vec::from_iter(found)), (Some("vda"), vec![1, 2, 70]));
        }
    }
}
