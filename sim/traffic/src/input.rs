//! Input files, and their description in reports.

use std::{
    cell::RefCell,
    path::{Path, PathBuf},
};

use rackferry_inventory::Mistakes;
use rackferry_text::file;
use rackferry_traffic::{report::html::Origin, scenario::Scenario};
use thiserror::Error;

use crate::Question;

/// A trace of 100,000 VMs has some 50 MiB.
const SIZE_LIMIT: u64 = 256 << 20;
/// Parsing TOML takes many times its size in memory.
const SCENARIO_LIMIT: u64 = 16 << 20;

/// A scenario that cannot be read.
#[derive(Debug, Error)]
pub enum Unreadable {
    /// There is no such file.
    #[error("cannot read {}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("{0}")]
    Mistakes(#[from] Mistakes),
}

/// A scenario, and the files it was read from.
pub struct Input {
    /// What they say.
    pub scenario: Scenario,
    text: String,
    /// Names and digests.
    digests: Vec<(String, String)>,
}

impl Input {
    /// Reads a scenario, and the inventory that it names.
    pub fn read(path: &Path) -> Result<Self, Unreadable> {
        let text = file::read(path, SCENARIO_LIMIT)
            .map_err(|source| Unreadable::File { path: path.to_owned(), source })?;
        let name = path.display().to_string();
        let digests = RefCell::new(vec![(name.clone(), digest(&text))]);
        let beside = path.parent().unwrap_or(Path::new(""));
        let open = |name: &str| {
            let text = file::read(&beside.join(name), SIZE_LIMIT).map_err(|why| why.to_string())?;
            digests.borrow_mut().push((name.to_owned(), digest(&text)));
            Ok(text)
        };
        let scenario = Scenario::read(&name, &text, &open)?;
        Ok(Self { scenario, text, digests: digests.into_inner() })
    }

    /// Where a report on it comes from.
    pub fn origin(&self, question: &Question, out: &Path) -> Origin<'_> {
        let seeds = question.seeds.map_or_else(String::new, |seeds| format!(" --seeds {seeds}"));
        let scenario = question.scenario.display();
        let out = out.display();
        Origin {
            command: format!("rackferry-sim report {scenario}{seeds} --out {out}"),
            version: env!("CARGO_PKG_VERSION"),
            text: &self.text,
            digests: self.digests.clone(),
        }
    }
}

fn digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_huge_scenario_is_refused_by_its_size() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(3 << 30).unwrap();
        let error = Input::read(file.path()).err().unwrap().to_string();
        assert!(error.contains("more than 16"), "{error}");
    }
}
