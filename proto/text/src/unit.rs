//! Parser and formatter of durations, sizes, rates, percentages and ratios.

use std::time::Duration;

use jiff::{SpanRelativeTo, fmt::friendly::SpanParser};
use parse_size::{ByteSuffix, Config};
use thiserror::Error;

/// The text is no such value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("not {0}")]
pub struct NotA(&'static str);

const RATE: NotA = NotA("a rate such as 200Mbit, 25Gbit or 100MB");
const SIZE: NotA = NotA("a size such as 512MiB, 64GiB or 2TiB");
const PERCENT: NotA = NotA("a percentage from 1% to 100%");
const DURATION: NotA = NotA("a duration such as 300ms, 2s, 30min or 1h30m");
const RATIO: NotA = NotA("a ratio such as 4:1");

/// Units of sizes: memory is counted in powers of 1024, however its unit is written.
const MEMORY: Config = Config::new().with_binary().with_byte_suffix(ByteSuffix::Allow);
/// Prefixes of rates, behind which their unit was cut off.
const PREFIXED: Config = Config::new().with_decimal().with_byte_suffix(ByteSuffix::Deny);

/// The number that a text begins with, and what stands behind it. A comma could stand for a point
/// or for nothing: there is none.
fn split(text: &str) -> Option<(&str, &str)> {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.')?;
    let (number, unit) = text.split_at(end);
    let unit = unit.trim_start();
    (number.starts_with(|c: char| c.is_ascii_digit()) && !unit.is_empty()).then_some((number, unit))
}

/// A duration of at least a millisecond, in whole ones: `300ms`, `30 min`, `1h30m`, `2 days`.
pub fn duration(text: &str) -> Result<Duration, NotA> {
    // Where capitals count, 30M would be months.
    let text = text.trim().to_ascii_lowercase();
    let letters = text.as_bytes();
    let in_number = |three: &[u8]| three[1] == b',' && three[2].is_ascii_digit();
    if !text.starts_with(|c: char| c.is_ascii_digit()) || letters.windows(3).any(in_number) {
        return Err(DURATION);
    }
    let span = SpanParser::new().parse_span(&text).map_err(|_| DURATION)?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| DURATION)?;
    match u64::try_from(duration.as_millis()) {
        Ok(ms @ 1..) => Ok(Duration::from_millis(ms)),
        _ => Err(DURATION),
    }
}

/// A [`duration`] in milliseconds.
pub fn duration_ms(text: &str) -> Result<u32, NotA> {
    u32::try_from(duration(text)?.as_millis()).map_err(|_| DURATION)
}

/// Bytes of memory: `512GiB`, `1.5 TiB`; `512GB` and `512G` are the same as `512GiB`.
pub fn size(text: &str) -> Result<u64, NotA> {
    let (number, unit) = split(text).ok_or(SIZE)?;
    match MEMORY.parse_size(format!("{number}{unit}")) {
        Ok(bytes @ 1..) if unit.starts_with(|c: char| c.is_ascii_alphabetic()) => Ok(bytes),
        _ => Err(SIZE),
    }
}

/// Bytes per second: `200Mbit` and `200 Mbps` are 25,000,000, `100MB` and `100 MB/s` are
/// 100,000,000.
///
/// # Errors
/// If it is no rate, or none at all. `100mb` may be bits or bytes: it is none.
pub fn rate(text: &str) -> Result<u64, NotA> {
    read_rate(text, false)
}

/// The rate of a link, or a limit of one, in bytes per second: as [`rate`], and `25G` is `25Gbit`,
/// as links are sold.
pub fn link_rate(text: &str) -> Result<u64, NotA> {
    read_rate(text, true)
}

fn read_rate(text: &str, of_link: bool) -> Result<u64, NotA> {
    let (number, unit) = split(text).ok_or(RATE)?;
    let per_second = unit.strip_suffix("ps");
    let unit = per_second.or_else(|| unit.strip_suffix("/s")).unwrap_or(unit).trim_end();
    let lower = unit.to_ascii_lowercase();
    let is_clear = per_second.is_some() || unit.starts_with(|c: char| c.is_ascii_uppercase());
    let (prefix, bits) =
        if let Some(prefix) = lower.strip_suffix("bits").or(lower.strip_suffix("bit")) {
            (prefix, true)
        } else if let Some(prefix) = unit.strip_suffix('B') {
            (prefix, false)
        } else if let Some(prefix) = unit.strip_suffix('b').filter(|_| is_clear) {
            (prefix, true)
        } else if of_link {
            (unit, true)
        } else {
            return Err(RATE);
        };
    let known = |c: char| "kmgt".contains(c.to_ascii_lowercase());
    if !prefix.starts_with(known) {
        return Err(RATE);
    }
    let scaled = PREFIXED.parse_size(format!("{number}{prefix}")).map_err(|_| RATE)?;
    match if bits { scaled / 8 } else { scaled } {
        0 => Err(RATE),
        bytes => Ok(bytes),
    }
}

/// `40%`.
pub fn percent(text: &str) -> Result<u8, NotA> {
    let (number, unit) = split(text).ok_or(PERCENT)?;
    match number.parse() {
        Ok(percent @ 1..=100) if unit == "%" => Ok(percent),
        _ => Err(PERCENT),
    }
}

