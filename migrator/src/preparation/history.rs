//! What a source remembers of a VM's memory between rounds, and what a round does with each page.

use std::sync::Arc;

use super::prints::EMPTY;
use crate::rack::Table;

/// Set beside the print of a page that had changed when it was last read.
const CHANGED: u32 = 1;

/// What earlier rounds have found. While it lives, migrations rely on what they have sent.
#[derive(Default)]
pub struct History {
    /// The print of each page in the last round.
    seen: Vec<u32>,
    /// What the target held after the last whole round.
    pub(super) sent: Option<Arc<Table>>,
}

impl std::fmt::Debug for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("History").field("pages", &self.seen.len()).finish_non_exhaustive()
    }
}

/// What a round does with a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The target has its content.
    Held,
    Send,
    /// It has no content.
    Empty,
    /// It has changed in two rounds in a row, and will probably be outdated again.
    Skip,
}

impl History {
    /// A round begins for a memory of so many pages.
    pub(super) fn begins(&mut self, pages: u32) {
        if self.seen.len() != pages as usize {
            self.seen = vec![EMPTY; pages as usize];
        }
    }

    /// The page has the print `now`, and `held` at the target.
    pub(super) fn judge(&mut self, page: u32, now: u32, held: u32) -> Verdict {
        let seen = self.seen[page as usize];
        let has_changed = ![EMPTY, now].contains(&(seen & !CHANGED));
        let next = if has_changed { now | CHANGED } else { now };
        // The history of untouched memory takes no room as long as it is not written.
        if next != seen {
            self.seen[page as usize] = next;
        }
        match now {
            EMPTY => Verdict::Empty,
            _ if now == held => Verdict::Held,
            _ if has_changed && seen & CHANGED != 0 => Verdict::Skip,
            _ => Verdict::Send,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Empty, Held, Send, Skip};
    use super::*;

    /// The verdicts on one page that has these prints in successive rounds.
    fn verdicts<const N: usize>(prints: [u32; N]) -> [Verdict; N] {
        let (mut history, mut held) = (History::default(), EMPTY);
        prints.map(|now| {
            history.begins(1);
            let verdict = history.judge(0, now, held);
            held = if verdict == Skip { EMPTY } else { now };
            verdict
        })
    }

    #[test]
    fn a_page_is_skipped_only_while_it_changes_in_every_round() {
        assert_eq!(verdicts([2, 4, 6, 8, 8, 8]), [Send, Send, Skip, Skip, Send, Held]);
        assert_eq!(verdicts([2, 4, 4, 6, 6]), [Send, Send, Held, Send, Held]);
        assert_eq!(verdicts([0, 2, 4, 0, 6]), [Empty, Send, Send, Empty, Send]);
    }
}
