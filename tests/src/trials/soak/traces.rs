//! `doctor` is clean exactly if the hosts are, and its advice makes them so.

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Result, bail, ensure};

use super::commands::Problem;
use super::operator::SNAPSHOT;
use super::patience::{Patience, pause};
use super::step::Outcome;
use super::{REST_WITHIN, Soak, VM};
use crate::procs;

const OURS: &str = ".rackferry-";
/// An agent has a note in this folder of its state while it rewrites a definition.
const REDEFINING: &str = "redefining";
/// `doctor` reports a job that is left after 30 s.
const NOTICED_WITHIN: Patience = Patience::seconds(50);

impl Soak<'_> {
    /// Ends the operator's own work, and follows `doctor` until both it and the hosts are clean.
    /// Says whether anything was done.
    pub(super) fn tidy(&mut self, home: usize) -> Result<bool> {
        let (began, mut told, mut has_acted) = (Instant::now(), Instant::now(), false);
        loop {
            // A protection is listed again only when the coordinator has found its domain.
            if self.history.protection.is_some() {
                has_acted |= self.end_protection()?;
            }
            if let Some(ended) = self.unprepare() {
                ensure!(!REST_WITHIN.is_over(began), "a preparation does not end: {ended:?}");
                pause(began);
                continue;
            }
            if let Some(merged) = self.operator().commit(home) {
                let merged = Outcome::of(merged);
                ensure!(!REST_WITHIN.is_over(began), "a snapshot cannot be merged: {merged:?}");
                has_acted = true;
                pause(began);
                continue;
            }
            let (traces, problems) = (self.traces(home)?, self.doctor()?);
            has_acted |= self.remove_files(home, &problems)?;
            self.dismiss_changes(&problems)?;
            match (traces.is_empty(), problems.is_empty()) {
                (true, true) => return Ok(has_acted),
                (false, true) if NOTICED_WITHIN.is_over(told) => {
                    bail!("doctor sees no problem, but there is {traces:?}")
                }
                (false, true) => {}
                (is_clean, false) => {
                    let is_in_time = !REST_WITHIN.is_over(began);
                    ensure!(is_in_time || !is_clean, "the hosts are clean, and doctor is not");
                    ensure!(is_in_time, "doctor's advice does not remove {traces:?}");
                    self.site.cli(&["doctor", "--repair"])?;
                    let problems = self.doctor()?;
                    self.follow(&problems)?;
                    (told, has_acted) = (Instant::now(), true);
                }
            }
            pause(began);
        }
    }

    /// The images of a host and of the shared storage.
    pub(super) fn files(&self, at: usize) -> Result<Vec<(PathBuf, String)>> {
        let mut files = Vec::new();
        for folder in self.storage.folders(at) {
            for entry in fs::read_dir(folder)? {
                let entry = entry?;
                files.push((entry.path(), entry.file_name().to_string_lossy().into_owned()));
            }
        }
        Ok(files)
    }

    /// The files in which agents have saved a change that the domain may lack.
    pub(super) fn saved_changes(&self) -> Result<Vec<PathBuf>> {
        let mut files = self.state_files("definitions")?;
        files.retain(|file| file.to_string_lossy().contains(".changed-"));
        Ok(files)
    }

    /// The files that all agents have in one folder of their state.
    fn state_files(&self, folder: &str) -> Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for host in &self.consoles {
            let folder = self.site.lab().folder().join(&host.name).join("state").join(folder);
            if folder.try_exists()? {
                for entry in fs::read_dir(folder)? {
                    files.push(entry?.path());
                }
            }
        }
        // An agent that is killed may leave a note that has not got its name yet.
        let is_whole = |end: &str| end == "xml" || end.parse::<u128>().is_ok();
        files.retain(|file| file.extension().is_some_and(|it| is_whole(&it.to_string_lossy())));
        Ok(files)
    }

    /// The changes are checked by now, so the operator deletes the files that `doctor` names for
    /// them. Only a replaced copy explains a saved change, and only a fault an unfinished one.
    fn dismiss_changes(&self, problems: &[Problem]) -> Result<()> {
        let mut files = Vec::new();
        if self.history.may_be_replaced() {
            files.extend(self.saved_changes()?);
        }
        if self.history.is_disturbed {
            files.extend(self.state_files(REDEFINING)?);
        }
        files.retain(|file| problems.iter().any(|it| it.cause.contains(&*file.to_string_lossy())));
        for file in files {
            self.tell(&format!("{file:?} is deleted, as doctor advises"));
            // An agent removes the note of a step that has only taken long.
            ensure!(fs::remove_file(&file).is_ok() || !file.exists(), "{file:?} stays");
        }
        Ok(())
    }

    /// Removes the outdated copies that `doctor` names, and those that `virsh` leaves too.
    fn remove_files(&self, home: usize, problems: &[Problem]) -> Result<bool> {
        let mut has_removed = false;
        for (at, host) in self.consoles.iter().enumerate() {
            let is_left = at != home && host.qemu().is_none() && !host.is_defined();
            for (path, name) in self.files(at)? {
                let is_named = |it: &Problem| it.cause.contains(&name) || it.fix.contains(&name);
                let is_outdated = if name.contains(OURS) {
                    problems.iter().any(is_named)
                } else {
                    let is_old_disk = name == VM && self.storage.paths.layout.is_local();
                    (is_left || at == home) && name.starts_with(SNAPSHOT) || is_left && is_old_disk
                };
                // The agent may have renamed it meanwhile.
                has_removed |= is_outdated && fs::remove_file(path).is_ok() && name.contains(OURS);
            }
        }
        Ok(has_removed)
    }

    /// What the hosts have that a site without Rackferry would not have.
    fn traces(&self, home: usize) -> Result<Vec<String>> {
        let mut found = self.traces_of_bystander();
        let notes = self.saved_changes()?.into_iter().chain(self.state_files(REDEFINING)?);
        found.extend(notes.map(|file| file.display().to_string()));
        if self.storage.ceph.is_some() && self.notes.nbd.is_none() {
            let readers = procs::marked(self.site.lab().prefix())?.into_iter();
            found.extend(readers.map(|(_, name)| name).filter(|name| name == "qemu-nbd"));
        }
        for (at, host) in self.consoles.iter().enumerate() {
            let mut note = |is_so: bool, what: &str| {
                found.extend(is_so.then(|| format!("{what} on {}", host.name)));
            };
            if at == home {
                ensure!(host.qemu().is_some(), "the domain has ended while the site was tidied");
                note(host.has_job().unwrap_or(true), "a job of libvirt");
                note(!host.is_defined(), "a running domain without a definition");
            } else {
                note(host.qemu().is_some(), "a second QEMU");
                note(host.is_defined(), "a second definition");
                let bar = self.hosts[at].folder().join(format!("etc/hooks/rackferry/{VM}.pair"));
                note(bar.exists(), "a bar in libvirt's hook");
            }
            let daemon = fs::read_to_string(self.hosts[at].folder().join("libvirtd.pid"))?;
            let mounts = fs::read_to_string(format!("/proc/{}/mounts", daemon.trim()))?;
            let mut points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
            note(
                points.any(|it| it.contains(VM) || it.contains(SNAPSHOT)),
                "a mount over an image",
            );
            for (_, name) in self.files(at)? {
                note(is_trace(&name), &name);
            }
        }
        Ok(found)
    }
}

/// The manual says that left images and kept copies stay.
fn is_trace(file: &str) -> bool {
    file.split_once(OURS).is_some_and(|(_, suffix)| {
        !suffix.starts_with("left-") && !["stale", "backup"].contains(&suffix.trim_end_matches('+'))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_copies_that_the_manual_keeps_may_stay_unreported() {
        for (file, is_trace) in [
            ("db", false),
            ("db.rackferry-left-3", false),
            ("db.rackferry-stale", false),
            ("db.rackferry-backup+", false),
            ("db.rackferry-stale-3", true),
            ("db.rackferry-copy-3", true),
            (".db.rackferry-new", true),
        ] {
            assert_eq!(super::is_trace(file), is_trace, "{file}");
        }
    }
}
