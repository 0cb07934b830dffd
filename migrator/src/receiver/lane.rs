//! The target's end of a lane: READs the data of batches by RDMA, and has it sent over TCP after
//! the first error.

use std::fmt;

use futures::future::BoxFuture;
use rackferry_migrator_protocol::frame::{FrameError, Kind, Posted};
use tokio::sync::oneshot;

use crate::conn::{ConnError, Framed};

/// Reads the ring of a session's source.
pub trait RingReader: fmt::Debug + Send {
    /// Appends posted data to `out`, or says why not. What a device writes later must not reach
    /// `out`.
    fn read<'a>(
        &'a mut self,
        posted: &'a Posted,
        out: &'a mut Vec<u8>,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// The ring is not read any more, for this reason.
    fn give_up(self: Box<Self>, why: &str);
}

/// A lane that was set up.
#[derive(Debug)]
pub struct Lane {
    /// None after the first error.
    pub ring: Option<Box<dyn RingReader>>,
    /// The connection on which it was set up.
    pub control: Framed,
}

/// The lane of a session, if its source has begun one. The source may be done with the set-up a
/// moment before the target.
#[derive(Debug, Default)]
pub enum Awaited {
    /// The source uses TCP only.
    #[default]
    None,
    /// It is being set up.
    Coming(oneshot::Receiver<Lane>),
    /// It is there.
    Here(Box<Lane>),
}

impl Awaited {
    /// Makes the payload of a batch of that of a [`Kind::Posted`]. Not cancel safe.
    pub(crate) async fn complete(&mut self, payload: &mut Vec<u8>) -> Result<(), ConnError> {
        if let Self::Coming(coming) = self {
            *self = coming.await.map_or(Self::None, |lane| Self::Here(Box::new(lane)));
        }
        let Self::Here(lane) = self else {
            return Err(FrameError::Unexpected { got: Kind::Posted }.into());
        };
        let posted = Posted::decode(payload)?;
        payload.drain(..Posted::LEN);
        if !lane.read(&posted, payload).await {
            lane.have_resent(&posted, payload).await?;
        }
        Ok(())
    }
}

impl Lane {
    /// Appends the data to `out`, if RDMA brings it whole.
    async fn read(&mut self, posted: &Posted, out: &mut Vec<u8>) -> bool {
        let Some(mut ring) = self.ring.take() else { return false };
        let start = out.len();
        let why = match ring.read(posted, out).await {
            Ok(()) if posted.is(&out[start..]) => {
                self.ring = Some(ring);
                return true;
            }
            Ok(()) => "the data was damaged on the way".to_owned(),
            Err(why) => why,
        };
        out.truncate(start);
        ring.give_up(&why);
        false
    }

    async fn have_resent(&mut self, posted: &Posted, out: &mut Vec<u8>) -> Result<(), ConnError> {
        let (reader, writer) = &mut self.control;
        let mut payload = Vec::new();
        posted.encode(&mut payload);
        writer.send(Kind::Resend, &[&payload]).await?;
        match reader.next(&mut payload).await? {
            Kind::Resent if posted.is(&payload) => out.extend_from_slice(&payload),
            kind @ Kind::Resent => return Err(FrameError::Checksum { kind }.into()),
            got => return Err(FrameError::Unexpected { got }.into()),
        }
        Ok(())
    }
}
