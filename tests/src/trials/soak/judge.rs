//! Judges an episode by what the guest's client, libvirt and the file systems say. The product is
//! asked only whether it is still at work, and for its advice.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rackferry_test_support::Wait;

use super::steps::unended;
use super::{REST_WITHIN, Soak, VM};
use crate::trials::protect::client::Answer;

const RESTING: Wait = Wait::within(REST_WITHIN).every_ms(500);
/// A domain that may have ended is started by hand if the product has not done so after this.
const RESTART_WITHIN: Wait = Wait::within(Duration::from_secs(20)).every_ms(500);

impl Soak<'_> {
    /// Returns the host of the one running copy.
    pub(super) fn judge(&mut self, began: Instant) -> Result<usize> {
        let verdict = self.verdict(began);
        // A lost entry says more than its consequences.
        check_entries(&self.client.since(began), self.expected.may_have_ended)?;
        verdict.with_context(|| format!("hosts: {:?}\ndoctor: {}", self.states(), self.doctor().1))
    }

    fn verdict(&mut self, began: Instant) -> Result<usize> {
        RESTING.try_until("all migrations end", || Ok(unended(&self.site)?.is_none()))?;
        self.bring_up()?;
        self.answers()?;
        check_entries(&self.client.since(began), self.expected.may_have_ended)?;
        if self.expected.was_protected {
            RESTING.retry(|| self.end_protection())?;
        }
        let home = RESTING.retry(|| match &self.active()[..] {
            [(at, state)] if state.starts_with("running") => Ok(*at),
            other => bail!("not one running copy and no other QEMU: {other:?}"),
        })?;
        self.check_disk(home)?;
        self.check_description(home)?;
        RESTING.retry(|| {
            let traces = self.traces(home)?;
            let is_told = traces.is_empty() || self.doctor().0 != Some(0);
            ensure!(is_told, "doctor sees no problem, but: {traces:?}");
            Ok(())
        })?;
        self.site.cli(&["doctor", "--repair"])?;
        self.tidy(home)?;
        RESTING.retry(|| {
            let traces = self.traces(home)?;
            ensure!(traces.is_empty(), "this stays after the repair: {traces:?}");
            ensure!(self.doctor().0 == Some(0), "the hosts are clean, and doctor is not");
            Ok(home)
        })
    }

    /// Resumes a domain that the operator has suspended, and starts one that is down for a reason.
    fn bring_up(&mut self) -> Result<()> {
        let in_state = |wanted: &str| self.active().into_iter().find(|it| it.1.starts_with(wanted));
        let expected = &self.expected;
        let is_certain = !expected.may_have_ended && !expected.was_protected;
        if expected.is_suspended {
            let runs = in_state("running");
            ensure!(runs.is_none() || !is_certain, "the suspended domain runs again: {runs:?}");
            let mut paused = self.active();
            paused.retain(|(_, state)| !expected.was_protected || state == "paused (user)");
            if let ([(at, _)], None) = (&paused[..], runs) {
                self.virsh(*at, &["resume", VM])?;
            }
        }
        if !expected.may_have_ended || RESTART_WITHIN.sees(|| in_state("running").is_some()) {
            return Ok(());
        }
        RESTING.retry(|| {
            if self.active().iter().any(|(_, state)| state.starts_with("running")) {
                return Ok(());
            }
            self.virsh(self.where_to_start()?, &["start", VM]).map(drop)
        })
    }

    /// The one host that has a definition; of several, the one that the product calls the owner.
    fn where_to_start(&self) -> Result<usize> {
        ensure!(self.active().is_empty(), "the domain neither runs nor is shut off");
        if let [(at, _)] = self.states()[..] {
            return Ok(at);
        }
        let owner = self.site.cli_json(&["vm", "list"])?["vms"][0]["host"].take();
        (0..self.hosts.len()).find(|at| owner == self.name(*at)).context("no host owns the domain")
    }

    fn end_protection(&self) -> Result<()> {
        let list = self.site.cli_json(&["protection", "list"])?;
        if list["protections"].as_array().is_some_and(|all| !all.is_empty()) {
            self.site.cli_json(&["unprotect", VM])?;
        }
        Ok(())
    }

    /// Waits until the guest confirms further entries.
    pub(super) fn answers(&self) -> Result<()> {
        let now = Instant::now();
        RESTING.try_until("the guest answers", || Ok(self.client.since(now).len() > 3))
    }

    /// The file with the disk's name must be the one that the guest writes: the next boot gets it.
    fn check_disk(&self, home: usize) -> Result<()> {
        self.answers()?;
        let confirmed = self.client.answers().last().map_or(0, |answer| answer.on_disk);
        let (path, mut stored) = (self.disk(home)?, [0; 8]);
        let file = File::open(&path).with_context(|| format!("{} is gone", path.display()))?;
        file.read_exact_at(&mut stored, 0)?;
        let stored = u64::from_le_bytes(stored);
        ensure!(stored >= confirmed, "{} has {stored} of {confirmed} entries", path.display());
        Ok(())
    }

    fn check_description(&self, home: usize) -> Result<()> {
        let Some(confirmed) = &self.expected.description else { return Ok(()) };
        for which in ["--live", "--config"] {
            let found = self.virsh(home, &["desc", VM, which])?;
            ensure!(found == *confirmed, "a confirmed change is lost: desc {which} is {found:?}");
        }
        Ok(())
    }

    /// What the hosts have that a site without Rackferry would not have.
    fn traces(&self, home: usize) -> Result<Vec<String>> {
        let others = self.states().into_iter().filter(|(at, _)| *at != home);
        let mut found: Vec<_> =
            others.map(|(at, it)| format!("{it} on {}", self.name(at))).collect();
        if !self.virsh(home, &["domjobinfo", VM])?.contains("None") {
            found.push("a job of libvirt".to_owned());
        }
        if !self.virsh(home, &["list", "--persistent", "--name"])?.contains(VM) {
            found.push("a running domain without a definition".to_owned());
        }
        for (at, host) in self.hosts.iter().enumerate() {
            let daemon = fs::read_to_string(host.folder().join("libvirtd.pid"))?;
            let mounts = fs::read_to_string(format!("/proc/{}/mounts", daemon.trim()))?;
            if mounts.lines().filter_map(|it| it.split(' ').nth(1)).any(|it| it.ends_with(VM)) {
                found.push(format!("a mount over the disk on {}", self.name(at)));
            }
        }
        Ok(found)
    }

    fn doctor(&self) -> (Option<i32>, String) {
        match self.site.cli(&["doctor"]) {
            Ok(output) => (output.status.code(), String::from_utf8_lossy(&output.stdout).into()),
            Err(error) => (None, format!("{error:#}")),
        }
    }
}

