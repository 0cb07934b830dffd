//! Checks that what the agent does in one place is done nowhere else.

use std::fs;
use std::path::Path;

use anyhow::Result;

const SEARCHED: [&str; 3] = ["migrator/src", "rack-agent/libvirt/src", "rack-agent/src"];

struct Rule {
    /// Texts by which a line is known to do it.
    signs: &'static [&'static str],
    /// The files and folders that may have them.
    homes: &'static [&'static str],
    advice: &'static str,
}

const RULES: &[Rule] = &[
    Rule {
        signs: &["\"/proc/{", "read_dir(\"/proc", "procfs::process", "cmdline\""],
        homes: &["migrator/src/process.rs"],
        advice: "read a process through `Process`",
    },
    Rule {
        signs: &["\"execute\":", "call::monitor"],
        homes: &["migrator/src/qmp/commands/mod.rs", "rack-agent/src/libvirt/driver/link.rs"],
        advice: "send a QMP command through a method of `Qmp`",
    },
    Rule {
        signs: &["file::replace(", "fs::write("],
        homes: &[
            "rack-agent/src/host/note/mod.rs",
            // These write for libvirt or the operator, or beside a digest file.
            "rack-agent/src/libvirt/off.rs",
            "rack-agent/src/libvirt/variables.rs",
            "rack-agent/src/rack/images/sketches.rs",
            "rack-agent/src/setup.rs",
            // The migrator writes to the kernel, and its notes to paths that the agent gives it.
            "migrator/src",
        ],
        advice: "write a state file as a `Note`",
    },
];

pub fn breaches(root: &Path) -> Result<Vec<String>> {
    let mut found = Vec::new();
    SEARCHED.iter().try_for_each(|folder| search(&root.join(folder), &mut found))?;
    Ok(found)
}

fn search(path: &Path, found: &mut Vec<String>) -> Result<()> {
    if path.file_stem().is_some_and(|name| name == "tests") {
        return Ok(());
    }
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| search(&entry?.path(), found));
    }
    if path.extension().is_some_and(|extension| extension == "rs") {
        found.extend(in_source(path, &fs::read_to_string(path)?));
    }
    Ok(())
}

/// Comments and unit tests do not count.
fn in_source(path: &Path, source: &str) -> Vec<String> {
    let lines = source.lines().take_while(|line| !line.ends_with("mod tests {"));
    let mut found = Vec::new();
    for (code, number) in lines.filter_map(|line| line.split("//").next()).zip(1..) {
        let broken = RULES.iter().filter(|rule| {
            rule.signs.iter().any(|sign| code.contains(sign))
                && !rule.homes.iter().any(|home| path.ancestors().any(|it| it.ends_with(home)))
        });
        found.extend(broken.map(|rule| format!("{}:{number}: {}", path.display(), rule.advice)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_product_code_outside_the_home_counts() {
        let read = "fs::read(format!(\"/proc/{pid}/maps\"))";
        let source = format!("// {read}\n{read}\nmod tests {{\n{read}");
        let found = in_source("a.rs".as_ref(), &source);
        assert_eq!(found, [format!("a.rs:2: {}", RULES[0].advice)]);
        assert_eq!(in_source("/x/migrator/src/process.rs".as_ref(), &source), [""; 0]);
    }
}
