//! Judges an episode by what the guest's client, libvirt and the file systems say. The product is
//! asked only whether it is still at work, and what it reports.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rackferry_test_support::Wait;
use rustix::process::Pid;

use super::console::{Console, Copies};
use super::ledger::{self, Allowed};
use super::patience::{Patience, pause};
use super::step::{Mode, Outcome};
use super::storage::{CONTENTS, CONTENTS_AT, Layout, MARK_AT};
use super::{REST_WITHIN, Soak, VM};

/// The operator looks at the hosts again if a running guest has not answered within this.
const ANSWERS_WITHIN: Wait = Wait::within(Duration::from_secs(4)).every_ms(50);
/// Each new QEMU prolongs the time in which a site comes to rest, but not beyond this.
const REST_AT_LAST: Patience = Patience::seconds(300);
const REPORTED_WITHIN: Patience = Patience::seconds(20);
/// An agent looks for saved changes every two minutes at the latest, and names one a moment later.
const NAMED_WITHIN: Patience = Patience::seconds(130);
/// A replaced primary has ended within this, once all agents are back.
const FENCED_WITHIN: Patience = Patience::seconds(20);
/// The operator asks `doctor` about a guest that runs, but does not answer for so long.
const ASK_AFTER: Duration = Duration::from_secs(10);
/// After a crash the operator boots a guest anew that has shown nothing for so long.
const HUNG_AFTER: Patience = Patience::seconds(30);
/// The manual says that a failover loses the changes of the last 2 s, and `recover` less.
const UNSAVED_FOR: Duration = Duration::from_secs(2);

