//! Places verified contents for the references that wait for them, in runs of pages.

use rackferry_dedup_index::{Digest, Page};
use rackferry_migrator_protocol::session::outstanding::{PageId, ReferenceId};

use super::{Applier, ReceiveError};

/// What a change has made of its base.
type Made = (Digest, Page);

pub(super) fn follows(one: PageId, next: PageId) -> bool {
    one.block == next.block && one.page.checked_add(1) == Some(next.page)
}

/// Joins pages that follow each other, both in the guest and by their positions in `contents`.
pub(super) fn runs<'a>(
    pages: &[(PageId, usize)],
    contents: &'a [Page],
) -> Vec<(PageId, &'a [Page])> {
    let runs = pages.chunk_by(|one, next| follows(one.0, next.0) && one.1 + 1 == next.1);
    runs.map(|run| (run[0].0, &contents[run[0].1..][..run.len()])).collect()
}

impl Applier {
    /// The content of a reference is in place, or a newer record of its page.
    pub(super) fn settle(&mut self, page: PageId, reference: ReferenceId) {
        if self.outstanding.settle(page, reference) {
            self.resolved.push(reference.seq);
            self.ack_due = true;
        }
    }

    /// Contents have arrived that any number of pages wait for. `arrived` has the position of each
    /// in `contents`, and its digest.
    pub(super) fn settle_all(
        &mut self,
        arrived: impl IntoIterator<Item = (usize, Digest)>,
        contents: &[Page],
    ) -> Result<(), ReceiveError> {
        // A page's next delta waits for a version that is outdated by then, and never placed.
        let mut made = self.settle_some(arrived, contents)?;
        while !made.is_empty() {
            let (digests, contents): (Vec<_>, Vec<_>) = made.into_iter().unzip();
            made = self.settle_some(digests.into_iter().enumerate(), &contents)?;
        }
        Ok(())
    }

    /// Places these contents together. Returns the similar pages that were made of them.
    fn settle_some(
        &mut self,
        arrived: impl IntoIterator<Item = (usize, Digest)>,
        contents: &[Page],
    ) -> Result<Vec<Made>, ReceiveError> {
        let mut made = Vec::new();
        let mut placed = Vec::new();
        let mut kept = Vec::new();
        for (at, digest) in arrived {
            let mut is_noted = false;
            for (page, reference) in self.wanted.take(&digest) {
                if let Some((_, interval)) = self.open.remove(&reference)
                    && interval != self.placer.interval
                {
                    self.placer.runs(&runs(&placed, contents))?;
                    placed.clear();
                    self.placer.interval = interval;
                }
                if self.changes.has(&reference) {
                    made.push(self.place_similar(page, reference, contents[at])?);
                } else if self.outstanding.is_newest(page, reference) {
                    placed.push((page, at));
                    // Once is enough for the next reference to it to be resolved on this host.
                    if !std::mem::replace(&mut is_noted, true) && !self.note_place(page, digest) {
                        kept.push((at, digest));
                    }
                }
                self.settle(page, reference);
            }
        }
        self.placer.runs(&runs(&placed, contents))?;
        for run in kept.chunk_by(|one, next| one.0 + 1 == next.0) {
            let digests = Vec::from_iter(run.iter().map(|(_, digest)| *digest));
            let contents = &contents[run[0].0..][..run.len()];
            self.rack.store.keep_brought(self.session, None, &digests, contents)?;
        }
        Ok(made)
    }

    /// Places a similar page, of which the other content has come. Returns that page.
    fn place_similar(
        &mut self,
        page: PageId,
        reference: ReferenceId,
        mut content: Page,
    ) -> Result<Made, ReceiveError> {
        let digest = self.changes.take(&reference, &mut content);
        let Some(digest) =
            digest.filter(|digest| self.rack.hasher.matches(self.domain, &content, *digest))
        else {
            return Err(ReceiveError::Digest { seq: reference.seq });
        };
        if self.outstanding.is_newest(page, reference) {
            self.placer.pages(page, std::slice::from_ref(&content))?;
            self.note(page, digest, &content)?;
        }
        Ok((digest, content))
    }

    /// Notes where a content lies from now on, so that references to it are resolved on this host.
    pub(super) fn note(
        &mut self,
        page: PageId,
        digest: Digest,
        content: &Page,
    ) -> Result<(), ReceiveError> {
        if !self.note_place(page, digest) {
            self.rack.store.keep_brought(
                self.session,
                None,
                &[digest],
                std::slice::from_ref(content),
            )?;
        }
        Ok(())
    }

    /// Like [`Self::note`]. False if the page lies in no guest's memory, or not yet: the caller
    /// then keeps a copy.
    fn note_place(&mut self, page: PageId, digest: Digest) -> bool {
        let location = self.placer.location(page);
        match location {
            Some((memory, page)) => self.entries.entry(memory).or_default().push((digest, page)),
            None => self.label(page, &[digest]),
        }
        location.is_some()
    }
}

#[cfg(test)]
mod tests {
    use rackferry_dedup_index::PAGE_SIZE;

    use super::*;

    #[test]
    fn a_run_ends_where_its_pages_or_its_contents_stop_following_each_other() {
        let contents = [0_u8, 1, 2, 3, 4, 5].map(|byte| [byte; PAGE_SIZE]);
        let pages = [(0, 7, 0), (0, 8, 1), (0, 9, 3), (1, 10, 4), (1, 12, 5)]
            .map(|(block, page, at)| (PageId { block, page }, at));
        let found = runs(&pages, &contents);
        let found = found.iter().map(|(first, run)| (first.page, run[0][0], run.len()));
        assert_eq!(Vec::from_iter(found), [(7, 0, 2), (9, 3, 1), (10, 4, 1), (12, 5, 1)]);
    }
}
