//! Sketches: estimate the shared content of VMs or racks from one page in a thousand.
//!
//! All sketches of a site sample the same contents: those whose digests begin with enough zero
//! bits. So sketches can be united and subtracted, over thousands of VMs, and what is left is still
//! a fair sample. The error of a difference depends on the difference alone, not on the union that
//! it is taken from; sketches with a fixed number of samples (the k smallest, HyperLogLog) lack
//! that.
//!
//! Contents are fetched by digest, so a sketch has none: a [`Token`] keeps the number of its
//! digest's leading zeros and has all other bits from a one-way function of the digest, under a key
//! derived from the domain's.

use std::collections::BTreeMap;

use thiserror::Error;

use crate::estimate::{Estimate, Tally};
use crate::{Digest, DomainKey, PAGE_SIZE};

/// Leading zero bits of sampled digests unless a site sets others: one content in 1,024.
pub const THRESHOLD_BITS: u8 = 10;
/// Most leading zero bits: one content in 16 million.
pub const THRESHOLD_BITS_MAX: u8 = 24;
/// Most samples of a sketch: 1 TiB of distinct pages at [`THRESHOLD_BITS`].
pub const SAMPLES_MAX: usize = 1 << 18;

/// Bits of a token. Among 50 million samples of a site, a handful are equal by chance.
const TOKEN_BITS: u8 = 56;
/// Longest token on the wire: seven bits a byte.
const TOKEN_BYTES_MAX: usize = TOKEN_BITS as usize / 7;
/// Compressed sizes are kept in steps of so many bytes.
const SIZE_STEP: usize = PAGE_SIZE / 256;

/// Distinct contents that a sketch samples at most where its VM is small: 8 GiB at
/// [`THRESHOLD_BITS`].
const SAMPLES_OF_SMALL: u64 = 2048;

const KEY_CONTEXT: &str = "rackferry 2026 dedup-index sketch token v1";

/// The threshold for a memory of so many pages: [`THRESHOLD_BITS`] from 8 GiB on, less for smaller
/// ones, whose samples would be too few. Sketches of different thresholds are compared at the
/// higher one.
pub fn threshold_bits(pages: u64) -> u8 {
    let bits = (pages / SAMPLES_OF_SMALL).checked_ilog2().unwrap_or(0);
    bits.min(u32::from(THRESHOLD_BITS)) as u8
}

/// Name of a sampled content in sketches of one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(u64);

impl Token {
    /// The token as a number below 2^56, uniformly distributed over all contents.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Is it sampled at this threshold?
    pub const fn is_sampled(self, bits: u8) -> bool {
        self.0 >> (TOKEN_BITS - bits) == 0
    }
}

/// Makes tokens of digests.
#[derive(Clone)]
pub struct SketchKey {
    epoch: u32,
    key: [u8; 32],
}

impl std::fmt::Debug for SketchKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SketchKey(epoch {})", self.epoch)
    }
}

impl SketchKey {
    /// The key of an epoch. Tokens of different epochs have nothing in common.
    pub fn new(domain: &DomainKey, epoch: u32) -> Self {
        let mut material = [0; 36];
        material[..32].copy_from_slice(&domain.0);
        material[32..].copy_from_slice(&epoch.to_le_bytes());
        Self { epoch, key: blake3::derive_key(KEY_CONTEXT, &material) }
    }

    fn token(&self, digest: &Digest) -> Token {
        let hash = blake3::keyed_hash(&self.key, digest.as_bytes());
        let hash = u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
        // A one below the digest's zeros, and random bits below that.
        let bits = (hash | 1 << 63) >> (64 - TOKEN_BITS);
        Token(bits >> digest.leading_zeros().min(u32::from(THRESHOLD_BITS_MAX)))
    }
}

/// Collects a sketch, content by content.
#[derive(Clone, Debug)]
pub struct SketchBuilder {
    key: SketchKey,
    bits: u8,
    samples: BTreeMap<Token, u8>,
    samples_max: usize,
}

impl SketchBuilder {
    /// An empty sketch that samples digests with `bits` leading zeros, at most
    /// [`THRESHOLD_BITS_MAX`].
    pub fn new(key: SketchKey, bits: u8) -> Self {
        let bits = bits.min(THRESHOLD_BITS_MAX);
        Self { key, bits, samples: BTreeMap::new(), samples_max: SAMPLES_MAX }
    }

    /// Is this content sampled? Cheap: ask before a page is compressed. Zero pages are no contents;
    /// leave them out.
    pub const fn samples(&self, digest: &Digest) -> bool {
        digest.leading_zeros() >= self.bits as u32
    }

