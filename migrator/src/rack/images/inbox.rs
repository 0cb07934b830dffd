//! Takes loaded blocks straight to the session that wants them (decision 175).

use std::sync::Arc;

use parking_lot::Mutex;
use rackferry_dedup_index::{Digest, Page};
use tokio::sync::Notify;

/// Buffers that wait for further loads. Faulting a new one in costs more than reading into it.
const SPARE: usize = 8;

/// Blocks of an image, each with the digest that it had when it was read.
#[derive(Debug)]
pub struct Loaded {
    pub digests: Vec<Digest>,
    pub blocks: Vec<Page>,
}

/// The loads that one session has not taken yet. Its source's window bounds them.
#[derive(Debug, Default)]
pub struct Inbox {
    loaded: Mutex<Vec<Arc<Loaded>>>,
    spare: Mutex<Vec<Vec<Page>>>,
    filled: Notify,
}

impl Inbox {
    pub(super) fn put(&self, loaded: Arc<Loaded>) {
        self.loaded.lock().push(loaded);
        self.filled.notify_one();
    }

    /// Waits until a load has come since the last wait. Cancel safe.
    pub async fn filled(&self) {
        self.filled.notified().await;
    }

    pub fn take(&self) -> Vec<Arc<Loaded>> {
        std::mem::take(&mut *self.loaded.lock())
    }

    /// The memory of a load serves a later one, unless another session still has it.
    pub fn give_back(&self, loaded: Arc<Loaded>) {
        let mut spare = self.spare.lock();
        if spare.len() < SPARE {
            spare.extend(Arc::into_inner(loaded).map(|loaded| loaded.blocks));
        }
    }

    pub(super) fn buffer(&self) -> Vec<Page> {
        self.spare.lock().pop().unwrap_or_default()
    }
}
