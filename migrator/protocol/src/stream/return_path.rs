//! The return path: messages from the destination QEMU to the source QEMU, on the main channel.
//!
//! Each has a type and a length of 16 bits, then its payload. Types 3 to 6 belong to post-copy,
//! which [`StreamParser`](super::StreamParser) never lets begin, so they are errors here.

const SHUT: u8 = 1;
const PONG: u8 = 2;
const SWITCHOVER_ACK: u8 = 7;

/// A message of the return path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// The destination is done: 0 if it has loaded everything, else it failed. Passing this on to
    /// the source gives the VM away, so it must be held until that is decided.
    Shut(u32),
    /// The answer to a PING with this value.
    Pong(u32),
    /// The destination agrees to the switchover (QEMU 8.1).
    SwitchoverAck,
}

impl Message {
    /// Appends the message as it goes over the wire.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (kind, payload): (u8, &[u8]) = match self {
            Self::Shut(code) => (SHUT, &code.to_be_bytes()),
            Self::Pong(value) => (PONG, &value.to_be_bytes()),
            Self::SwitchoverAck => (SWITCHOVER_ACK, &[]),
        };
        out.extend([0, kind, 0, payload.len() as u8]);
        out.extend(payload);
    }
}

/// A message of an unknown type, or with the wrong length.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unexpected message of type {kind} with {len} bytes")]
pub struct ReturnPathError {
    pub kind: u16,
    pub len: u16,
}

/// Finds the messages in bytes that are cut anywhere.
#[derive(Debug, Default)]
pub struct ReturnPathParser {
    pending: Vec<u8>,
}

impl ReturnPathParser {
    /// Reads bytes of the destination, all of them.
    ///
    /// # Errors
    /// From the first bad message on. Those before it are in `messages`.
    pub fn push(
        &mut self,
        bytes: &[u8],
        messages: &mut Vec<Message>,
    ) -> Result<(), ReturnPathError> {
        for byte in bytes {
            self.pending.push(*byte);
            if let Some(message) = parse(&self.pending)? {
                messages.push(message);
                self.pending.clear();
            }
        }
        Ok(())
    }
}

/// The first message, if it is complete.
fn parse(bytes: &[u8]) -> Result<Option<Message>, ReturnPathError> {
    let Some((head, payload)) = bytes.split_first_chunk::<4>() else { return Ok(None) };
    let value = payload.first_chunk().copied().map(u32::from_be_bytes);
    match head {
        [0, SHUT, 0, 4] => Ok(value.map(Message::Shut)),
        [0, PONG, 0, 4] => Ok(value.map(Message::Pong)),
        [0, SWITCHOVER_ACK, 0, 0] => Ok(Some(Message::SwitchoverAck)),
        _ => Err(ReturnPathError {
            kind: u16::from_be_bytes([head[0], head[1]]),
            len: u16::from_be_bytes([head[2], head[3]]),
        }),
    }
}
