//! Compatibility with released commits: their stored files and their commands.
//!
//! `tests/released/COMMIT` has a site as that commit's daemons left it when the power failed
//! (`site`), what its programs then answered to the command lines in `site/offered.txt`
//! (`answers.json`), and what its clients said on the way (`requests.json`). [`play`] does the same
//! with other programs and compares.

pub mod agents;
mod requests;
mod site;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use requests::Recorded;
use site::Site;

/// What has another exit code since, on purpose.
const CORRECTED: [(&str, i32, i32); 2] = [
    // VMs that are down since their host's power failed are problems.
    ("doctor", 0, 4),
    // That plan was carried out before, and VMs have returned to its sources since.
    ("apply plan.json", 0, 4),
];

/// What a command line came to.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Answer {
    line: String,
    code: i32,
    /// The last line of its JSON; null if it printed none.
    json: Value,
}

/// The folder of the recordings.
pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released")
}

/// The recorded commits.
pub fn commits() -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder())?.collect::<Result<Vec<_>, _>>()?;
    let paths = entries.into_iter().map(|entry| entry.path());
    Ok(paths.filter(|path| path.join("answers.json").exists()).collect())
}

/// Records a commit, whose programs are in a folder: a site that begins as `next` says.
pub fn record(commit: &str, programs: &Path) -> Result<()> {
    let (next, to) = (folder().join("next"), folder().join(commit));
    let before = Site::unpack(&next, programs)?;
    before.answers()?;
    before.pack(&to.join("site"))?;
    fs::rename(to.join("site/new.json"), to.join("site/plan.json"))?;
    agents::record(programs, &to)?;
    let site = Site::unpack(&to.join("site"), programs)?;
    let answers = site.answers()?;
    let write = |name: &str, text: String| fs::write(to.join(name), text + "\n");
    write("answers.json", serde_json::to_string_pretty(&answers)?)?;
    write("requests.json", serde_json::to_string_pretty(&site.requests())?)?;
    Ok(())
}

/// Starts from what a commit stored, says what it could be told, and returns everything that is not
/// as it was.
pub fn play(recording: &Path, programs: &Path) -> Result<Vec<String>> {
    let read = |name: &str| fs::read(recording.join(name)).with_context(|| name.to_owned());
    let known: Vec<Answer> = serde_json::from_slice(&read("answers.json")?)?;
    let requests: Vec<Recorded> = serde_json::from_slice(&read("requests.json")?)?;
    let site = Site::unpack(&recording.join("site"), programs)?;
    let answers = site.answers()?;
    ensure!(answers.len() == known.len(), "offered.txt has changed since it was recorded");
    let mut found = Vec::new();
    for (before, now) in known.iter().zip(&answers) {
        let Answer { line, code, json } = before;
        let corrected = CORRECTED
            .iter()
            .any(|(begin, was, is)| line.starts_with(begin) && (was, is) == (code, &now.code));
        if *code != now.code && !corrected {
            found.push(format!("{line}: ended with {code}, now with {}: {}", now.code, now.json));
        }
        lacks(json, &now.json, line, &mut found);
    }
    found.extend(site.replay(&requests)?);
    Ok(found)
}

/// Keys that an answer has no more. Of a list the first elements are compared.
fn lacks(before: &Value, now: &Value, at: &str, found: &mut Vec<String>) {
    match (before, now) {
        (Value::Object(before), Value::Object(now)) => {
            for (key, value) in before {
                match now.get(key) {
                    Some(now) => lacks(value, now, &format!("{at}: {key}"), found),
                    None => found.push(format!("{at}: no {key} any more")),
                }
            }
        }
        (Value::Array(before), Value::Array(now)) => {
            if let (Some(before), Some(now)) = (before.first(), now.first()) {
                lacks(before, now, at, found);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_key_that_is_gone_is_named_and_a_new_one_is_not() {
        let before = json!({"a": [{"b": 1, "c": {"d": null}}], "e": 1});
        let now = json!({"a": [{"b": "x", "c": {}, "new": 1}, {}], "f": 1});
        let mut found = Vec::new();
        lacks(&before, &now, "status", &mut found);
        assert_eq!(found, ["status: a: c: no d any more", "status: no e any more"]);
    }
}
