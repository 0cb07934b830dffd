//! A post-copy connection as two queues, which are cancel safe.

use std::io;

use rackferry_migrator_protocol::frame::{FrameError, Kind, Postcopy};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::conn::{ConnError, Framed};

/// Messages to send.
pub(super) const QUEUE: usize = 1024;
const READ_AHEAD: usize = 8;

#[derive(Debug)]
pub(super) struct Link {
    pub out: mpsc::Sender<Postcopy>,
    incoming: mpsc::Receiver<Result<Postcopy, ConnError>>,
    _reader: AbortOnDropHandle<()>,
}

impl Link {
    /// Queued messages still leave after a drop.
    pub fn new((mut reader, mut writer): Framed) -> Self {
        let (out, mut outgoing) = mpsc::channel::<Postcopy>(QUEUE);
        let (heard, incoming) = mpsc::channel(READ_AHEAD);
        let failed = heard.clone();
        tokio::spawn(async move {
            let mut payload = Vec::new();
            while let Some(message) = outgoing.recv().await {
                payload.clear();
                message.encode(&mut payload);
                if let Err(error) = writer.send(Kind::Postcopy, &[&payload]).await {
                    let _ = failed.send(Err(error)).await;
                    return;
                }
            }
        });
        let read = tokio::spawn(async move {
            let mut payload = Vec::new();
            loop {
                let message = reader.next(&mut payload).await.and_then(|kind| match kind {
                    Kind::Postcopy => Ok(Postcopy::decode(&payload)?),
                    got => Err(FrameError::Unexpected { got }.into()),
                });
                let is_last = message.is_err();
                if heard.send(message).await.is_err() || is_last {
                    return;
                }
            }
        });
        Self { out, incoming, _reader: AbortOnDropHandle::new(read) }
    }

    /// A failure shows in [`Link::next`].
    pub async fn send(&self, message: Postcopy) {
        let _ = self.out.send(message).await;
    }

    pub async fn next(&mut self) -> io::Result<Postcopy> {
        match self.incoming.recv().await.unwrap_or(Err(ConnError::Closed)) {
            Ok(Postcopy::Refused(why)) => {
                Err(io::Error::other(format!("the target refuses: {why}")))
            }
            message => message.map_err(|error| io::Error::other(error.to_string())),
        }
    }

    /// Sends a message, and waits until the target has carried it out.
    pub async fn call(&mut self, message: Postcopy) -> io::Result<()> {
        self.send(message).await;
        loop {
            match self.next().await? {
                Postcopy::Settled => {}
                Postcopy::Done => return Ok(()),
                _ => return Err(unexpected()),
            }
        }
    }
}

pub(super) fn unexpected() -> io::Error {
    io::Error::other("the peer sent an unexpected post-copy message")
}
