//! What a session has seeded its target with. The rack's index and the target's map of contents are
//! too small for large VMs.

use rackferry_dedup_index::Digest;
use rackferry_migrator_protocol::frame::{Holder, SEED_BLOCK};
use rackferry_migrator_protocol::stream::Item;

/// A part of the digest of each seeded page, 0 for the others. It is only a hint: the target
/// compares the whole digest.
#[derive(Debug, Default)]
pub(super) struct Seeded(Vec<u32>);

fn print(digest: &Digest) -> u32 {
    let [a, b, c, d, ..] = digest.0;
    u32::from_le_bytes([a, b, c, d]).max(1)
}

impl Seeded {
    /// Notes the pages of a piece that seeds. Of a piece of QEMU's stream, it names `own` as the
    /// holder of those that the target has in their places. `ram` is the block that is the guest's
    /// memory.
    pub(super) fn apply(
        &mut self,
        (ram, items): (Option<u16>, &[Item]),
        digests: &[Digest],
        holders: &mut [Option<Holder>],
        own: Holder,
    ) {
        if ram.is_some() && self.0.is_empty() {
            return;
        }
        let pages = items.iter().filter_map(|item| match *item {
            Item::Page { block, page, .. } => Some((block, page as usize)),
            _ => None,
        });
        for (((block, page), digest), holder) in pages.zip(digests).zip(holders) {
            if block == SEED_BLOCK {
                self.0.resize(self.0.len().max(page + 1), 0);
                self.0[page] = print(digest);
            } else if let Some(seeded) = self.0.get_mut(page).filter(|_| Some(block) == ram) {
                // Once: from then on the page has what QEMU has sent.
                if std::mem::take(seeded) == print(digest) {
                    *holder = Some(own);
                }
            }
        }
    }
}
