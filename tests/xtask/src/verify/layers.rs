//! Checks that the modules of the two largest crates import in one direction.

use std::fs;
use std::path::Path;

use anyhow::Result;

/// Each module may import only those before it.
const LAYERS: [(&str, &str); 2] = [
    (
        "rack-agent/src",
        "metrics host spec policy disks vm peer rack config migration protection recovery \
         carrier libvirt preparation assess daemon",
    ),
    (
        "coordinator/fleet/src",
        "planted limits records message placement refusal state ownership hosts groups protection recovery scheduling \
         view planning preparation balance managed access fleet",
    ),
];

pub fn breaches(root: &Path) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for (folder, layers) in LAYERS {
        let layers: Vec<&str> = layers.split(' ').collect();
        let lib = fs::read_to_string(root.join(folder).join("lib.rs"))?;
        for entry in fs::read_dir(root.join(folder))? {
            let path = entry?.path();
            let module = path.file_stem().unwrap_or_default().to_string_lossy();
            match layers.iter().position(|layer| *layer == module) {
                Some(at) => search(&path, &names(&lib, &layers[at + 1..]), &mut found)?,
                None if is_declared(&lib, &module) => {
                    found.push(format!("{folder}/{module} has no layer in {}", file!()));
                }
                None => {}
            }
        }
    }
    Ok(found)
}

fn is_declared(lib: &str, module: &str) -> bool {
    lib.contains(&format!("mod {module};"))
}

fn search(path: &Path, forbidden: &[&str], found: &mut Vec<String>) -> Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| search(&entry?.path(), forbidden, found));
    }
    let source = fs::read_to_string(path)?;
    // Unit tests may build a whole fleet.
    let source = source.split("\nmod tests {").next().unwrap_or_default();
    let code: Vec<&str> = source.lines().filter_map(|line| line.split("//").next()).collect();
    for name in imports(&code.join("\n")).into_iter().filter(|name| forbidden.contains(name)) {
        found.push(format!("{} imports {name} of a higher layer", path.display()));
    }
    Ok(())
}

fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// These modules, and the names that the crate's root takes from them.
fn names<'a>(lib: &'a str, modules: &[&'a str]) -> Vec<&'a str> {
    let uses = lib.split("use ").filter_map(|rest| rest.split(';').next()?.split_once("::"));
    let items =
        uses.filter(|(module, _)| modules.contains(module)).flat_map(|(_, items)| items.split(','));
    let last = |item: &'a str| item.rsplit(|c| !is_in_name(c)).find(|name| !name.is_empty());
    items.filter_map(last).chain(modules.iter().copied()).collect()
}

/// The first name of each path that begins with `crate::`.
fn imports(code: &str) -> Vec<&str> {
    let mut starts = Vec::new();
    for path in code.split("crate::").skip(1) {
        starts.push(path);
        let mut depth = 0;
        for (at, c) in path.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (..=0, _) => break,
                (1, '{' | ',') => starts.push(path[at + 1..].trim_start()),
                _ => {}
            }
        }
    }
    let names = starts.into_iter().filter_map(|path| path.split(|c| !is_in_name(c)).next());
    names.filter(|name| !name.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_are_found_in_lists_and_through_the_root() {
        assert_eq!(
            imports("use crate::{A, b::{c, D},\n e::F};\ncrate::g::h({x, y})"),
            ["A", "b", "e", "g"]
        );
        let lib = "pub use low::L;\npub use high::{A, inner::{B, C},\n};";
        assert_eq!(names(lib, &["high"]), ["A", "B", "C", "high"]);
    }
}
