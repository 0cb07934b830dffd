//! What can be wrong with a packet, and what libvirt says is wrong with a call.

use super::xdr::Reader;

/// Bytes that are not libvirt's protocol.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The packet ends before its last value does.
    #[error("the packet ends too early")]
    Short,
    /// Bytes follow its last value.
    #[error("{0} bytes follow the packet's last value")]
    Rest(usize),
    /// A length that no packet or value has.
    #[error("a {what} of {length} bytes is longer than libvirt allows")]
    TooLong {
        what: &'static str,
        /// As it was said.
        length: u64,
    },
    /// A number without a meaning.
    #[error("{value} is no {what}")]
    Unknown {
        /// What it should be.
        what: &'static str,
        /// What was said.
        value: i64,
    },
    /// A text that is not UTF-8.
    #[error("a text is not UTF-8")]
    Text,
}

/// libvirt's answer to a call that failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Fault {
    /// `VIR_ERR_*`.
    pub code: i32,
    /// The reason, for people.
    pub message: String,
}

impl Fault {
    /// There is no such domain.
    pub const NO_DOMAIN: i32 = 42;
    /// There is no such secret, or it has no value.
    pub const NO_SECRET: i32 = 66;
    /// A call has not got its turn at a domain: too many wait, or it has waited for 30 s.
    pub const NO_TURN: [i32; 2] = [9, 68];

    /// Reads the beginning of an error; what follows repeats it in parts.
    pub fn read(payload: &[u8]) -> Result<Self, WireError> {
        let mut reader = Reader::new(payload);
        let code = reader.i32()?;
        let _origin = reader.i32()?;
        let message = reader.option(Reader::string)?.unwrap_or_else(|| format!("error {code}"));
        Ok(Self { code, message })
    }
}
