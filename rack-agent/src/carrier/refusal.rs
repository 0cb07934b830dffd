//! How a target's refusal of a connection travels to the source.
//!
//! The frame has room for a text only, and agents of 0.5 compare that whole text. So the one refusal
//! that a source decides by travels as fixed bytes, whatever its message and its context say.

use anyhow::{Error, anyhow};
use rackferry_migrator_protocol::frame::FromTarget;

/// The code of [`NoMigration`] in a frame. It is part of the protocol, and must not be reworded.
const NO_MIGRATION: &str = "no QEMU awaits a migration there";

/// A target's refusal of a connection that is no migration.
#[derive(Debug, thiserror::Error)]
#[error("no QEMU awaits a migration there")]
pub(super) struct NoMigration;

/// The frame by which a target refuses.
pub(super) fn encode(why: &Error) -> FromTarget {
    let is_coded = why.is::<NoMigration>();
    FromTarget::Abort(if is_coded { NO_MIGRATION.to_owned() } else { format!("{why:#}") })
}

/// The error for which the text of such a frame stands.
pub(super) fn decode(text: String) -> Error {
    if text == NO_MIGRATION { NoMigration.into() } else { anyhow!(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_migration_travels_as_the_bytes_of_2383a429_whatever_its_context() {
        let released = "no QEMU awaits a migration there";
        let why = Error::new(NoMigration).context("port 49152");
        assert_eq!(encode(&why), FromTarget::Abort(released.to_owned()));
        assert!(decode(released.to_owned()).context("its agent").is::<NoMigration>());
    }

    #[test]
    fn another_refusal_keeps_its_words() {
        let text = "port 49152: it is stopping";
        let why = anyhow!("it is stopping").context("port 49152");
        assert_eq!(encode(&why), FromTarget::Abort(text.to_owned()));
        let received = decode(text.to_owned());
        assert!(!received.is::<NoMigration>());
        assert_eq!(received.to_string(), text);
    }
}