    /// Adds a content and its size in bytes once compressed, if it is sampled; once, however often
    /// it comes.
    ///
    /// Beyond [`SAMPLES_MAX`] the threshold rises, and half of the samples go.
    pub fn insert(&mut self, digest: &Digest, compressed_bytes: usize) {
        if !self.samples(digest) {
            return;
        }
        self.samples.insert(self.key.token(digest), size_class(compressed_bytes));
        while self.samples.len() > self.samples_max && self.bits < THRESHOLD_BITS_MAX {
            self.bits += 1;
            let bits = self.bits;
            self.samples.retain(|token, _| token.is_sampled(bits));
        }
    }

    /// The sketch of what was inserted.
    pub fn finish(self) -> Sketch {
        let (tokens, sizes) = self.samples.into_iter().unzip();
        Sketch { epoch: self.key.epoch, bits: self.bits, tokens, sizes }
    }
}

/// A sample of distinct contents and of their compressed sizes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sketch {
    epoch: u32,
    bits: u8,
    /// Ascending, each once.
    tokens: Vec<Token>,
    /// The size class of each token; see [`size_of`].
    sizes: Vec<u8>,
}

/// A sketch on the wire: see [`Sketch::encode`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncodedSketch {
    /// The tokens' epoch.
    pub epoch: u32,
    /// Leading zero bits of sampled digests.
    pub threshold_bits: u32,
    /// Ascending tokens: the first, then differences, each in base 128, low digits first, as
    /// protobuf's varints.
    pub tokens: Vec<u8>,
    /// One byte a token: its compressed size in steps of 16 bytes, less one.
    pub sizes: Vec<u8>,
}

/// Why bytes are no sketch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum SketchError {
    /// A threshold that no sketch has.
    #[error("a sketch has a threshold of at most {THRESHOLD_BITS_MAX} bits, not {0}")]
    Threshold(u32),
    /// More samples than a sketch may have.
    #[error("a sketch has at most {SAMPLES_MAX} samples, not {0}")]
    TooLong(usize),
    /// Tokens and sizes are not as many, or a token is cut off.
    #[error("a sketch has as many tokens as sizes, each of them whole")]
    Uneven,
    /// A token is not above the one before it, or above the threshold.
    #[error("token {0} of a sketch is out of order or not sampled at its threshold")]
    Misplaced(usize),
}

/// Two sketches have tokens of different keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("sketches of epochs {0} and {1} cannot be compared")]
pub struct OtherEpoch(pub u32, pub u32);

impl Sketch {
    /// The tokens' epoch. An empty sketch has one too.
    pub const fn epoch(&self) -> u32 {
        self.epoch
    }

    /// Leading zero bits of sampled digests.
    pub const fn threshold_bits(&self) -> u8 {
        self.bits
    }

