//! XML that stays in `definitions` in the state directory when libvirt forgets it.

use std::path::Path;
use std::time::UNIX_EPOCH;
use std::{fs, io};

use anyhow::{Context, Result};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::wire::{Domain, call};
use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;
use tracing::{info, warn};

use super::bar;
use crate::host::files::unless_missing;
use crate::host::note::{Note, NoteFile, kinds};
use crate::metrics::Fallback;

/// The last definition that has left or come. Late changes are of this kind too.
pub(super) const LAST: Note<String> = Note::text(&kinds::LAST_DEFINITION);
const SNAPSHOTS: Note<String> = Note::text(&kinds::SNAPSHOTS);
const REDEFINING: Note<()> = Note::mark(&kinds::REDEFINING);
/// Stands between a VM's name and the hash in the name of a late change.
const CHANGED: &str = ".changed-";
/// Stands there in the name of a definition that an arriving one has replaced.
const REPLACED: &str = ".replaced-";
const HASH_DIGITS: usize = 8;

/// The name of a file that replaces no earlier one with another text.
fn hashed(name: &str, kind: &str, text: &str) -> String {
    format!("{name}{kind}{}", &blake3::hash(text.as_bytes()).to_hex()[..HASH_DIGITS])
}

/// Saves libvirt's descriptions of a domain's snapshots, which no other host has. False if it has
/// none.
pub(super) async fn keep_snapshots(
    state_dir: &Path,
    name: &str,
    client: &Client,
    domain: &Domain,
) -> Result<bool> {
    let count = client.call(call::snapshots(domain)).await?;
    if count == 0 {
        return Ok(false);
    }
    let mut all = String::new();
    for snapshot in client.call(call::snapshot::names(domain, count)).await? {
        all += &client.call(call::snapshot::xml(domain, &snapshot)).await?;
    }
    let file = hashed(name, ".snapshots-", &all);
    warn!(vm = name, file, "libvirt is to forget the domain's snapshots, so they are saved");
    SNAPSHOTS.of(state_dir, file).save(&all).await?;
    Ok(true)
}

/// Saves libvirt's `file` of a domain, if there is one, before a step that replaces or removes it.
/// Durable when this returns. The last look follows the last flush, so that step can come at once.
pub(super) async fn keep_replaced(state_dir: &Path, name: &str, file: &Path) -> Result<()> {
    let mut saved = None;
    loop {
        let found = unless_missing(fs::read_to_string(file));
        let found = found.with_context(|| format!("cannot read {}", file.display()))?;
        let Some(xml) = found.filter(|xml| saved.as_ref() != Some(xml)) else { return Ok(()) };
        let unbarred = bar::set(&xml, false);
        let copy = LAST.of(state_dir, hashed(name, REPLACED, &unbarred));
        copy.save(&unbarred).await?;
        info!(vm = name, file = %copy.path().display(), "this host's own definition is saved");
        saved = Some(xml);
    }
}

/// The file in which a change is saved.
pub(super) fn file_of_change(state_dir: &Path, name: &str, xml: &str) -> NoteFile<String> {
    LAST.of(state_dir, hashed(name, CHANGED, xml))
}

/// Saves a change of a definition that came too late for another host, or that was overwritten.
pub(super) async fn keep_change(state_dir: &Path, name: &str, xml: &str) -> Result<()> {
    let file = file_of_change(state_dir, name, xml);
    file.save(&xml.to_owned()).await?;
    Fallback::DefinitionChanged.report(name, why_kept(name, file.path()));
    Ok(())
}

fn why_kept(name: &str, path: &Path) -> String {
    let path = path.display();
    format!(
        "{name} was changed here while it moved, or too late for the host that took it over, so it \
         may lack that change now; {path} has it"
    )
}

/// The note of one step that rewrites or removes a definition. No later step has the same one.
pub(super) fn note_of_step(state_dir: &Path, name: &str) -> NoteFile<()> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    REDEFINING.of(state_dir, format!("{name}.{}", now.as_nanos()))
}

fn unfinished_step(state_dir: &Path, file: &str) -> Option<HostProblem> {
    let (name, time) = file.rsplit_once('.')?;
    let note = REDEFINING.of(state_dir, file);
    time.parse::<u128>().is_ok().then(|| HostProblem {
        code: ProblemCode::Leftover,
        vm: None,
        cause: format!(
            "the agent was interrupted while it rewrote the definition of {name}, so a change that \
             somebody made here at that moment may be lost; {} has the time of that",
            note.path().display()
        ),
        fix: "check that the domain has each change that was made at the time of that file, and \
              repeat what it lacks. Then delete the file"
            .to_owned(),
    })
}

/// A problem for each change that is saved or may be lost, until its operator deletes the file. Blocks.
pub(crate) fn late_changes(state_dir: &Path) -> io::Result<Vec<HostProblem>> {
    let problem = |file: &String| {
        let (name, hash) = file.rsplit_once(CHANGED)?;
        let is_hash = hash.len() == HASH_DIGITS && hash.bytes().all(|it| it.is_ascii_hexdigit());
        is_hash.then(|| HostProblem {
            code: ProblemCode::Leftover,
            vm: None,
            cause: why_kept(name, LAST.of(state_dir, file).path()),
            fix: "compare that file with the definition on the host that has the domain now, and \
                  make the change there. Then delete the file"
                .to_owned(),
        })
    };
    let mut found = Vec::from_iter(LAST.names(state_dir)?.iter().filter_map(problem));
    let steps = REDEFINING.names(state_dir)?;
    found.extend(steps.iter().filter_map(|file| unfinished_step(state_dir, file)));
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_definition_that_is_to_be_replaced_is_saved_once() {
        let temp = tempfile::tempdir().unwrap();
        let (state, file) = (temp.path(), temp.path().join("web.xml"));
        let (one, other) = ("<domain>1</domain>", "<domain>2</domain>");
        keep_replaced(state, "web", &file).await.unwrap();
        for xml in [one, other, &bar::set_arriving(one)] {
            fs::write(&file, xml).unwrap();
            keep_replaced(state, "web", &file).await.unwrap();
        }
        let mut saved = Vec::from_iter(LAST.read_all(state).unwrap().into_iter().map(|it| it.1));
        saved.sort();
        assert_eq!(saved, [one, other]);
        assert_eq!(late_changes(state).unwrap(), []);
    }

    #[tokio::test]
    async fn each_late_change_is_a_problem_and_no_other_copy_is() {
        let temp = tempfile::tempdir().unwrap();
        let state = temp.path();
        for name in ["web", "db.changed-once"] {
            LAST.of(state, name).save(&"<sent/>".to_owned()).await.unwrap();
        }
        assert_eq!(late_changes(state).unwrap(), []);
        for xml in ["<one/>", "<other/>", "<one/>"] {
            keep_change(state, "web", xml).await.unwrap();
        }
        let found = late_changes(state).unwrap();
        assert_eq!(found.len(), 2);
        let file = LAST.of(state, hashed("web", CHANGED, "<other/>"));
        assert_eq!(file.read().unwrap().unwrap(), "<other/>");
        assert!(found.iter().any(|it| it.cause.contains(file.path().to_str().unwrap())));
    }
}
