//! The product's commands, and the waits for a moment in their work.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rackferry_manual::advice::{self, Facts};
use rackferry_test_support::Wait;
use serde::Deserialize;
use serde_json::Value;

use super::bystander::BYSTANDER;
use super::console::{Console, Copies};
use super::patience::Patience;
use super::step::{Command, Fault, Mode, Outcome, Phase, Role, Step};
use super::{REST_WITHIN, Soak, VM};
use crate::lab::hold::{self, Occasion, Point};
use crate::libvirt::DISKS;

const LISTED_WITHIN: Wait = Wait::within(Duration::from_secs(5));
/// A schedule goes on without a moment that has not come by then.
const MOMENT_WITHIN: Patience = Patience::seconds(30);
/// The patience for a moment of a protection, of which no list says whether it can still come.
const CHECKPOINT_WITHIN: Patience = Patience::seconds(6);

/// A migration to a host that has most pages sends little more.
const COPYING_BYTES: u64 = 256 << 10;

/// A problem that `doctor` reports.
#[derive(Debug, Deserialize)]
pub struct Problem {
    pub code: String,
    pub vm: Option<String>,
    pub host: Option<String>,
    pub cause: String,
    pub fix: String,
}

impl Soak<'_> {
    /// None if the state of the site rules the command out.
    pub(super) fn command(&mut self, command: Command) -> Result<Option<Outcome>> {
        if !self.has_quorum() {
            return Ok(None);
        }
        let is_protected = self.history.protection.is_some();
        let done = match command {
            Command::Migrate => self.migrate(false),
            Command::PostCopy => self.migrate(true),
            Command::Protect(mode) => {
                let wait = format!("--timeout {}s", MOMENT_WITHIN.limit().as_secs());
                self.protect(mode, &wait).inspect(|()| self.history.is_promised = true)
            }
            Command::BeginProtection(mode) => self.protect(mode, "--detach"),
            Command::Unprotect if is_protected => {
                self.history.is_promised = false;
                self.cli(&format!("unprotect {VM}"))
            }
            Command::Failover if is_protected => self.cli(&format!("failover {VM} --detach")),
            Command::Unprotect | Command::Failover => return Ok(None),
            Command::Prepare => self.prepare(),
            Command::BeginPreparation => self.begin_preparation(),
            Command::Unprepare => return Ok(self.unprepare().map(Outcome::of)),
            Command::Cancel => {
                let Ok(Some(migration)) = self.unended() else { return Ok(None) };
                self.history.is_disturbed = true;
                self.cli(&format!("cancel {}", migration["id"].as_str().unwrap_or_default()))
            }
            Command::AcceptSpec => self.cli(&format!("vm accept-spec {VM} --yes")),
            Command::Evacuate(role) => return self.evacuate(role),
            Command::Recover(role) => return Ok(self.recover(self.host(role)).map(Outcome::of)),
            Command::FollowDoctor => {
                self.join();
                match self.doctor() {
                    Ok(problems) if self.follow(&problems)? == 0 => return Ok(None),
                    problems => problems.map(drop),
                }
            }
        };
        Ok(Some(Outcome::of(done)))
    }

    pub(super) fn cli(&self, line: &str) -> Result<()> {
        let output = self.site.cli(&line.split(' ').collect::<Vec<_>>())?;
        let said = [output.stderr, output.stdout].concat();
        let said = String::from_utf8_lossy(&said);
        // Warnings come before the reason.
        let reason = &said[said.find("rackferry: ").unwrap_or_default()..];
        let said: Vec<_> = reason.split_whitespace().take(50).collect();
        ensure!(output.status.success(), "{}: {}", output.status, said.join(" "));
        Ok(())
    }

    /// The JSON of a command that only reads. It is repeated while coordinators elect a leader.
    pub(super) fn ask(&self, command: &[&str]) -> Result<Value> {
        if !self.has_quorum() {
            return self.site.cli_outcome(command);
        }
        REST_WITHIN.wait().retry(|| self.site.cli_outcome(command))
    }

    fn migrate(&mut self, is_post_copy: bool) -> Result<()> {
        self.history.moves += 1;
        let peer = self.name(Role::Peer);
        self.cli(&format!("migrate {VM} --to {peer} --detach --post-copy={is_post_copy}"))?;
        self.history.is_post_copy = is_post_copy;
        // Lists lag behind commands, and a migration that is not listed counts as ended.
        let migration = LISTED_WITHIN.try_find(|| self.unended())?.unwrap_or_default();
        if let Some(id) = migration["id"].as_str().filter(|_| is_post_copy) {
            self.cli(&format!("force-switchover {id}"))?;
        }
        Ok(())
    }

    fn protect(&mut self, mode: Mode, wait: &str) -> Result<()> {
        // The manual asks for that.
        self.consoles[self.host(Role::Peer)].shell(&self.storage.paths.provide_base())?;
        let (peer, word) = (self.name(Role::Peer), format!("{mode:?}").to_lowercase());
        let done = self.cli(&format!("protect {VM} --to {peer} --mode {word} {wait}"));
        // A protection that was refused at once excuses nothing.
        if done.is_ok() || self.has_protection().unwrap_or(true) {
            self.history.protection = Some(mode);
        }
        done
    }

    pub(super) fn has_protection(&self) -> Result<bool> {
        let list = self.ask(&["protection", "list"])?;
        Ok(list["protections"].as_array().is_some_and(|all| !all.is_empty()))
    }

    fn evacuate(&mut self, role: Role) -> Result<Option<Outcome>> {
        let at = self.host(role);
        if !self.consoles[at].has_power {
            return Ok(None);
        }
        self.join_before_a_crash();
        self.history.moves += 1;
        // Waiting is of use only while all that the evacuation needs works.
        let is_held = self.hold.is_some() || self.broken.crawling.is_some();
        let timeout = if self.history.is_disturbed || is_held { "5s" } else { "30s" };
        let (from, to) = (self.name(role), self.name(Role::Third));
        self.broken.is_cordoned = true;
        let done = self.cli(&format!("evacuate {from} --to {to} --yes --timeout {timeout}"));
        if done.is_ok() {
            self.close_nbd();
            // The product has promised that this harms nothing, so the judge allows no crash.
            self.power_off(at)?;
        }
        Ok(Some(Outcome::of(done)))
    }

    /// With a local disk another host has at best an outdated copy, which only standby mode accepts.
    fn recover(&mut self, at: usize) -> Option<Result<()>> {
        let is_standby = self.history.protection == Some(Mode::Standby);
        if self.consoles[at].has_power || self.storage.paths.layout.is_local() && !is_standby {
            return None;
        }
        Some(self.declare_dead(at))
    }

    fn declare_dead(&mut self, at: usize) -> Result<()> {
        self.history.is_forced = true;
        // A kept copy has the definition with which its pair began.
        if self.history.is_unsaved || self.storage.paths.layout.is_local() {
            self.forget_changes();
        }
        // The command is refused until the coordinator has missed the agent.
        let name = &self.consoles[at].name;
        if !LISTED_WITHIN.every_ms(300).sees(|| !self.connected().contains(name)) {
            self.tell(&format!("{name} is still listed as connected"));
        }
        // The operator gives his word only if he has changed nothing that may be unsaved.
        let word = if self.history.is_unsaved || !self.asks_word() { "" } else { " --as-saved" };
        // Ceph takes 30 s to forget the dead host's QEMU.
        let seconds = if self.storage.ceph.is_some() { 50 } else { 20 };
        self.cli(&format!("recover {name} --force{word} --timeout {seconds}s"))
    }

    /// `recover` accepts a host that has power only while its agent is stopped.
    fn recover_without_agent(&mut self, at: usize) -> Result<()> {
        self.stop_agent(at)?;
        let recovered = self.declare_dead(at).or_else(|refusal| self.start_kept_copy(refusal));
        self.start_agent(at)?;
        recovered
    }

    /// `recover` leaves the start of a kept copy to the operator if its disks are shared. Any other
    /// refusal is returned.
    fn start_kept_copy(&self, refusal: anyhow::Error) -> Result<()> {
        let said = refusal.to_string();
        let is_named = |it: &&Console| said.contains(&format!("on {}: its definition", it.name));
        let Some(host) = self.consoles.iter().find(is_named) else { return Err(refusal) };
        self.tell(&format!("the kept copy is started by hand on {}: {said}", host.name));
        let folder = self.site.lab().folder().join(&host.name);
        let note = fs::read(folder.join(format!("state/kept/{VM}.json")))?;
        let note: Value = serde_json::from_slice(&note)?;
        let definition = folder.join("kept.xml");
        fs::write(&definition, note["domain"]["xml"].as_str().context("the note has no XML")?)?;
        host.virsh(&format!("define {}", definition.display()))?;
        host.virsh(&format!("start {VM}")).map(drop)
    }

    /// Release 0.5 restarts a domain without the operator's word.
    fn asks_word(&self) -> bool {
        let help = self.site.cli(&["recover", "--help"]);
        help.is_ok_and(|it| String::from_utf8_lossy(&it.stdout).contains("--as-saved"))
    }

    /// The hosts whose agents are connected.
    pub(super) fn connected(&self) -> Vec<String> {
        let list = self.site.cli_json(&["host", "list"]).unwrap_or_default();
        let hosts = list["hosts"].as_array().into_iter().flatten();
        let hosts = hosts.filter(|host| host["connected"] == true);
        hosts.filter_map(|host| host["name"].as_str().map(str::to_owned)).collect()
    }

    /// The migration that is under way.
    pub(super) fn unended(&self) -> Result<Option<Value>> {
        let list = self.ask(&["migration", "list"])?;
        let has_ended =
            |it: &Value| ["done", "rolled_back", "failed"].iter().any(|p| it["phase"] == *p);
        Ok(list["migrations"].as_array().into_iter().flatten().find(|it| !has_ended(it)).cloned())
    }

    /// The quiet guest leaves few pages to a post-copy, so their link is slowed down as it begins.
    fn prolong_post_copy(&mut self) -> Result<()> {
        let log = self.site.lab().log_path(&format!("agent-{}", self.name(Role::Home)));
        let mut log = File::open(log)?;
        log.seek(SeekFrom::End(0))?;
        let has_begun = || {
            let mut news = String::new();
            log.read_to_string(&mut news).is_ok() && news.contains("post-copy begins")
        };
        if self.migrates_until(has_begun)? {
            self.crawl()?;
        }
        Ok(())
    }

    /// Keeps a migration in its phase until the links are mended, with or without hold points.
    fn crawl(&mut self) -> Result<()> {
        let at = self.host(Role::Home);
        self.broken.crawling = Some(at);
        self.link(at).crawl()
    }

    /// Goes on without entries if no copy runs, or if a fault keeps the guest mute.
    pub(super) fn confirm(&self) {
        let began = Instant::now();
        let has_booted = self.notes.has_destroyed;
        let patience = if has_booted { MOMENT_WITHIN } else { CHECKPOINT_WITHIN };
        if !Copies::on(&self.consoles).running().is_empty()
            && !patience.wait().every_ms(50).sees(|| self.client.since(began).len() > 2)
        {
            self.tell("the guest confirms no entries");
        }
    }

    /// Whether a sign comes in the migration's first attempt; a retry may wait for long. The
    /// coordinator is asked seldom, because each question costs a process and a handshake.
    fn migrates_until(&self, mut has_come: impl FnMut() -> bool) -> Result<bool> {
        let began = Instant::now();
        while !Wait::within(Duration::from_secs(2)).every_ms(15).sees(&mut has_come) {
            if MOMENT_WITHIN.is_over(began) || self.unended()?.is_none_or(|it| is_retried(&it)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn reach(&mut self, wanted: Phase) -> Result<()> {
        // A delay prolongs a post-copy by itself. On a link that crawls too, the guest never stops.
        if wanted >= Phase::Switching && self.history.is_post_copy && self.broken.delay.is_none() {
            self.prolong_post_copy()?;
        }
        if wanted == Phase::Copying {
            // A migration is listed as copying before its target has a QEMU.
            let source = &self.consoles[self.host(Role::Home)];
            let before = source.sent_bytes()?;
            let flows = || source.sent_bytes().is_ok_and(|now| now > before + COPYING_BYTES);
            if self.migrates_until(flows)? && self.history.protection.is_none() {
                self.crawl()?;
            }
            return Ok(());
        }
        let mut phase = None;
        MOMENT_WITHIN.wait().every_ms(250).try_find(|| {
            let migration = self.unended()?.filter(|it| !is_retried(it));
            phase = migration.and_then(|it| Phase::deserialize(&it["phase"]).ok());
            anyhow::Ok(phase.is_none_or(|now| now >= wanted).then_some(()))
        })?;
        self.history.has_switched = phase == Some(Phase::PostCopy);
        Ok(())
    }

    pub(super) fn arm(&mut self, point: Point) -> Result<()> {
        let lab = self.site.lab();
        let daemon = match point.role() {
            hold::Role::Source | hold::Role::Primary => self.name(Role::Home),
            hold::Role::Target | hold::Role::Backup => self.name(Role::Peer),
            hold::Role::Coordinator => {
                if self.has_quorum() {
                    self.armed_seat = self.leader()?;
                }
                lab.seats()[usize::from(self.armed_seat) - 1].name()
            }
        };
        self.hold = None;
        self.hold =
            self.has_holds.then(|| lab.arm(&daemon, point)).transpose()?.map(|it| (point, it));
        Ok(())
    }

    /// Waits for the armed point. One that is not reached is disarmed.
    pub(super) fn held(&mut self, otherwise: Phase) -> Result<()> {
        let Some((point, hold)) = self.hold.take() else {
            return self.reach(if self.history.is_post_copy { Phase::PostCopy } else { otherwise });
        };
        if self.history.moves == 0 && self.history.protection.is_none() {
            return Ok(());
        }
        let is_listed = self.history.moves > 0 && point.occasion() != Occasion::LogWrite;
        let is_reached = if is_listed {
            self.migrates_until(|| hold.is_reached())?
        } else {
            CHECKPOINT_WITHIN.wait().every_ms(15).sees(|| hold.is_reached())
        };
        if !is_reached {
            self.tell(&format!("{point:?} is not reached"));
            return Ok(());
        }
        self.tell(&format!("held at {point:?}"));
        // A coordinator that is held answers no command, so a fault comes at once.
        let is_coordinator = point.role() == hold::Role::Coordinator;
        self.hold = Some((point, hold));
        if is_coordinator {
            self.step(Step::Fault(Fault::KillCoordinator))?;
            self.hold = None;
        }
        Ok(())
    }

    /// The problems that make `doctor` exit with another code than 0.
    pub(super) fn doctor(&self) -> Result<Vec<Problem>> {
        let mut outcome = self.ask(&["doctor"])?;
        if outcome["result_code"] == 0 {
            return Ok(Vec::new());
        }
        Ok(serde_json::from_value(outcome["problems"].take())?)
    }

    /// Runs the commands that the fixes name, and says how many there were.
    pub(super) fn follow(&mut self, problems: &[Problem]) -> Result<usize> {
        let mut count = 0;
        for problem in problems {
            self.watch_bystander();
            let bystander = self.bystander.filter(|_| problem.vm.as_deref() == Some(BYSTANDER));
            let consoles =
                if bystander.is_some() { self.bystander_consoles() } else { self.consoles.clone() };
            let running = Copies::on(&consoles).running();
            let name = |at: usize| consoles[at].name.as_str();
            let facts = Facts {
                hosts: (0..consoles.len()).map(name).collect(),
                runs_on: running.iter().copied().map(name).collect(),
                ran_last: name(bystander.map_or_else(|| self.ran_last(), |it| it.ran_last)),
                is_persistent: matches!(running[..], [at] if consoles[at].is_defined()),
                is_suspended: bystander.is_none() && self.notes.suspension.is_some(),
                has_changed_disks: bystander.is_none() && self.has_changed_disks,
            };
            let host = problem.host.as_deref().unwrap_or(facts.ran_last);
            for (host, command) in advice::commands(&problem.fix, host, &facts) {
                let at = facts.hosts.iter().position(|it| *it == host);
                let Some(at) = at.filter(|at| consoles[*at].has_power) else { break };
                let done = if problem.fix == format!("stop the agent of {host}, then: {command}") {
                    Outcome::of(self.recover_without_agent(at))
                } else {
                    Outcome::of(self.obey(at, &command))
                };
                let Problem { code, cause, .. } = problem;
                self.tell(&format!("advice on {code} ({cause}): {host}$ {command}: {done:?}"));
                count += 1;
            }
        }
        Ok(count)
    }

    fn obey(&mut self, at: usize, command: &str) -> Result<()> {
        let words: Vec<_> = command.split(' ').map(|word| word.trim_matches(['\'', '"'])).collect();
        let rest = words[1..].join(" ");
        match words[..] {
            ["virsh", verb, ..] => {
                if verb == "start" {
                    self.close_nbd();
                }
                self.consoles[at].virsh(&rest).map(drop)
            }
            ["rackferry", "protect" | "failover" | "recover", ..] => {
                self.history.is_forced |= words.contains(&"--force");
                self.cli(&format!("{rest} --detach"))
            }
            ["rackferry", "vm", "accept-spec", ..] => self.cli(&format!("{rest} --yes")),
            ["rackferry", verb, ..] => {
                self.history.is_promised &= verb != "unprotect";
                self.cli(&rest)
            }
            ["rackferry-agent", ..] => {
                let program = self.site.settings().programs.join(words[0]);
                let config = self.site.agent_config(&self.hosts[at].host);
                let yes = if words.contains(&"destroy") { "--yes" } else { "" };
                let line = format!("{program:?} --config {config:?} {rest} {yes}");
                self.consoles[at].shell(&line).map(drop)
            }
            ["systemctl", "start", "rackferry-agent"] => self.start_agent(at),
            ["systemctl", "restart", "rackferry-agent"] => self.restart_agent(at),
            ["systemctl", "restart", "libvirtd"] => self.kill_libvirt(at),
            ["systemctl", ..] => bail!("the lab has no such service"),
            _ => {
                let lab = self.site.lab().folder().display().to_string();
                let is_foreign =
                    |it: &&str| it.contains('/') && !it.starts_with(DISKS) && !it.starts_with(&lab);
                ensure!(!words.iter().any(is_foreign), "that file is not the lab's");
                self.consoles[at].program(&words).map(drop)
            }
        }
    }
}

fn is_retried(migration: &Value) -> bool {
    migration["attempt"].as_u64() > Some(1)
}
