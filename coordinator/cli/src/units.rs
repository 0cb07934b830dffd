//! Bytes and times as text.

use std::{str::FromStr, time::Duration};

use rackferry_text::unit::{self, NotA};
use time::OffsetDateTime;

/// Milliseconds, as in `300ms` and `2s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Millis(pub u32);

impl FromStr for Millis {
    type Err = NotA;

    fn from_str(text: &str) -> Result<Self, NotA> {
        let duration = unit::duration(text)?;
        Ok(Self(u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)))
    }
}

/// `2026-01-31T08:00:00Z`: what `--since` takes.
pub fn utc(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1000).unwrap_or(i64::MAX);
    let Ok(at) = OffsetDateTime::from_unix_timestamp(seconds) else { return "-".to_owned() };
    let (hour, minute, second) = at.to_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}Z", at.date())
}

/// A time in milliseconds, as messages have it.
pub fn in_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// `1.5 GiB`.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut unit = 0;
    // What would be shown as 1024.0 is 1.0 of the next.
    while value >= 1023.95 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    format!("{value:.1} {}", UNITS[unit])
}

/// `250 ms`, `4.2 s`, `12:05`, `1:02:03`.
pub fn millis(ms: u64) -> String {
    let seconds = ms / 1000;
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..60_000 => format!("{}.{} s", seconds, ms % 1000 / 100),
        60_000..3_600_000 => format!("{}:{:02}", seconds / 60, seconds % 60),
        _ => format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60),
    }
}

/// At most `limit` names, and the number of the others: `a, b and 3 more`.
pub fn first_names(names: &[&str], limit: usize) -> String {
    match names.len().saturating_sub(limit) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names[..limit].join(", ")),
    }
}

/// What part of `whole` is not `part`, in percent; nothing of nothing.
pub fn saved_percent(whole: u64, part: u64) -> Option<f64> {
    (whole > 0).then(|| 100.0 * (1.0 - part as f64 / whole as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_shown() {
        for (n, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1536, "1.5 KiB"),
            ((1 << 20) - 1, "1.0 MiB"),
            (256 << 20, "256.0 MiB"),
            (u64::MAX, "16384.0 PiB"),
        ] {
            assert_eq!(bytes(n), text);
        }
    }

    #[test]
    fn times_are_shown() {
        for (ms, text) in [
            (0, "0 ms"),
            (999, "999 ms"),
            (4_250, "4.2 s"),
            (60_000, "1:00"),
            (3_723_000, "1:02:03"),
        ] {
            assert_eq!(millis(ms), text);
        }
    }

    #[test]
    fn saving_is_relative_to_the_whole() {
        assert_eq!(saved_percent(200, 50), Some(75.0));
        assert_eq!(saved_percent(100, 110), Some(-10.000000000000009));
        assert_eq!(saved_percent(0, 5), None);
    }
}
