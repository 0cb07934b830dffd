//! Selection of the contents to ask the target about.
//!
//! A question costs 16 bytes a page and a wait of a round trip behind what is under way; a content
//! that the target rack has saves some hundred times the bytes. So a session asks about every page
//! as long as that pays, and about one page in 16 otherwise: then nothing waits for the
//! answers, which only say whether to ask about every page again.

/// One page in so many is asked about while asking does not pay.
const SAMPLE: usize = 16;

/// Pages between two samples. Each costs messages to all hosts of the target rack, however small.
const SAMPLE_EVERY: usize = 512;

/// Pages asked about for nothing before a session goes over to samples: four batches.
const START: i64 = 1024;

/// Questions that one content which is there pays for.
const WORTH: i64 = 64;

/// Pages asked about for nothing, at most, after any number of contents were there: 16 MiB of
/// memory of its own between pages of a known image.
const CREDIT_MAX: i64 = 4096;

/// Whether asking pays. The bytes of questions beyond samples stay below 16 KiB and 1 KiB for each
/// content that was there.
#[derive(Debug)]
pub struct Asking {
    credit: i64,
    /// Pages since the last question.
    unasked: usize,
}

impl Default for Asking {
    fn default() -> Self {
        Self { credit: START, unasked: 0 }
    }
}

impl Asking {
    /// Every page is asked about, and answers are waited for; else samples, and nothing waits.
    pub fn pays(&self) -> bool {
        self.credit > 0
    }

    /// How many pages of a batch are asked about.
    pub fn ask(&mut self, pages: usize) -> usize {
        if self.pays() {
            self.credit -= pages as i64;
            return pages;
        }
        self.unasked += pages;
        if self.unasked < SAMPLE_EVERY {
            return 0;
        }
        pages.min(std::mem::take(&mut self.unasked) / SAMPLE)
    }

    /// So many contents that were said to be in the target rack are not: what was found is stale.
    pub fn missed(&mut self, pages: usize) {
        self.credit = self.credit.min(0).max(self.credit - pages as i64 * WORTH);
    }

    /// So many of them are in the target rack.
    pub fn found(&mut self, pages: usize) {
        self.credit = CREDIT_MAX.min(self.credit + pages as i64 * WORTH);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn unique_content_is_asked_about_for_four_batches_then_by_sample() {
        let mut asking = Asking::default();
        let mut batches = 0;
        while asking.pays() {
            assert_eq!(asking.ask(256), 256);
            batches += 1;
        }
        assert_eq!(batches, 4);
        assert_eq!([256, 256, 250, 250, 20].map(|pages| asking.ask(pages)), [0, 32, 0, 0, 20]);
        asking.found(1);
        assert!(asking.pays(), "one page of a sample that is there begins it anew");
        asking.found(256);
        asking.missed(256);
        assert!(!asking.pays(), "stale answers are no finds");
        asking.found(1);
        assert!(asking.pays());
    }

    proptest! {
        #[test]
        fn questions_are_paid_for_by_what_they_find(
            batches in proptest::collection::vec((1usize..=256, 0usize..=256), 0..400),
        ) {
            let mut asking = Asking::default();
            let (mut beyond_samples, mut found) = (0, 0);
            for (pages, there) in batches {
                let there = there.min(pages);
                beyond_samples += if asking.pays() { pages } else { 0 };
                let there = there.min(asking.ask(pages));
                asking.found(there);
                found += there;
                prop_assert!(beyond_samples as i64 <= START + 256 + found as i64 * WORTH);
            }
        }
    }
}
