//! Checks that no file of tests is left out of its crate's test program.

use std::fs;

use anyhow::Result;

use super::metadata::Package;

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
