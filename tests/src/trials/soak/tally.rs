//! Counts the steps that were carried out. Waits, repairs and steps that were ruled out are none.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use comfy_table::{Table, presets};
use serde::{Deserialize, Serialize};

/// What a step found when it began.
#[derive(Clone, Copy, Debug, Default)]
pub struct Met {
    /// A second QEMU, as the target of a migration.
    pub migration: bool,
    /// The guest has run on that target, and its source's QEMU is still there to lend pages.
    pub post_copy: bool,
    /// A second QEMU, as a backup.
    pub checkpoints: bool,
    /// A daemon has stopped at a hold point.
    pub hold: bool,
}

const COLUMNS: [&str; 6] =
    ["tried", "refused", "in a migration", "in post-copy", "in checkpoints", "at a hold point"];

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Tally {
    pub seeds: BTreeSet<u64>,
    /// Each ends its seed.
    pub violations: usize,
    /// Those that were judged clean.
    pub episodes: usize,
    kinds: BTreeMap<String, [usize; COLUMNS.len()]>,
}

impl Tally {
    pub(super) fn count(&mut self, kind: String, is_refused: bool, met: Met) {
        let row = [true, is_refused, met.migration, met.post_copy, met.checkpoints, met.hold];
        add(self.kinds.entry(kind).or_default(), row.map(usize::from));
    }

    pub fn merge(&mut self, other: Self) {
        self.seeds.extend(other.seeds);
        self.violations += other.violations;
        self.episodes += other.episodes;
        for (kind, row) in other.kinds {
            add(self.kinds.entry(kind).or_default(), row);
        }
    }

    pub fn steps(&self) -> usize {
        self.total()[0]
    }

    fn total(&self) -> [usize; COLUMNS.len()] {
        let mut total = Default::default();
        self.kinds.values().for_each(|row| add(&mut total, *row));
        total
    }
}

fn add(sums: &mut [usize; COLUMNS.len()], row: [usize; COLUMNS.len()]) {
    sums.iter_mut().zip(row).for_each(|(sum, more)| *sum += more);
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN).set_header(["step"].into_iter().chain(COLUMNS));
        let rows = self.kinds.iter().map(|(kind, row)| (kind.as_str(), *row));
        for (kind, row) in rows.chain([("all", self.total())]) {
            table.add_row([kind.to_owned()].into_iter().chain(row.map(|it| it.to_string())));
        }
        let Self { seeds, violations, episodes, .. } = self;
        let (steps, seeds) = (self.steps(), seeds.len());
        write!(f, "{table}\n{steps} steps, {episodes} clean episodes, {seeds} seeds, ")?;
        write!(f, "{violations} violations")
    }
}
