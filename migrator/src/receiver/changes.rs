//! Deltas that wait for the contents they are based on.

use hashbrown::HashMap;
use rackferry_dedup_index::{Digest, PAGE_SIZE, xor};
use rackferry_migrator_protocol::session::outstanding::ReferenceId;

/// The changes of one session, by the reference that names the other content; bounded by the
/// source's window.
#[derive(Debug, Default)]
pub struct Changes {
    waiting: HashMap<ReferenceId, Change>,
    /// Used again when a change is taken.
    pages: Vec<[u8; PAGE_SIZE]>,
    free: Vec<usize>,
}

#[derive(Debug)]
struct Change {
    /// The digest of the whole page.
    digest: Digest,
    at: usize,
}

impl Changes {
    /// The content of a reference becomes a page with this digest once it is XORed with `change`.
    pub fn add(&mut self, reference: ReferenceId, digest: Digest, change: &[u8; PAGE_SIZE]) {
        let at = self.free.pop().unwrap_or_else(|| {
            self.pages.push([0; PAGE_SIZE]);
            self.pages.len() - 1
        });
        self.pages[at] = *change;
        self.waiting.insert(reference, Change { digest, at });
    }

    /// Makes of a reference's content the page that it stands for; the digest that this must have.
    /// None if it is the page.
    pub fn take(
        &mut self,
        reference: &ReferenceId,
        content: &mut [u8; PAGE_SIZE],
    ) -> Option<Digest> {
        let digest = self.apply(reference, content);
        self.remove(reference);
        digest
    }

    /// Like [`Self::take`], but the change goes on waiting.
    pub fn apply(&self, reference: &ReferenceId, content: &mut [u8; PAGE_SIZE]) -> Option<Digest> {
        let Change { digest, at } = self.waiting.get(reference)?;
        xor(content, &self.pages[*at]);
        Some(*digest)
    }

    /// False if the reference has no change.
    pub fn remove(&mut self, reference: &ReferenceId) -> bool {
        self.waiting.remove(reference).map(|change| self.free.push(change.at)).is_some()
    }

    /// The content of a reference is only similar to its page.
    pub fn has(&self, reference: &ReferenceId) -> bool {
        self.waiting.contains_key(reference)
    }

    /// A page with this digest waits for another content. Only those before the `asker` count, or
    /// deltas could wait for each other.
    pub fn will_make(&self, digest: &Digest, asker: &ReferenceId) -> bool {
        self.waiting.iter().any(|(id, change)| change.digest == *digest && id < asker)
    }
}
