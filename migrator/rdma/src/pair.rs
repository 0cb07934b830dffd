//! Shared state of a fetching queue pair and its posted work.

use parking_lot::{Mutex, MutexGuard};

use crate::credits::Credits;
use crate::device::Device;
use crate::engine::Engine;
use crate::error::RdmaError;
use crate::verbs::Qp;

/// Room in the completion queue, given back with the queue pair.
#[derive(Debug)]
pub(crate) struct Room {
    device: Device,
    entries: u32,
}

impl Room {
    pub(crate) fn take(device: &Device, entries: u32) -> Result<Self, RdmaError> {
        reserve(&mut device.inner.room.lock(), "completion queue", entries)?;
        Ok(Self { device: device.clone(), entries })
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        self.device.inner.room.lock().give(self.entries);
    }
}

/// A queue pair, shared by its owner and what is posted on it.
#[derive(Debug)]
pub(crate) struct Pair {
    queue: Mutex<Queue>,
    _room: Room,
}

/// Its send queue.
#[derive(Debug)]
pub(crate) struct Queue {
    /// None once it is closed, or has failed for good.
    qp: Option<Qp>,
    credits: Credits,
    /// A READ has failed: the device flushes all others.
    broken: bool,
}

impl Queue {
    /// Takes room for a batch; the queue pair to post it on.
    pub(crate) fn begin(&mut self, reads: u32) -> Result<&Qp, RdmaError> {
        let Some(qp) = self.qp.as_ref().filter(|_| !self.broken) else {
            return Err(RdmaError::Closed);
        };
        reserve(&mut self.credits, "send queue", reads)?;
        Ok(qp)
    }

    /// READs that are posted and not done.
    pub(crate) fn posted(&self) -> u32 {
        self.credits.taken()
    }
}

impl Pair {
    /// A connected queue pair with as much room in its send queue as was promised to it.
    pub(crate) fn new(qp: Qp, room: Room) -> Self {
        let credits = Credits::of(room.entries);
        let queue = Queue { qp: Some(qp), credits, broken: false };
        Self { queue: Mutex::new(queue), _room: room }
    }

    pub(crate) fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    /// A batch is over.
    pub(crate) fn ended(&self, reads: u32, failed: bool) {
        let mut queue = self.queue();
        queue.broken |= failed;
        queue.credits.give(reads);
    }

    /// Tells the device to flush.
    pub(crate) fn fail(&self) -> Result<(), RdmaError> {
        let mut queue = self.queue();
        queue.broken = true;
        queue.qp.as_ref().map_or(Ok(()), Qp::fail)
    }

    /// Ends the queue pair and with it all its batches. If another thread is at it, that one ends
    /// them: until the queue pair is destroyed the device writes to their slots.
    pub(crate) fn destroy(&self, engine: &Engine) {
        let Some(qp) = self.queue().qp.take() else { return };
        match qp.destroy() {
            Ok(()) => engine.abandon(self, true),
            Err(qp) => {
                tracing::warn!(number = qp.number(), "a queue pair cannot be destroyed");
                engine.abandon(self, false);
                std::mem::forget(qp);
            }
        }
    }
}

fn reserve(credits: &mut Credits, queue: &'static str, wanted: u32) -> Result<(), RdmaError> {
    if credits.take(wanted) {
        return Ok(());
    }
    Err(RdmaError::Full { queue, wanted, taken: credits.taken(), total: credits.total() })
}
