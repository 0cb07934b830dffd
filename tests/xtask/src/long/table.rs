//! `tests/long.toml`: a section for each part, and a line for each test or trial.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::{Context, Result};
use serde::Deserialize;

use super::Part;
use crate::run::root;

pub const PATH: &str = "tests/long.toml";

#[derive(Debug, Deserialize)]
pub struct Table {
    /// Ignored tests that no part runs, each with the reason.
    #[serde(default)]
    never: BTreeMap<String, String>,
    /// Ignored tests that print figures. `cargo xtask bench figures` runs them.
    #[serde(default)]
    pub figures: BTreeMap<String, Figures>,
    #[serde(flatten)]
    parts: BTreeMap<Part, BTreeMap<String, Entry>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    seconds: u64,
    passed: Option<String>,
}

/// Where a test that prints figures is.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Figures {
    pub package: String,
    pub target: String,
}

#[derive(Debug)]
pub struct Row {
    pub part: Part,
    /// The name of a test's function, or the arguments of `cargo xtask`.
    pub name: String,
    /// How long it took when it passed; before that, an estimate.
    pub seconds: u64,
    /// The commit at which it last passed.
    pub passed: Option<String>,
}

impl Table {
    pub fn read() -> Result<Self> {
        toml::from_str(&fs::read_to_string(root().join(PATH))?).context(PATH)
    }

    pub fn rows(&self) -> impl Iterator<Item = Row> {
        self.parts.iter().flat_map(|(&part, rows)| {
            rows.iter().map(move |(name, Entry { seconds, passed })| Row {
                part,
                name: name.clone(),
                seconds: *seconds,
                passed: passed.clone(),
            })
        })
    }

    /// Rows that have never passed come first. Among equally old rows, cheap ones do.
    pub fn oldest_first(&self, date_of: impl Fn(&str) -> Option<u64>) -> Vec<Row> {
        let mut rows: Vec<_> = self.rows().collect();
        rows.sort_by_cached_key(|it| {
            (it.passed.as_deref().and_then(&date_of), it.part, it.seconds)
        });
        rows
    }

    /// Compares the rows with the names of the ignored tests.
    pub fn differences(&self, ignored: &[String]) -> Vec<String> {
        let tests = self.rows().filter(|row| !row.part.has_commands()).map(|row| row.name);
        let others = self.never.keys().chain(self.figures.keys()).cloned();
        let listed: BTreeSet<_> = tests.chain(others).collect();
        let lacking = ignored.iter().filter(|test| !listed.contains(*test));
        let lacking = lacking.map(|test| format!("{PATH} lacks the ignored test {test}"));
        let gone = listed.iter().filter(|test| !ignored.contains(test));
        lacking
            .chain(gone.map(|test| format!("{PATH} has {test}, which is no ignored test")))
            .collect()
    }

    /// Notes in the file that a row has passed.
    pub fn record(name: &str, seconds: u64, commit: &str) -> Result<()> {
        let path = root().join(PATH);
        let text = with_pass(&fs::read_to_string(&path)?, name, seconds, commit)?;
        Ok(fs::write(path, text)?)
    }
}

/// Rewrites one line, so that comments and order stay.
fn with_pass(text: &str, name: &str, seconds: u64, commit: &str) -> Result<String> {
    let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
    let key = |line: &str| line.split_once(" = {").map(|(key, _)| key.to_owned());
    let is_it = |line: &&mut String| key(line).is_some_and(|key| key.trim_matches('"') == name);
    let line =
        lines.iter_mut().find(is_it).with_context(|| format!("{PATH} has no line {name}"))?;
    let key = key(line).unwrap_or_default();
    *line = format!("{key} = {{ seconds = {seconds}, passed = \"{commit}\" }}");
    Ok(lines.join("\n") + "\n")
}

/// The names of the functions that a source file marks as ignored tests.
pub fn ignored_in(source: &str) -> Vec<String> {
    let mut lines = source.lines().map(str::trim);
    let mut names = Vec::new();
    while lines.any(|line| line.starts_with("#[ignore")) {
        let name = lines.find_map(|line| line.trim_start_matches("async ").strip_prefix("fn "));
        names.extend(name.and_then(|rest| rest.split('(').next()).map(str::to_owned));
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# Rows.\n[labs]\nslow = { seconds = 90 }\nquick = { seconds = 5 }\n\
        new = { seconds = 1, passed = \"2\" }\n[trials]\n\"faults --matrix\" = { seconds = 9, passed = \"1\" }\n\
        [never]\npart = \"others start it\"\n";

    fn order(text: &str) -> Vec<String> {
        let rows =
            toml::from_str::<Table>(text).unwrap().oldest_first(|commit| commit.parse().ok());
        rows.into_iter().map(|row| row.name).collect()
    }

    #[test]
    fn a_row_that_has_passed_goes_to_the_end() {
        assert_eq!(order(TEXT), ["quick", "slow", "faults --matrix", "new"]);
        let text = with_pass(&with_pass(TEXT, "quick", 7, "3").unwrap(), "faults --matrix", 8, "4");
        let text = text.unwrap();
        assert_eq!(order(&text), ["slow", "new", "quick", "faults --matrix"]);
        assert!(text.starts_with("# Rows.\n") && with_pass(TEXT, "qu", 1, "3").is_err());
    }

    #[test]
    fn every_ignored_test_needs_a_row_and_every_row_a_test() {
        let source = ["slow", "quick", "part", "other"].map(|name| {
            format!("#[test]\n#[ignore = \"a fn of time\"]\nasync fn {name}() {{}}\nfn no() {{}}\n")
        });
        let found =
            toml::from_str::<Table>(TEXT).unwrap().differences(&ignored_in(&source.concat()));
        assert!(
            matches!(&found[..], [a, b] if a.ends_with(" other") && b.contains(" new,")),
            "{found:?}"
        );
    }
}