/// Each answer adds an entry to all that were confirmed before it, and memory agrees with the disk.
fn check_entries(answers: &[Answer], may_have_ended: bool) -> Result<()> {
    for [last, next] in answers.array_windows() {
        let (before, now) = (last.on_disk, next.on_disk);
        ensure!(now > before, "confirmed entries are lost: entry {now} follows entry {before}");
        let has_booted = next.guest_clock < last.guest_clock || next.count <= last.count;
        ensure!(!has_booted || may_have_ended, "the guest went back in time after entry {before}");
        let fits = now - before == next.count.wrapping_sub(last.count);
        ensure!(has_booted || fits, "disk and memory differ after entry {before}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_entries_and_unasked_boots_are_violations() {
        let of = |(count, on_disk): (u64, u64)| Answer {
            at: Instant::now(),
            connection: 0,
            count,
            on_disk,
            guest_clock: Duration::from_secs(count),
        };
        // The count in memory and on disk after (5, 9); whether it passes without and with a boot.
        for (next, passes) in [
            ((6, 10), [true, true]),
            ((7, 11), [true, true]),
            ((1, 10), [false, true]),
            ((1, 9), [false, false]),
            ((6, 3), [false, false]),
            ((6, 12), [false, false]),
        ] {
            let check = |may_boot| check_entries(&[(5, 9), next].map(of), may_boot).is_ok();
            assert_eq!([false, true].map(check), passes, "{next:?}");
        }
    }
}
