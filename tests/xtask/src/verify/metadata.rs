//! Cargo's metadata of the workspace.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::run::{cargo, quiet};

/// When a dependency is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Always.
    Normal,
    /// By tests, benches and examples.
    Dev,
    /// By the build script.
    Build,
}

/// A crate of the workspace.
#[derive(Debug)]
pub struct Package {
    pub folder: PathBuf,
    /// The root files of its targets.
    pub targets: Vec<PathBuf>,
    /// What it depends on, by the name in its `Cargo.toml`.
    pub dependencies: BTreeSet<(String, Kind)>,
}

/// The crates of the workspace by name.
pub fn packages() -> Result<BTreeMap<String, Package>> {
    listed()?.iter().map(|package| read(package).context("cargo metadata")).collect()
}

/// The programs that `cargo doc` documents: those that do not have the name of a library.
pub fn programs() -> Result<Vec<String>> {
    let packages = listed()?;
    let named = |kind: &str| -> Vec<String> {
        let targets = packages.iter().filter_map(|package| package["targets"].as_array()).flatten();
        let targets = targets.filter(|target| target["kind"][0] == kind);
        targets.filter_map(|target| target["name"].as_str()).map(str::to_owned).collect()
    };
    let (mut programs, libraries) = (named("bin"), named("lib"));
    programs.retain(|name| !libraries.contains(&name.replace('-', "_")));
    Ok(programs)
}

fn listed() -> Result<Vec<Value>> {
    let arguments = ["metadata", "--no-deps", "--format-version", "1", "--offline"];
    let said: Value = serde_json::from_str(&quiet(&mut cargo(arguments))?)?;
    said["packages"].as_array().cloned().context("cargo metadata without packages")
}

fn read(package: &Value) -> Option<(String, Package)> {
    let mut folder = PathBuf::from(package["manifest_path"].as_str()?);
    folder.pop();
    let targets = package["targets"].as_array()?.iter();
    let targets = targets.filter_map(|target| target["src_path"].as_str()).map(PathBuf::from);
    let dependencies = package["dependencies"].as_array()?.iter().map(|dependency| {
        let name = dependency["rename"].as_str().or(dependency["name"].as_str())?;
        let kind = match dependency["kind"].as_str() {
            None => Kind::Normal,
            Some("build") => Kind::Build,
            Some(_) => Kind::Dev,
        };
        Some((name.to_owned(), kind))
    });
    let dependencies = dependencies.collect::<Option<_>>()?;
    let package_name = package["name"].as_str()?.to_owned();
    Some((package_name, Package { folder, targets: targets.collect(), dependencies }))
}

#[cfg(test)]
mod tests {
    #[test]
    fn programs_are_documented_unless_a_library_has_their_name() {
        let programs = super::programs().unwrap();
        let has = |name: &str| programs.iter().any(|program| program == name);
        let names = ["rackferry", "rackferry-coordinator", "rackferry-agent", "greetings"];
        assert_eq!(names.map(has), [true, true, false, false]);
    }
}