    /// Samples, not contents.
    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    /// No content was sampled.
    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    /// Sampled contents and their compressed sizes in bytes, tokens ascending.
    pub fn samples(&self) -> impl Iterator<Item = (Token, u32)> + '_ {
        self.tokens.iter().zip(&self.sizes).map(|(&token, &size)| (token, size_of(size)))
    }

    /// How many distinct contents there are.
    pub fn contents(&self) -> Estimate {
        self.tally().contents(self.bits)
    }

    /// Their bytes, each content once and compressed.
    pub fn bytes(&self) -> Estimate {
        self.tally().bytes(self.bits)
    }

    /// Sums over the samples, from which estimates are made.
    pub fn tally(&self) -> Tally {
        self.sizes.iter().map(|&size| size_of(size)).collect()
    }

    /// The same contents sampled at a higher threshold: smaller, less exact. A lower one changes
    /// nothing.
    #[must_use]
    pub fn coarser(&self, bits: u8) -> Self {
        let bits = bits.clamp(self.bits, THRESHOLD_BITS_MAX.max(self.bits));
        let end = self.tokens.partition_point(|token| token.is_sampled(bits));
        let tokens = self.tokens[..end].to_vec();
        let sizes = self.sizes[..end].to_vec();
        Self { epoch: self.epoch, bits, tokens, sizes }
    }

    /// Contents of either.
    pub fn union(&self, other: &Self) -> Result<Self, OtherEpoch> {
        self.merge(other, |_, _| true)
    }

    /// Contents of both.
    pub fn intersection(&self, other: &Self) -> Result<Self, OtherEpoch> {
        self.merge(other, |here, there| here && there)
    }

    /// Contents that `other` lacks: what this would add to it.
    pub fn difference(&self, other: &Self) -> Result<Self, OtherEpoch> {
        self.merge(other, |_, there| !there)
    }

    /// Walks both in order, at the higher threshold, and keeps what `keep` says of (is here, is
    /// there).
    fn merge(&self, other: &Self, keep: fn(bool, bool) -> bool) -> Result<Self, OtherEpoch> {
        if self.epoch != other.epoch {
            return Err(OtherEpoch(self.epoch, other.epoch));
        }
        let bits = self.bits.max(other.bits);
        let mut merged = Self { epoch: self.epoch, bits, ..Self::default() };
        let mut here = self.sampled(bits).peekable();
        let mut there = other.sampled(bits).peekable();
        loop {
            let (token, size, is_here, is_there) = match (here.peek(), there.peek()) {
                (None, None) => return Ok(merged),
                (Some(&(a, size)), Some(&(b, _))) if a == b => (a, size, true, true),
                (Some(&(a, size)), b) if b.is_none_or(|b| a < b.0) => (a, size, true, false),
                (_, Some(&(b, size))) => (b, size, false, true),
                (Some(_), None) => unreachable!("the guard above holds"),
            };
            is_here.then(|| here.next());
            is_there.then(|| there.next());
            if keep(is_here, is_there) {
                merged.tokens.push(token);
                merged.sizes.push(size);
            }
        }
    }

    fn sampled(&self, bits: u8) -> impl Iterator<Item = (Token, u8)> + '_ {
        let all = self.tokens.iter().copied().zip(self.sizes.iter().copied());
        all.take_while(move |(token, _)| token.is_sampled(bits))
    }

    /// The sketch as bytes: about 6.4 a sample.
    pub fn encode(&self) -> EncodedSketch {
        let mut tokens = Vec::with_capacity(self.tokens.len() * 6);
        let mut last = 0;
        for token in &self.tokens {
            let mut rest = token.0 - last;
            last = token.0;
            while rest >= 0x80 {
                tokens.push(rest as u8 | 0x80);
                rest >>= 7;
            }
            tokens.push(rest as u8);
        }
        let epoch = self.epoch;
        let threshold_bits = self.bits.into();
        EncodedSketch { epoch, threshold_bits, tokens, sizes: self.sizes.clone() }
    }

    /// Reads a peer's sketch; nothing is allocated before the lengths are checked.
    pub fn decode(encoded: EncodedSketch) -> Result<Self, SketchError> {
        let EncodedSketch { epoch, threshold_bits, tokens: bytes, sizes } = encoded;
        let bits = u8::try_from(threshold_bits).ok().filter(|&bits| bits <= THRESHOLD_BITS_MAX);
        let bits = bits.ok_or(SketchError::Threshold(threshold_bits))?;
        if sizes.len() > SAMPLES_MAX {
            return Err(SketchError::TooLong(sizes.len()));
        }
        let mut tokens: Vec<Token> = Vec::with_capacity(sizes.len());
        let mut rest = &bytes[..];
        while tokens.len() < sizes.len() {
            let (difference, after) = varint(rest).ok_or(SketchError::Uneven)?;
            rest = after;
            let at = tokens.len();
            let last = tokens.last().map_or(0, |token| token.0);
            let token = Token(last + difference);
            if (difference == 0 && at > 0) || !token.is_sampled(bits) {
                return Err(SketchError::Misplaced(at));
            }
            tokens.push(token);
        }
        if !rest.is_empty() {
            return Err(SketchError::Uneven);
        }
        Ok(Self { epoch, bits, tokens, sizes })
    }
}

/// The first number of `bytes`, below 2^56, and what follows it.
fn varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let last = bytes.iter().take(TOKEN_BYTES_MAX).position(|byte| byte & 0x80 == 0)?;
    let (number, rest) = bytes.split_at(last + 1);
    let digits = number.iter().rev();
    Some((digits.fold(0, |value, digit| value << 7 | u64::from(digit & 0x7f)), rest))
}

/// The class of a compressed size, rounded to the nearest.
fn size_class(bytes: usize) -> u8 {
    let steps = (bytes.min(PAGE_SIZE) + SIZE_STEP / 2) / SIZE_STEP;
    (steps.max(1) - 1) as u8
}

/// Bytes of a class: 16 to 4096.
fn size_of(class: u8) -> u32 {
    (u32::from(class) + 1) * SIZE_STEP as u32
}

#[cfg(test)]
mod tests;
