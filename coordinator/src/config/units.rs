//! Units of settings, read into those of the fleet.

use rackferry_text::setting;
use serde::{Deserialize, Deserializer};

const SECOND: u64 = 1_000_000_000;
const MINUTE: u64 = 60 * SECOND;
const DAY: u64 = 24 * 60 * MINUTE;

macro_rules! units {
    ($($function:ident: $read:ident, $least:literal, $scale:expr;)*) => {$(
        pub fn $function<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
            let number: u64 = setting::$read(deserializer)?;
            Ok(number.max($least).saturating_mul($scale))
        }
    )*};
}

units! {
    seconds: seconds, 0, SECOND;
    a_second_or_more: seconds, 1, SECOND;
    minutes: minutes, 0, MINUTE;
    a_minute_or_more: minutes, 1, MINUTE;
    days: days, 1, DAY;
    gib: gib, 0, 1 << 30;
    mbit: mbit, 1, 125_000;
}

pub fn one_or_more<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    u32::deserialize(deserializer).map(|number| number.max(1))
}

pub fn four_or_more<'de, D: Deserializer<'de>>(deserializer: D) -> Result<usize, D::Error> {
    usize::deserialize(deserializer).map(|number| number.max(4))
}

/// Agents need seconds to find a new leader, and their hosts must not be powered off for that.
pub fn never_or_patient<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let ns = Some(seconds(deserializer)?).filter(|ns| !(1..15 * SECOND).contains(ns));
    ns.ok_or_else(|| serde::de::Error::custom("write at least 15 seconds, or 0 for never"))
}
