//! The parts of a disk that a mirror has written, by the requests on its connection.

use std::collections::HashMap;
use std::ops::Range;

use super::CHUNK_BYTES;
use crate::nbd::{self, Decoder, Header, Request};

/// The least that a guest writes.
pub const SECTOR_BYTES: u64 = 512;
/// Bounds the memory, which is 2 MiB per TiB.
const DISK_BYTES: u64 = 64 << 40;

#[derive(Clone, Debug)]
pub struct Written {
    decoder: Decoder,
    /// The part of a header that has come.
    header: Vec<u8>,
    /// While a mirror begins by zeroing its whole target: how far it has come. That copies nothing.
    zeroed: Option<u64>,
    /// One bit for each chunk that was written whole.
    chunks: Vec<u64>,
    /// One bit for each sector of the other chunks. Only a synchronous mirror writes those.
    sectors: HashMap<u64, u128>,
}

impl Default for Written {
    fn default() -> Self {
        Self {
            decoder: Decoder::default(),
            header: Vec::new(),
            zeroed: Some(0),
            chunks: Vec::new(),
            sectors: HashMap::new(),
        }
    }
}

fn chunks(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / CHUNK_BYTES..bytes.end.div_ceil(CHUNK_BYTES)
}

/// The sectors of a chunk that these bytes touch.
fn sectors(chunk: u64, bytes: &Range<u64>) -> u128 {
    let start = chunk * CHUNK_BYTES;
    let before = bytes.start.saturating_sub(start) / SECTOR_BYTES;
    let behind = (start + CHUNK_BYTES).saturating_sub(bytes.end) / SECTOR_BYTES;
    u128::MAX << before & u128::MAX >> behind
}

impl Written {
    /// Takes the next bytes of the client.
    pub fn follow(&mut self, mut bytes: &[u8]) {
        loop {
            let data = self.decoder.take_data(bytes);
            let Some((byte, rest)) = bytes[data..].split_first() else { return };
            bytes = rest;
            self.header.push(*byte);
            let Some((header, _)) = self.decoder.take_header(&self.header) else { continue };
            if let Header::Request(request) = header {
                self.note(request);
            }
            self.header.clear();
        }
    }

    fn note(&mut self, Request { command, offset, length, .. }: Request) {
        if matches!(command, nbd::WRITE | nbd::WRITE_ZEROES) {
            let bytes = offset..offset.saturating_add(length).min(DISK_BYTES);
            let unmaps = command == nbd::WRITE_ZEROES && nbd::may_unmap(&self.header);
            self.zeroed = (unmaps && self.zeroed == Some(offset)).then_some(bytes.end);
            if self.zeroed.is_none() {
                chunks(&bytes).for_each(|chunk| self.add(chunk, sectors(chunk, &bytes)));
            }
        }
    }

    fn add(&mut self, chunk: u64, sectors: u128) {
        let sectors = sectors | self.sectors_of(chunk);
        if sectors == u128::MAX {
            let word = chunk as usize / 64;
            self.chunks.resize(self.chunks.len().max(word + 1), 0);
            self.chunks[word] |= 1 << (chunk % 64);
            self.sectors.remove(&chunk);
        } else {
            self.sectors.insert(chunk, sectors);
        }
    }

    fn sectors_of(&self, chunk: u64) -> u128 {
        match self.chunks.get(chunk as usize / 64) {
            Some(bits) if bits >> (chunk % 64) & 1 == 1 => u128::MAX,
            _ => self.sectors.get(&chunk).copied().unwrap_or(0),
        }
    }

    pub fn export(&self) -> Option<&str> {
        self.decoder.export()
    }

    /// Whether all these bytes were written.
    pub fn has(&self, bytes: &Range<u64>) -> bool {
        let mut chunks = chunks(bytes);
        let words = self.chunks.get(chunks.start as usize / 64..chunks.end.div_ceil(64) as usize);
        words.is_some_and(|words| words.iter().all(|bits| *bits == u64::MAX))
            || chunks.all(|chunk| sectors(chunk, bytes) & !self.sectors_of(chunk) == 0)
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
            &request(nbd::WRITE_ZEROES, 0, 100 * CHUNK_BYTES),
            &request(nbd::WRITE_ZEROES, 100, 100 * CHUNK_BYTES),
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
            let found =
                (0..200).filter(|it| written.has(&(it * CHUNK_BYTES..it * CHUNK_BYTES + 1)));
            assert_eq!((written.export(), Vec::from_iter(found)), (Some("vda"), vec![1, 2, 70]));
            assert!(written.has(&(CHUNK_BYTES..3 * CHUNK_BYTES)));
            assert!(!written.has(&(70 * CHUNK_BYTES..70 * CHUNK_BYTES + 2 * SECTOR_BYTES)));
        }
    }
}
