//! The target's end of a round.

use std::sync::Arc;

use rackferry_migrator_protocol::frame::{FromSource, FromTarget};

use super::{RoundError, WHOLE, prints};
use crate::conn::Framed;
use crate::rack::{PreparedMemory, Rack};
use crate::receiver::Receiver;
use crate::receiver::lane::Awaited;

/// Whoever holds the prepared memory of a VM. Its errors are reasons for the source.
pub trait MemoryProvider: Sync {
    /// The memory for a guest of so many pages; none if that has no pages.
    fn memory(&self, pages: u32) -> Result<Option<Arc<PreparedMemory>>, String>;

    /// Whether the round may go on. It is asked before each frame.
    fn allows(&self) -> Result<(), String>;

    /// All pages and blocks of the round are in place. The source hears of it afterwards.
    fn completed(&self);
}

/// Receives the round that has the number `session`. Cancel safe: what has come is kept.
pub async fn receive(
    mut framed: Framed,
    rack: Arc<Rack>,
    session: u64,
    provider: &dyn MemoryProvider,
) -> Result<(), RoundError> {
    let pages = prints::asked(&mut framed).await?;
    let memory = match provider.allows().and_then(|()| provider.memory(pages)) {
        Ok(memory) => memory,
        Err(why) => {
            let mut payload = Vec::new();
            let kind = FromTarget::Abort(why.clone()).encode(&mut payload);
            framed.1.send(kind, &[&payload]).await?;
            return Err(RoundError::Refused(why));
        }
    };
    memory.iter().for_each(|memory| memory.begins(session));
    prints::answer(&mut framed, memory.as_deref()).await?;
    let placed = memory.as_ref().map(|memory| memory.placed.clone());
    let mut receiver = Box::new(Receiver::start(framed, Awaited::None, rack, session, placed));
    receiver.applier.prepares = true;
    let result = place(&mut receiver, provider).await;
    let last = match &result {
        Ok(checkpoint) => {
            if *checkpoint == WHOLE {
                provider.completed();
            }
            FromTarget::Checkpointed(*checkpoint)
        }
        Err(error) => FromTarget::Abort(error.to_string()),
    };
    receiver.send(&last).await;
    if matches!(result, Ok(_) | Err(RoundError::Refused(_))) {
        receiver.linger().await;
    }
    result.map(drop)
}

/// Returns the number of the checkpoint that has ended the round.
async fn place(receiver: &mut Receiver, provider: &dyn MemoryProvider) -> Result<u64, RoundError> {
    loop {
        let ready = receiver.ready(true).await;
        provider.allows().map_err(RoundError::Refused)?;
        match receiver.handle(ready).await? {
            None => receiver.answer().await?,
            Some(FromSource::Checkpoint(number)) => {
                receiver.applier.all_resolved()?;
                return Ok(number);
            }
            Some(_) => return Err(RoundError::unexpected()),
        }
    }
}
