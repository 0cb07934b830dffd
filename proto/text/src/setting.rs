//! Settings whose names have a unit (`guest_memory_mib`): a number of it, or a value with a unit of
//! its own (`"480GiB"`).
//!
//! Each function is for `#[serde(deserialize_with = ...)]`.

use std::{
    fmt,
    marker::PhantomData,
    net::{IpAddr, SocketAddr},
};

use serde::{
    Deserialize, Deserializer,
    de::{Error, Visitor},
};

use crate::unit::{self, NotA};

/// A unit that settings count in.
struct Unit {
    name: &'static str,
    /// What one of it is in the unit of `read`.
    scale: u64,
    read: fn(&str) -> Result<u64, NotA>,
}

macro_rules! units {
    ($($(#[$doc:meta])* $function:ident: $name:literal, $scale:expr, $read:expr;)*) => {$(
        $(#[$doc])*
        ///
        /// # Errors
        /// If it is neither a number nor such a value, or no whole number of the unit.
        pub fn $function<'de, D, T>(deserializer: D) -> Result<T, D::Error>
        where
            D: Deserializer<'de>,
            T: TryFrom<u64>,
        {
            let unit = Unit { name: $name, scale: $scale, read: $read };
            deserializer.deserialize_any(Number(unit, PhantomData))
        }
    )*};
}

units! {
    /// A size in MiB.
    mib: "MiB", 1 << 20, unit::size;
    /// A size in GiB.
    gib: "GiB", 1 << 30, unit::size;
    /// A rate in Mbit/s.
    mbit: "Mbit/s", 125_000, unit::link_rate;
    /// A duration in seconds.
    seconds: "seconds", 1_000, milliseconds;
    /// A duration in minutes.
    minutes: "minutes", 60_000, milliseconds;
    /// A duration in days.
    days: "days", 86_400_000, milliseconds;
}

/// What serde `expected`, which names types of Rust, in the words of somebody who writes settings.
pub(crate) fn in_words(expected: &str) -> &str {
    match expected {
        "u8" => "a whole number from 0 to 255",
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 4294967295",
        "u64" | "usize" => "a whole number, 0 or more",
        "i8" | "i16" | "i32" | "i64" => "a whole number",
        "f32" | "f64" => "a number without a unit",
        "a boolean" => "true or false",
        "a string" => "text in quotes",
        "path string" => "a path in quotes",
        "a sequence" => "a list in square brackets",
        "a map" => "a section with keys",
        "string or map" | "variant identifier" => "one of the words that it takes",
        other if other.starts_with("internally tagged enum ") => "a section with keys",
        other if other.starts_with("a nonzero ") => "a whole number above 0",
        other if other.starts_with("struct ") => "a section with keys",
        other if other.starts_with("enum ") => "one of the words that it takes",
        other => other,
    }
}

fn milliseconds(text: &str) -> Result<u64, NotA> {
    unit::duration(text).map(|duration| duration.as_millis() as u64)
}

struct Number<T>(Unit, PhantomData<T>);

impl<T: TryFrom<u64>> Visitor<'_> for Number<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a whole number of {}", self.0.name)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<T, E> {
        T::try_from(number).map_err(|_| E::custom(format!("{number} {} is too large", self.0.name)))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<T, E> {
        match u64::try_from(number) {
            Ok(number) => self.visit_u64(number),
            Err(_) => Err(E::invalid_value(serde::de::Unexpected::Signed(number), &self)),
        }
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
        if let Ok(number) = text.trim().parse() {
            return self.visit_u64(number);
        }
        let Unit { name, scale, read } = self.0;
        let value = read(text).map_err(|not| E::custom(format!("{text:?} is {not}")))?;
        if !value.is_multiple_of(scale) {
            return Err(E::custom(format!("{text:?} is not a whole number of {name}")));
        }
        self.visit_u64(value / scale)
    }
}

/// Reads an IP address with its port.
pub fn address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    parse_address(&String::deserialize(deserializer)?)
}

/// Reads an IP address with its port, or nothing.
pub fn some_address<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SocketAddr>, D::Error> {
    Option::<String>::deserialize(deserializer)?.as_deref().map(parse_address).transpose()
}

fn parse_address<E: Error>(text: &str) -> Result<SocketAddr, E> {
    text.parse().map_err(|_| {
        let what = match text.parse::<IpAddr>() {
            Ok(IpAddr::V4(host)) => format!("has no port: write \"{host}:PORT\""),
            Ok(IpAddr::V6(host)) => format!("has no port: write \"[{host}]:PORT\""),
            Err(_) => "is not an IP address with a port, such as \"10.12.0.1:7401\"".to_owned(),
        };
        E::custom(format!("{text:?} {what}"))
    })
}

/// Reads `4` or `"4:1"` as its two numbers.
pub fn ratio<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(u32, u32), D::Error> {
    struct Ratio;

    impl Visitor<'_> for Ratio {
        type Value = (u32, u32);

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a ratio such as \"4:1\"")
        }

        fn visit_u64<E: Error>(self, number: u64) -> Result<(u32, u32), E> {
            self.visit_str(&number.to_string())
        }

        fn visit_i64<E: Error>(self, number: i64) -> Result<(u32, u32), E> {
            self.visit_str(&number.to_string())
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<(u32, u32), E> {
            unit::ratio(text).map_err(|not| E::custom(format!("{text:?} is {not}")))
        }
    }

    deserializer.deserialize_any(Ratio)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    #[derive(Debug, PartialEq, Deserialize)]
    struct Settings {
        #[serde(deserialize_with = "super::mib")]
        memory_mib: u32,
        #[serde(deserialize_with = "super::minutes")]
        pause_minutes: u64,
        #[serde(deserialize_with = "super::mbit")]
        share_mbit: u64,
    }

    fn read(memory: &str, pause: &str, share: &str) -> Result<Settings, String> {
        let text = format!(
            r#"{{"memory_mib": {memory}, "pause_minutes": {pause}, "share_mbit": {share}}}"#
        );
        serde_json::from_str(&text).map_err(|error| error.to_string())
    }

    #[test]
    fn a_number_is_in_the_unit_of_the_name() {
        let plain = read("2048", "90", "10").unwrap();
        assert_eq!((plain.memory_mib, plain.pause_minutes, plain.share_mbit), (2048, 90, 10));
        assert_eq!(read("\"2 GiB\"", "\"1h30m\"", "\"10 Mbps\"").unwrap(), plain);
        assert_eq!(read("\"2048\"", "\"90\"", "\"10\"").unwrap(), plain);
    }

    #[test]
    fn what_does_not_fit_is_refused_by_its_value() {
        for (memory, why) in [
            ("\"1KiB\"", "\"1KiB\" is not a whole number of MiB"),
            ("\"much\"", "\"much\" is not a size such as"),
            ("-1", "expected a whole number of MiB"),
            ("1.5", "expected a whole number of MiB"),
            ("5000000000", "5000000000 MiB is too large"),
        ] {
            let error = read(memory, "1", "1").unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}
