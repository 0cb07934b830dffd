use serde_json::Value;

use super::MigrationStatus;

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

impl Event {
    /// None for all others, such as MIGRATION_PASS, of which a held QEMU makes thousands a second.
    pub(super) fn parse(name: &str, data: &Value) -> Option<Self> {
        let text = |key: &str| data[key].as_str().unwrap_or_default();
        Some(match name {
            "MIGRATION" => Self::Migration(MigrationStatus::from_name(text("status"))),
            "STOP" => Self::Stop,
            "RESUME" => Self::Resume,
            "RESET" => Self::Reset,
            "DEVICE_DELETED" => Self::Unplugged,
            "SHUTDOWN" => Self::Shutdown { reason: text("reason").to_owned() },
            _ => return None,
        })
    }
}