impl Soak<'_> {
    /// Returns the host of the one running copy.
    pub(super) fn judge(&mut self) -> Result<usize> {
        let verdict = self.verdict();
        // A lost entry says more than its consequences.
        self.check_guest()?;
        verdict
    }

    fn verdict(&mut self) -> Result<usize> {
        self.repair()?;
        self.bring_up()?;
        self.tell("the guest answers");
        if self.check_guest()? {
            let is_reported = || {
                let since = format!("{}s", self.began.elapsed().as_secs() + 1);
                let events = self.site.cli(&["events", "--since", &since, "--output", "json"])?;
                let events = String::from_utf8_lossy(&events.stdout);
                Ok(events.contains("\"failed-over\"") || events.contains("\"restarted\""))
            };
            let what = "the failover that lost entries is reported";
            REPORTED_WITHIN.wait().try_until(what, is_reported)?;
        }
        if self.history.protection.is_some() {
            self.end_protection()?;
            self.history.is_promised = false;
            self.bring_up()?;
        }
        let home = self.only_copy()?;
        self.check_disk(home)?;
        self.check_changes(home)?;
        self.bring_bystander_up()?;
        if self.tidy(home)? {
            self.bring_bystander_up()?;
            self.answers()?;
            self.check_disk(home)?;
        }
        REST_WITHIN.wait().every_ms(200).try_until("the domain is listed on its host", || {
            let list = self.ask(&["vm", "list"])?;
            let mut vms = list["vms"].as_array().into_iter().flatten();
            Ok(vms.any(|vm| vm["name"] == VM && vm["host"] == self.consoles[home].name))
        })?;
        Ok(home)
    }

    /// Waits until one copy runs. A second one, or a lost entry, ends the wait early.
    fn only_copy(&self) -> Result<usize> {
        let began = Instant::now();
        loop {
            self.check_guest()?;
            match Copies::on(&self.consoles).running()[..] {
                [at] => return Ok(at),
                [] => ensure!(!REST_WITHIN.is_over(began), "no copy runs"),
                _ => ensure!(!FENCED_WITHIN.is_over(began), "the domain runs twice"),
            }
            pause(began);
        }
    }

    fn allowed(&self) -> Allowed {
        let history = self.history;
        let is_unplanned = history.has_crashed || history.is_forced;
        Allowed {
            boot: history.has_crashed || self.notes.has_destroyed,
            loss: history.protection == Some(Mode::Standby) && is_unplanned,
        }
    }

    /// Says whether entries were lost, as standby mode allows.
    fn check_guest(&self) -> Result<bool> {
        let has_lost = ledger::check_entries(&self.client.since(self.began), self.allowed())?;
        let log = self.site.lab().heartbeats().log(VM);
        ensure!(log.complaints().is_empty(), "the guest's memory is wrong: {:?}", log.complaints());
        // A replaced primary may run on, as long as no client hears of it.
        if self.history.protection.is_none() {
            let beats = log.beats();
            ledger::check_one_copy(&beats[beats.partition_point(|it| it.at < self.began)..])?;
        }
        Ok(has_lost)
    }

    /// Waits until no migration is under way and the guest answers. Meanwhile the operator follows
    /// `doctor`, resumes what the episode has paused, and starts what has ended for a reason.
    fn bring_up(&mut self) -> Result<()> {
        let (began, mut booted) = (Instant::now(), Instant::now());
        let mut qemus = self.qemus();
        while !REST_WITHIN.is_over(booted) && !REST_AT_LAST.is_over(began) {
            if std::mem::replace(&mut qemus, self.qemus()) != qemus {
                booted = Instant::now();
            }
            self.check_guest()?;
            let is_at_rest = self.unended()?.is_none();
            let (looked, copies) = (Instant::now(), Copies::on(&self.consoles));
            let runs = !copies.running().is_empty();
            if is_at_rest || self.history.protection.is_some() {
                self.resume(&copies)?;
            }
            let answers = || self.client.since(looked).len() > 2;
            if runs && is_at_rest && ANSWERS_WITHIN.sees(answers) {
                return Ok(());
            }
            if copies.0.is_empty() {
                ensure!(self.allowed().boot, "the domain has ended without a reason");
                self.check_reported()?;
            }
            if !runs || booted.elapsed() > ASK_AFTER {
                let problems = self.doctor()?;
                self.follow(&problems)?;
            }
            if self.allowed().boot && self.qemus() == qemus {
                self.boot_again(booted);
            }
            pause(began);
        }
        bail!("the site does not come to rest with a guest that answers")
    }

    fn qemus(&self) -> Vec<Option<Pid>> {
        self.consoles.iter().map(Console::qemu).collect()
    }

    fn boot_again(&mut self, since: Instant) {
        let heard = self.site.lab().heartbeats().last_beat(VM).map_or(since, |it| it.at.max(since));
        if self.history.has_crashed && HUNG_AFTER.is_over(heard) {
            for host in self.consoles.iter().filter(|host| host.qemu().is_some()) {
                let done = Outcome::of(host.virsh(&format!("destroy {VM}")));
                self.tell(&format!("the guest hangs, and is destroyed on {}: {done:?}", host.name));
            }
        }
        let mut operator = self.operator();
        let Some(at) = operator.shut_off() else { return };
        let done = Outcome::of(operator.start(at));
        self.notes = operator.notes;
        self.tell(&format!("started by hand on {}: {done:?}", self.consoles[at].name));
    }

    /// A suspension lasts until the operator ends it, except where libvirt itself would end it.
    fn resume(&mut self, copies: &Copies) -> Result<()> {
        let history = self.history;
        let mut paused = copies.that_are("paused (I/O error)").first().copied();
        if let Some(&at) = copies.running().first() {
            if let Some(suspension) = self.notes.suspension.take() {
                let may_have_moved = at != suspension.at || history.moves > 1;
                let is_excused = suspension.is_in_migration
                    && (may_have_moved || history.is_disturbed)
                    || suspension.is_in_left_job
                    // A suspension that falls into a checkpoint has no effect.
                    || history.protection.is_some()
                    || self.allowed().boot;
                if !is_excused {
                    let is_kept = suspension.is_suspended_again(&self.consoles);
                    ensure!(is_kept, "the suspended domain runs again");
                    self.notes.suspension = Some(suspension);
                }
            }
            return Ok(());
        }
        paused = paused.or_else(|| self.operator().suspended());
        if let Some(host) = paused.map(|at| &self.consoles[at]) {
            let done = Outcome::of(host.virsh(&format!("resume {VM}")));
            self.tell(&format!("resumed on {}: {done:?}", host.name));
            self.notes.suspension.take_if(|_| done == Outcome::Done);
        }
        Ok(())
    }

    /// A protected domain continues or is reported, however its host ends.
    fn check_reported(&self) -> Result<()> {
        if !self.history.is_promised || !self.history.has_crashed || self.notes.has_destroyed {
            return Ok(());
        }
        REPORTED_WITHIN.wait().try_until("doctor reports that the protected domain is down", || {
            let is_back = self.consoles.iter().any(|host| host.qemu().is_some());
            Ok(is_back || self.doctor()?.iter().any(|it| it.vm.as_deref() == Some(VM)))
        })
    }

    /// Says whether there was one.
    pub(super) fn end_protection(&self) -> Result<bool> {
        let end = || {
            let has_one = self.has_protection()?;
            has_one.then(|| self.cli(&format!("unprotect {VM}"))).transpose().map(|_| has_one)
        };
        REST_WITHIN.wait().retry(end).context("the protection does not end")
    }

    /// Waits until the guest confirms further entries.
    pub(super) fn answers(&self) -> Result<()> {
        let now = Instant::now();
        let answers = || Ok(self.client.since(now).len() > 2);
        REST_WITHIN.wait().every_ms(50).try_until("the guest answers", answers)
    }

    /// The image that the next boot gets must be the one that the guest writes, and be whole.
    fn check_disk(&self, home: usize) -> Result<()> {
        let (host, paths) = (&self.consoles[home], &self.storage.paths);
        let confirmed = self.client.answers().last().map_or(0, |answer| answer.on_disk);
        let (image, seen) = (host.image("--inactive")?, paths.scratch.join("seen"));
        let cache = if paths.layout == Layout::Block { "-T none" } else { "" };
        let (format, name) = (paths.format_of(&image), paths.for_tools(&image));
        let read = format!("qemu-img convert -U {cache} -f {format} -O raw {name} {seen:?}");
        host.shell(&read).context("the disk of the running domain cannot be read")?;
        let seen = fs::read(seen)?;
        let stored = seen.first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
        ensure!(stored >= confirmed, "{image} has {stored} of {confirmed} entries");
        let is_whole = seen.get(CONTENTS_AT..) == Some(&CONTENTS[CONTENTS_AT..]);
        ensure!(is_whole, "{image} has lost contents that nobody has written to");
        let is_repaired = self.notes.mark.is_none_or(|mark| seen[MARK_AT] == mark);
        ensure!(is_repaired, "{image} lacks what was written while the domain was shut off");
        Ok(())
    }

    pub(super) fn excuse_last_changes(&mut self, crashed_at: Instant) {
        self.join();
        let changed_at = self.notes.changed_at;
        let is_recent = changed_at.is_some_and(|at| at + UNSAVED_FOR > crashed_at);
        // A fault may have kept a change of this episode from the coordinators.
        let is_held_up = self.history.is_disturbed && changed_at.is_some_and(|at| at > self.began);
        self.history.is_unsaved |= is_recent || is_held_up;
        if is_recent && self.history.protection.is_some() {
            self.forget_changes();
        }
    }

    pub(super) fn forget_changes(&mut self) {
        self.join();
        (self.notes.description, self.notes.has_spare) = (None, None);
    }

    /// Whether `doctor` names a file of a replaced copy that has a change which the domain lacks.
    fn is_reported(&self, has_change: impl Fn(&str) -> bool) -> Result<bool> {
        if !self.history.may_be_replaced() {
            return Ok(false);
        }
        let named = NAMED_WITHIN.wait().try_find(|| {
            let problems = self.doctor()?;
            let file = self.saved_changes()?.into_iter().find(|file| {
                fs::read_to_string(file).is_ok_and(|xml| has_change(&xml))
                    && problems.iter().any(|it| it.cause.contains(&*file.to_string_lossy()))
            });
            anyhow::Ok(file)
        })?;
        Ok(named.inspect(|it| self.tell(&format!("a lost change is named: {it:?}"))).is_some())
    }

    /// A change that is lost and reported is unknown from then on.
    fn check_changes(&mut self, home: usize) -> Result<()> {
        let host = &self.consoles[home];
        for (description, disks) in [("--live", ""), ("--config", "--inactive")] {
            if let Some(confirmed) = self.notes.description.clone() {
                let found = host.virsh(&format!("desc {VM} {description}"))?;
                if found != confirmed {
                    let line = format!("<description>{confirmed}</description>");
                    let is_reported = self.is_reported(|xml| xml.contains(&line))?;
                    ensure!(is_reported, "{confirmed} is lost: desc {description} is {found}");
                    self.notes.description = None;
                }
            }
            if let Some(confirmed) = self.notes.has_spare {
                let found = host.source("sda", disks)?;
                if found.is_some() != confirmed {
                    let has_change = |xml: &str| {
                        xml.contains(&format!("<name>{VM}</name>"))
                            && xml.contains("dev='sda'") == confirmed
                    };
                    ensure!(
                        self.is_reported(has_change)?,
                        "a change of the spare disk is lost: {description} has {found:?}"
                    );
                    self.notes.has_spare = None;
                }
            }
        }
        Ok(())
    }
}
