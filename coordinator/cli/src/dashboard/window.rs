//! The part of a list that a request asks for: searched, sorted and cut.

use std::{cmp::Reverse, ops::Deref};

use rackferry_model::label;
use serde::{Deserialize, Serialize};

use super::{
    columns::{Column, Columns},
    refusal::Refusal,
};

/// Rows of each list of the overview.
pub const GLANCE: Window = Window { offset: None, limit: Some(12), search: None, sort: None };
const ROWS: usize = 100;
/// Only selectors have these, also those of Kubernetes that are refused: `tier in (a,b)`.
const OPERATORS: [char; 4] = ['=', '!', ',', '('];

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Window {
    /// Rows to skip.
    offset: Option<usize>,
    /// Default: 100.
    limit: Option<usize>,
    /// Words that all occur in a row. A word with `=` is a selector of labels.
    search: Option<String>,
    /// A column, such as `memory`; `-memory` descends. A refusal names the columns of the list.
    sort: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(rename = "{T}Rows"))]
pub struct Rows<T> {
    /// The number of rows on all pages.
    pub total: usize,
    pub rows: Vec<T>,
    /// Selectors in the search that name what no VM has.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Window {
    pub fn cut<T, U>(&self, all: impl IntoIterator<Item = T>, show: impl FnMut(T) -> U) -> Rows<U> {
        let all: Vec<T> = all.into_iter().collect();
        let total = all.len();
        let is_misplaced = total == 0 && self.words().any(|word| word.contains(OPERATORS));
        let warning = "only lists of VMs are searched by labels";
        let warnings = Vec::from_iter(is_misplaced.then(|| warning.to_owned()));
        let rows = all.into_iter().skip(self.offset.unwrap_or(0)).take(self.limit.unwrap_or(ROWS));
        Rows { total, rows: rows.map(show).collect(), warnings }
    }

    /// Refuses a column that rows of this type do not have.
    pub fn checked<T: Columns>(&self) -> Result<&Self, Refusal> {
        if let Some(asked) = &self.sort
            && self.column::<T>().is_none()
        {
            let known = Vec::from_iter(T::COLUMNS.iter().map(|(name, _)| *name)).join(", ");
            return Err(Refusal::usage(format!("cannot sort by {asked:?}; choose among {known}")));
        }
        Ok(self)
    }

    /// Equal rows keep their order, and so do all if they lack the column.
    pub fn sorted<T: Columns, R: Deref<Target = T>>(
        &self,
        rows: impl IntoIterator<Item = R>,
    ) -> Vec<R> {
        let mut rows = Vec::from_iter(rows);
        let descends = self.sort.as_ref().is_some_and(|asked| asked.starts_with('-'));
        match self.column::<T>() {
            Some((_, key)) if descends => rows.sort_by_cached_key(|row| Reverse(key(row))),
            Some((_, key)) => rows.sort_by_cached_key(|row| key(row)),
            None => {}
        }
        rows
    }

    fn column<T: Columns>(&self) -> Option<&'static Column<T>> {
        let asked = self.sort.as_deref()?;
        T::COLUMNS.iter().find(|(name, _)| *name == asked.strip_prefix('-').unwrap_or(asked))
    }

    pub fn words(&self) -> impl Iterator<Item = &str> {
        self.search.as_deref().unwrap_or_default().split_whitespace()
    }

    /// The selector in a search of VMs, and its other words. A selector may have spaces, so the
    /// whole search is one if it `is_known` as such, or if its words would tear a term apart:
    /// `tier != db` must not find the VMs that have `db` in their names.
    pub fn selector_and_words(&self, is_known: impl Fn(&str) -> bool) -> (String, Vec<&str>) {
        let whole = self.search.as_deref().unwrap_or_default().trim();
        let (terms, words): (Vec<_>, Vec<_>) = self.words().partition(|it| it.contains(OPERATORS));
        let is_torn = |term: &&str| !label::is_selector(term) || term.ends_with('=');
        if !terms.is_empty() && (terms.iter().any(is_torn) || is_known(whole)) {
            return (whole.to_owned(), Vec::new());
        }
        (terms.join(","), words)
    }

    pub fn finds(&self, texts: &[&str]) -> bool {
        self.words().all(|word| occurs(word, texts))
    }
}

pub fn occurs(word: &str, texts: &[&str]) -> bool {
    let mut parts = texts.iter().flat_map(|text| text.as_bytes().windows(word.len()));
    parts.any(|part| part.eq_ignore_ascii_case(word.as_bytes()))
}
