//! Checks that no test is left out: of its crate's test program, or of `tests/long.toml`.

use std::fs;

use anyhow::Result;
use walkdir::{DirEntry, WalkDir};

use super::metadata::Package;
use crate::long::table::{Table, ignored_in};
use crate::run::root;

/// Compares the ignored tests of all sources with the rows of `tests/long.toml`.
pub fn long_tests() -> Result<Vec<String>> {
    let is_ours = |entry: &DirEntry| {
        let name = entry.file_name().to_string_lossy();
        entry.depth() == 0 || !(name.starts_with('.') || name == "node_modules" || is_built(entry))
    };
    let mut ignored = Vec::new();
    for entry in WalkDir::new(root()).into_iter().filter_entry(is_ours) {
        let path = entry?.into_path();
        if path.extension().is_some_and(|it| it == "rs") {
            ignored.extend(ignored_in(&fs::read_to_string(path)?));
        }
    }
    Ok(Table::read()?.differences(&ignored))
}

/// Cargo marks its folders so. Some of our modules are called `target`, too.
fn is_built(entry: &DirEntry) -> bool {
    entry.path().join("CACHEDIR.TAG").exists()
        || entry.depth() == 1 && entry.file_name() == "target"
}

pub fn found(package: &Package) -> Result<Vec<String>> {
    let folder = package.folder.join("tests");
    let all = folder.join("all.rs");
    if !package.targets.contains(&all) {
        return Ok(Vec::new());
    }
    let listed = fs::read_to_string(&all)?;
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let is_module =
            path.extension().is_some_and(|it| it == "rs") || path.join("mod.rs").exists();
        let line = format!("mod {};", path.file_stem().unwrap_or_default().display());
        if is_module && !package.targets.contains(&path) && !listed.contains(&line) {
            found.push(format!("{} lacks `{line}`, so those tests never run", all.display()));
        }
    }
    Ok(found)
}