/// `4:1` or `4`, as its two numbers.
pub fn ratio(text: &str) -> Result<(u32, u32), NotA> {
    let (a, b) = text.split_once(':').unwrap_or((text, "1"));
    match (a.trim().parse(), b.trim().parse()) {
        (Ok(a @ 1..), Ok(b @ 1..)) => Ok((a, b)),
        _ => Err(RATIO),
    }
}

/// A rate for people, in bits as links are sold: `200 Mbit/s`.
pub fn show_rate(bytes: u64) -> String {
    let bits = bytes as f64 * 8.0;
    let (value, unit) = match bits {
        0.0..1e6 => (bits / 1e3, "kbit/s"),
        1e6..1e9 => (bits / 1e6, "Mbit/s"),
        _ => (bits / 1e9, "Gbit/s"),
    };
    show(value, unit)
}

/// A size for people: `600 MiB`, `1.5 GiB`.
pub fn show_size(bytes: u64) -> String {
    let (value, unit) = match bytes {
        ..0x400 => (bytes as f64, "B"),
        0x400..0x10_0000 => (bytes as f64 / 1024.0, "KiB"),
        0x10_0000..0x4000_0000 => (bytes as f64 / f64::from(1 << 20), "MiB"),
        _ => (bytes as f64 / f64::from(1 << 30), "GiB"),
    };
    show(value, unit)
}

fn show(value: f64, unit: &str) -> String {
    let text = format!("{value:.1}");
    format!("{} {unit}", text.strip_suffix(".0").unwrap_or(&text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates() {
        for (text, bytes) in [
            ("200Mbit", 25_000_000),
            ("25 Gbit/s", 3_125_000_000),
            ("10 Gbps", 1_250_000_000),
            ("10gbps", 1_250_000_000),
            ("10 Gb/s", 1_250_000_000),
            ("2.5gbit", 312_500_000),
            ("8kbit", 1_000),
            ("100MB", 100_000_000),
            ("100 MB/s", 100_000_000),
            ("100MiB/s", 100 << 20),
        ] {
            assert_eq!(rate(text), Ok(bytes), "{text}");
            assert_eq!(link_rate(text), Ok(bytes), "{text}");
        }
        for bad in
            ["", "200", "Mbit", "0Mbit", "-1Mbit", "1,5Gbit", "100mb", "7 é", "1 1Mbit", "5 apples"]
        {
            assert_eq!(rate(bad), Err(RATE), "{bad}");
            assert_eq!(link_rate(bad), Err(RATE), "{bad}");
        }
        assert_eq!(rate("99999999999999999Tbit"), Err(RATE));
        assert_eq!((link_rate("25G"), rate("25G")), (Ok(3_125_000_000), Err(RATE)));
    }

    #[test]
    fn sizes() {
        for (text, bytes) in [
            ("512GiB", 512 << 30),
            ("512 gib", 512 << 30),
            ("512GB", 512 << 30),
            ("512G", 512 << 30),
            ("1.5TiB", 3 << 39),
            ("64 KiB", 1 << 16),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for bad in
            ["", "512", "0MiB", "99999999999TiB", "GiB", "1,5GiB", "-1GiB", "1 2GiB", "1..5GiB"]
        {
            assert_eq!(size(bad), Err(SIZE), "{bad}");
        }
    }

    #[test]
    fn durations() {
        for (text, ms) in [
            ("300ms", 300),
            ("2s", 2_000),
            ("005 s", 5_000),
            ("30 min", 1_800_000),
            ("30M", 1_800_000),
            ("1h30m", 5_400_000),
            ("1 hour 30 minutes", 5_400_000),
            ("1.5h", 5_400_000),
            ("2d", 172_800_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
            assert_eq!(duration_ms(text), Ok(ms as u32), "{text}");
        }
        for bad in [
            "",
            "300",
            "ms",
            "0s",
            "-1s",
            "1,500ms",
            "10us",
            "99999999999999999999h",
            "1é",
            "5m ago",
            "1 month",
        ] {
            assert_eq!(duration(bad), Err(DURATION), "{bad}");
        }
        assert_eq!(duration_ms("50d"), Err(DURATION));
    }

    #[test]
    fn percentages_and_ratios() {
        assert_eq!((percent("40%"), percent(" 40 % ")), (Ok(40), Ok(40)));
        for bad in ["0%", "101%", "40", "%", "4.5%"] {
            assert_eq!(percent(bad), Err(PERCENT), "{bad}");
        }
        assert_eq!(
            (ratio("4:1"), ratio("3 : 2"), ratio("4")),
            (Ok((4, 1)), Ok((3, 2)), Ok((4, 1)))
        );
        for bad in ["", "4:0", "0:1", "4:1:1", "1.5"] {
            assert_eq!(ratio(bad), Err(RATIO), "{bad}");
        }
    }

    #[test]
    fn values_are_shown_as_they_are_sold() {
        for (bytes, text) in [
            (25_000_000, "200 Mbit/s"),
            (3_125_000_000, "25 Gbit/s"),
            (187_500_000, "1.5 Gbit/s"),
            (1_000, "8 kbit/s"),
            (0, "0 kbit/s"),
        ] {
            assert_eq!(show_rate(bytes), text);
        }
        let sizes = [4, 4 << 20, 600 << 20, 3 << 29].map(show_size);
        assert_eq!(sizes, ["4 B", "4 MiB", "600 MiB", "1.5 GiB"]);
    }
}
