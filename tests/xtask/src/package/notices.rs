//! The licence notices of the crates that a package's programs link. They are the crates' own files,
//! with their copyright lines, and those of the C libraries that crates bundle.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::run::{cargo, quiet, root};
use crate::setup::HOST;

const FILES: &str = r".*/(licen[cs]e|copying|copyright|notice)[^/]*";

/// Our licence, a list of the crates that these crates link, and each distinct notice once.
pub fn of(crates: &[&str]) -> Result<String> {
    let linked = linked(crates)?;
    let metadata = ["metadata", "--locked", "--format-version", "1", "--filter-platform", HOST];
    let metadata: Value = serde_json::from_str(&quiet(&mut cargo(metadata))?)?;
    let mut text = "Rackferry is licensed as follows.\n".to_owned();
    text += &fs::read_to_string(root().join("LICENSE"))?;
    text +=
        "\nThe programs contain Rust's standard library (MIT OR Apache-2.0), and these crates:\n\n";
    let mut notices = BTreeMap::<String, BTreeSet<String>>::new();
    for package in metadata["packages"].as_array().context("cargo metadata lists no packages")? {
        let field = |key| {
            package[key].as_str().with_context(|| format!("{} has no {key}", package["name"]))
        };
        let name = format!("{} v{}", field("name")?, field("version")?);
        if !linked.contains(&name) {
            continue;
        }
        text += &format!("{name}: {}", field("license")?);
        let found = notices_below(&Path::new(field("manifest_path")?).with_file_name(""))?;
        if found.is_empty() {
            text += &format!("; ships no notice; authors: {}", package["authors"]);
        }
        text.push('\n');
        for notice in found {
            notices.entry(notice).or_default().insert(name.clone());
        }
    }
    for (notice, names) in notices {
        text += &format!("\n==== {}\n\n{notice}\n", Vec::from_iter(names).join(", "));
    }
    Ok(text)
}

/// As `NAME vVERSION`. The workspace's own crates have their path behind that.
fn linked(crates: &[&str]) -> Result<BTreeSet<String>> {
    let mut tree =
        cargo(["tree", "--locked", "--edges", "normal,no-proc-macro", "--prefix", "none"]);
    tree.args(crates.iter().flat_map(|name| ["--package", name]));
    Ok(quiet(&mut tree)?.lines().map(str::to_owned).collect())
}

fn notices_below(folder: &Path) -> Result<Vec<String>> {
    let filter = ["-regextype", "egrep", "-type", "f", "-iregex", FILES, "!", "-name", "*.rs"];
    let files = quiet(Command::new("find").arg(folder).args(filter))?;
    let read = |file| Ok(String::from_utf8_lossy(&fs::read(file)?).trim().to_owned());
    files.lines().map(read).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn notices_cover_linked_crates_and_their_c_libraries() {
        let text = super::of(&["rackferry-agent"]).unwrap();
        assert!(text.contains("Tokio Contributors") && text.contains("For Zstandard software"));
        assert!(!text.contains("proptest v") && !text.contains("openraft v"));
    }
}
