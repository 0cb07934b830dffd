use serde::Deserialize;

use super::MigrationStatus;

/// One event of QEMU with its times.
#[derive(Clone, Debug)]
pub struct TimedEvent {
    /// When QEMU sent it: microseconds since the epoch by this host's wall clock.
    pub sent_at_us: u64,
    pub event: Event,
}

/// The events a migration needs; others are ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The migration changed its state (capability `events`).
    Migration(MigrationStatus),
    /// The VM stopped running.
    Stop,
    /// The VM runs again.
    Resume,
    /// The VM was reset.
    Reset,
    /// A device was unplugged, if it had an id.
    Unplugged,
    /// The VM was shut down; QEMU usually exits after it.
    Shutdown {
        /// QEMU's word for the cause (QAPI `ShutdownCause`): `guest-shutdown` if its guest powered
        /// itself off.
        reason: String,
    },
}

#[derive(Debug, Deserialize)]
pub(super) struct RawEvent {
    event: String,
    #[serde(default)]
    data: serde_json::Value,
    #[serde(default)]
    timestamp: RawTimestamp,
}

#[derive(Debug, Default, Deserialize)]
struct RawTimestamp {
    seconds: i64,
    microseconds: i64,
}

/// An event as the connection task sees it.
pub(super) enum Parsed {
    Event(TimedEvent),
    Pass(u64),
    Unknown(String),
}

impl RawEvent {
    pub(super) fn parse(self) -> Parsed {
        let text = |key: &str| self.data.get(key).and_then(|v| v.as_str()).unwrap_or_default();
        let event = match self.event.as_str() {
            "MIGRATION" => Event::Migration(MigrationStatus::from_name(text("status"))),
            "MIGRATION_PASS" => {
                return Parsed::Pass(self.data.get("pass").and_then(|v| v.as_u64()).unwrap_or(0));
            }
            "STOP" => Event::Stop,
            "RESUME" => Event::Resume,
            "RESET" => Event::Reset,
            "DEVICE_DELETED" => Event::Unplugged,
            "SHUTDOWN" => Event::Shutdown { reason: text("reason").to_owned() },
            _ => return Parsed::Unknown(self.event),
        };
        let RawTimestamp { seconds, microseconds } = self.timestamp;
        let sent_at_us = seconds.saturating_mul(1_000_000).saturating_add(microseconds);
        let sent_at_us = u64::try_from(sent_at_us).unwrap_or(0);
        Parsed::Event(TimedEvent { sent_at_us, event })
    }
}
