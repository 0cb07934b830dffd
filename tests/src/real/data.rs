//! The data of real guests. Each item follows from its number, so clients know the right answers.

use std::io::{self, Write};

use super::Guest;

/// Rows of PostgreSQL's table `orders`: 190 MB with indexes.
pub const ORDERS: u64 = 400_000;
/// Values in Redis: 270 MB.
pub const SESSIONS: u64 = 200_000;
/// Files of nginx: 290 MB, half of them text and half as incompressible as pictures.
pub const FILES: u64 = 5_800;
const FILE_BYTES: usize = 50_000;

const WORDS: u64 = 4_000;
const PHRASES: u64 = 40_000;
const LETTERS: &[u8] = b"eeeetttaaooiinnsshrrdlcumwfgypbv";

/// SplitMix64.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % limit
    }
}

/// The data of one guest. No two guests have the same words.
pub struct Data {
    seed: u64,
    phrases: Vec<String>,
}

impl Data {
    pub fn of(guest: &Guest) -> Self {
        let seed = u64::from(guest.number) << 56;
        let mut random = Random(seed);
        let word = |_| -> String {
            let length = 2 + random.below(8);
            (0..length).map(|_| char::from(LETTERS[random.below(32) as usize])).collect()
        };
        let words: Vec<String> = (0..WORDS).map(word).collect();
        // Zipf's law, as in a language: that decides how well text compresses.
        let mut next_word = || {
            let rank = (WORDS as f64).powf(random.below(1 << 20) as f64 / f64::from(1 << 20));
            words[rank as usize].as_str()
        };
        let phrases = (0..PHRASES).map(|_| [(); 8].map(|()| next_word()).join(" ")).collect();
        Self { seed, phrases }
    }

    /// A random token, then words: about so many bytes.
    fn text(&self, number: u64, bytes: usize) -> String {
        let mut random = Random(self.seed | number);
        let mut text = format!("{:016x}{:016x}", random.below(u64::MAX), random.below(u64::MAX));
        while text.len() < bytes {
            text.push(' ');
            text.push_str(&self.phrases[random.below(PHRASES) as usize]);
        }
        text
    }

    pub fn order(&self, number: u64) -> String {
        self.text(number, 360)
    }

    pub fn session(&self, number: u64) -> String {
        self.text(number, 1150)
    }

    pub fn file(&self, number: u64) -> Vec<u8> {
        if number.is_multiple_of(2) {
            return self.text(number, FILE_BYTES).into_bytes();
        }
        let mut picture = vec![0; FILE_BYTES];
        let name = (self.seed | number).to_le_bytes();
        blake3::Hasher::new().update(&name).finalize_xof().fill(&mut picture);
        picture
    }

    /// Input for `psql`.
    pub fn write_orders(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut random = Random(self.seed);
        writeln!(out, "create extension pg_prewarm; create table requests as select 0 as n;")?;
        writeln!(out, "create table orders (id int primary key, customer int, note text);")?;
        writeln!(out, "copy orders from stdin;")?;
        for id in 0..ORDERS {
            writeln!(out, "{id}\t{}\t{}", random.below(100_000), self.order(id))?;
        }
        writeln!(out, "\\.\ncreate index on orders (customer);\nvacuum freeze analyze;")
    }

    /// Input for `redis-cli --pipe`.
    pub fn write_sessions(&self, out: &mut dyn Write) -> io::Result<()> {
        (0..SESSIONS).try_for_each(|id| writeln!(out, "SET session:{id} '{}'\r", self.session(id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::real::GUESTS;

    #[test]
    fn text_compresses_like_prose_and_differs_between_guests() {
        let [one, other] = [&GUESTS[0], &GUESTS[1]].map(Data::of);
        let ratio = |bytes: Vec<u8>| {
            bytes.len() as f64 / zstd::bulk::compress(&bytes, 1).unwrap().len() as f64
        };
        assert!((2.2..3.2).contains(&ratio(one.file(0))), "{}", ratio(one.file(0)));
        assert!(ratio(one.file(1)) <= 1.0);
        assert_eq!(one.session(7), Data::of(&GUESTS[0]).session(7));
        assert_ne!(one.session(7)[32..], other.session(7)[32..]);
    }
}
