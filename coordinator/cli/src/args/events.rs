//! Arguments of events.

use std::{str::FromStr, time::Duration};

use rackferry_client::EventQuery;
use rackferry_model::EventId;
use rackferry_text::unit;
use serde::Deserialize;
use thiserror::Error;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::units::in_millis;

const DAY_MS: u64 = 86_400_000;

/// Show the event log.
#[derive(Debug, clap::Args)]
pub struct Events {
    #[command(flatten)]
    pub search: Search,
    /// Show at most the latest N events.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
    /// Keep printing new events until interrupted.
    #[arg(long, short, conflicts_with = "until")]
    pub follow: bool,
}

#[derive(Debug, clap::Args, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Search {
    /// Only events since a duration ago (1h), a date or time in UTC (2026-01-31, 2026-01-31T08:00) or an event (event-N).
    #[arg(long, value_name = "DURATION|TIME|EVENT")]
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    since: Option<Since>,
    /// Only events until a duration ago, a time, or the end of a date.
    #[arg(long, value_name = "DURATION|TIME")]
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    until: Option<Since>,
    /// Only events of this host, its rack, and its migrations and evacuations.
    #[arg(long)]
    host: Option<String>,
    /// Only events of this VM and its evacuations; `migration list --vm` has its attempts.
    #[arg(long)]
    vm: Option<String>,
    /// Only requests by this name, role or address.
    #[arg(long)]
    caller: Option<String>,
}

impl Search {
    pub fn query(self, now_unix_ms: u64) -> Result<EventQuery, String> {
        let time = |when, into_day| match when {
            Since::Ago(ago) => Ok(now_unix_ms.saturating_sub(in_millis(ago))),
            Since::Time(at) => Ok(at),
            Since::Day(at) => Ok(at + into_day),
            Since::Event(id) => Err(id.to_string()),
        };
        let Self { since, until, host, vm, caller } = self;
        let (since_unix_ms, after) = match since.map_or(Ok(0), |since| time(since, 0)) {
            Ok(at) => (at, String::new()),
            Err(id) => (0, id),
        };
        let until = until.map(|until| time(until, DAY_MS - 1)).transpose();
        let until_unix_ms = until.map_err(|id| format!("until: write a time, not {id}"))?;
        if until_unix_ms.is_some_and(|until| until < since_unix_ms) {
            return Err("until is earlier than since".to_owned());
        }
        Ok(EventQuery { since_unix_ms, until_unix_ms, after, host, vm, caller })
    }
}

/// Since when.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum Since {
    /// So long ago.
    Ago(Duration),
    /// From a time on, in milliseconds since the Unix epoch.
    Time(u64),
    /// From a date on, in milliseconds since the Unix epoch.
    Day(u64),
    /// Behind an event.
    Event(EventId),
}

/// The text says no time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "not a duration such as 1h, a date such as 2026-01-31, a time such as 2026-01-31T08:00:00Z, or an event such as event-7"
)]
pub struct NotSince;

impl FromStr for Since {
    type Err = NotSince;

    fn from_str(text: &str) -> Result<Self, NotSince> {
        if let Ok(event) = text.parse() {
            return Ok(Self::Event(event));
        }
        if let Ok(ago) = unit::duration(text) {
            return Ok(Self::Ago(ago));
        }
        let text = text.trim().trim_end_matches(" UTC").replacen(' ', "T", 1);
        let completed = |rest: &str| {
            let time = OffsetDateTime::parse(&format!("{text}{rest}"), &Rfc3339).ok()?;
            u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok()
        };
        let time = ["", "Z", ":00Z"].into_iter().find_map(completed).map(Self::Time);
        time.or(completed("T00:00:00Z").map(Self::Day)).ok_or(NotSince)
    }
}

impl TryFrom<String> for Since {
    type Error = NotSince;

    fn try_from(text: String) -> Result<Self, NotSince> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_is_read() {
        assert_eq!("90m".parse(), Ok(Since::Ago(Duration::from_secs(5400))));
        assert_eq!("event-7".parse(), Ok(Since::Event(EventId(7))));
        assert_eq!("1970-01-02T00:00:01Z".parse(), Ok(Since::Time(86_401_000)));
        assert_eq!("1970-01-02T02:00:01+02:00".parse(), Ok(Since::Time(86_401_000)));
        assert_eq!("1970-01-02 00:01 UTC".parse(), Ok(Since::Time(86_460_000)));
        assert_eq!("1970-01-02".parse(), Ok(Since::Day(DAY_MS)));
        for bad in ["", "yesterday", "evac-7", "1960-01-01T00:00:00Z", "2026-02-31"] {
            assert_eq!(bad.parse::<Since>(), Err(NotSince), "{bad}");
        }
    }
}
