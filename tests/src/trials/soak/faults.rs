//! The faults, and their repair.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rackferry_test_support::{Wait, write_script};
use rustix::process::{Pid, Signal, kill_process};

use super::console::{Copies, lives};
use super::patience::Patience;
use super::step::{Fault, Mend, Role};
use super::{LINK, REST_WITHIN, Soak, VM};
use crate::lab::hold;
use crate::lab::link::{Delay, Link};
use crate::procs::shell;

const ROUND_TRIP: Duration = Duration::from_millis(200);
/// The other faults are repaired if a shutdown takes longer, because it may wait for that.
const SHUTDOWN_WITHIN: Wait = Wait::within(Duration::from_secs(5));
/// systemd kills a daemon that has not ended by then.
const ENDS_WITHIN: Patience = Patience::seconds(10);

/// What the episode has broken so far. Each host's console knows whether it has power.
#[derive(Debug, Default)]
pub struct Broken {
    pub is_cordoned: bool,
    /// The host whose link is slowed down, to prolong a copy or a post-copy.
    pub crawling: Option<usize>,
    frozen: BTreeSet<usize>,
    cut: BTreeSet<usize>,
    full: BTreeSet<usize>,
    pub delay: Option<Delay>,
}

impl Soak<'_> {
    /// Says whether the state of the site allowed the fault.
    pub(super) fn strike(&mut self, fault: Fault) -> Result<bool> {
        let at = self.host(match fault {
            Fault::KillAgent(role)
            | Fault::RestartAgent(role)
            | Fault::FreezeAgent(role)
            | Fault::KillLibvirt(role)
            | Fault::KillQemu(role)
            | Fault::CutLink(role)
            | Fault::Isolate(role)
            | Fault::Delay(role)
            | Fault::SlowStorage(role)
            | Fault::FullStorage(role)
            | Fault::CutPower(role)
            | Fault::Shutdown(role)
            | Fault::UpgradeAgent(role) => role,
            Fault::KillCoordinator | Fault::UpgradeCoordinator => Role::Third,
        });
        let (name, agent) = (self.consoles[at].name.clone(), self.agent(at));
        match fault {
            _ if !self.consoles[at].has_power => return Ok(false),
            Fault::KillAgent(_) if agent.is_some() => self.site.kill_agent(&name)?,
            Fault::RestartAgent(_) | Fault::UpgradeAgent(_) => self.restart_agent(at)?,
            Fault::FreezeAgent(_) if agent.is_some() && self.broken.frozen.insert(at) => {
                self.site.agent(&name)?.signal(Signal::STOP)?;
            }
            Fault::KillLibvirt(_) => self.kill_libvirt(at)?,
            Fault::KillQemu(_) => {
                self.join_before_a_crash();
                let Some(qemu) = self.consoles[at].qemu() else { return Ok(false) };
                signal(&[qemu], Signal::KILL);
                self.note_crash(at, Instant::now(), false);
            }
            Fault::KillCoordinator if self.has_quorum() => {
                // One that is held may not say that it leads.
                let is_held = |(point, hold): &(hold::Point, hold::Hold)| {
                    point.role() == hold::Role::Coordinator && hold.is_reached()
                };
                let is_held = self.hold.as_ref().is_some_and(is_held);
                let leader = if is_held { self.armed_seat } else { self.leader()? };
                self.site.kill_coordinator(leader)?;
            }
            Fault::CutLink(_) if self.broken.cut.insert(at) => self.link(at).cut()?,
            Fault::Isolate(_) if !self.consoles[at].is_isolated => {
                self.broken.cut.insert(at);
                self.consoles[at].is_isolated = true;
                self.link(at).isolate()?;
            }
            Fault::Delay(_) if self.broken.delay.is_none() => {
                self.broken.delay = Some(self.link(at).delay(ROUND_TRIP)?);
                return Ok(true);
            }
            Fault::SlowStorage(_) => return self.storage.slow_down(at),
            Fault::FullStorage(_) if self.broken.full.insert(at) => self.storage.fill(at)?,
            Fault::CutPower(_) => {
                self.join_before_a_crash();
                let had_qemu = self.consoles[at].qemu().is_some();
                self.excuse_bystander(at);
                let cut_at = self.power_off(at)?;
                if had_qemu || self.ran_last() == at {
                    self.note_crash(at, cut_at, false);
                }
            }
            Fault::Shutdown(_) => self.shut_down(at)?,
            Fault::UpgradeCoordinator => {
                self.site.use_programs(&self.programs);
                for id in self.site.coordinators().ids() {
                    self.site.restart_coordinator(id)?;
                }
            }
            _ => return Ok(false),
        }
        self.history.is_disturbed = true;
        Ok(true)
    }

    /// Enough coordinators run to answer commands.
    pub(super) fn has_quorum(&self) -> bool {
        self.site.coordinators().processes().count() * 2 > self.site.lab().seats().len()
    }

    pub(super) fn leader(&self) -> Result<u8> {
        match self.site.lab().seats() {
            [only] => Ok(only.id),
            _ => self.site.leader(),
        }
    }

    pub(super) fn link(&self, at: usize) -> Link {
        Link::of(self.site.lab(), &self.hosts[at].host)
    }

    /// The watchdog kills an agent that is frozen for long.
    fn agent(&self, at: usize) -> Option<Pid> {
        self.site.agent(&self.consoles[at].name).ok().map(|it| it.pid()).filter(|it| lives(*it))
    }

    pub(super) fn start_agent(&mut self, at: usize) -> Result<()> {
        self.broken.frozen.remove(&at);
        match self.agent(at) {
            Some(agent) => signal(&[agent], Signal::CONT),
            None => self.site.start_agent(&self.consoles[at].name)?,
        }
        Ok(())
    }

    pub(super) fn restart_agent(&mut self, at: usize) -> Result<()> {
        self.stop_agent(at)?;
        self.start_agent(at)
    }

    /// As systemd does it: an agent that does not end in time is killed.
    pub(super) fn stop_agent(&mut self, at: usize) -> Result<()> {
        if let Some(agent) = self.agent(at) {
            [Signal::TERM, Signal::CONT].into_iter().for_each(|it| signal(&[agent], it));
            if !ENDS_WITHIN.wait().every_ms(20).sees(|| !lives(agent)) {
                self.tell("the agent does not end, and is killed");
            }
        }
        self.site.kill_agent(&self.consoles[at].name)
    }

    pub(super) fn kill_libvirt(&mut self, at: usize) -> Result<()> {
        self.join_before_a_crash();
        self.hosts[at].kill_daemon();
        self.hosts[at].start_daemon()
    }

    /// A host has lost its QEMU. The guest must go on if it runs elsewhere, unless that host may
    /// have lent it pages and had no chance to finish.
    fn note_crash(&mut self, at: usize, moment: Instant, has_finished: bool) {
        let runs_elsewhere = Copies::on(&self.consoles).running().iter().any(|it| *it != at);
        let may_lend = self.history.is_post_copy && !has_finished;
        // The copy that runs elsewhere may be a primary that this one has replaced.
        let may_have_taken_over = self.history.protection.is_some() && self.has_run_on(at);
        if !runs_elsewhere || may_lend || may_have_taken_over {
            self.history.has_crashed = true;
            self.excuse_last_changes(moment);
        }
    }

    /// Whether one of the guest's last heartbeats came from this host.
    fn has_run_on(&self, at: usize) -> bool {
        let heartbeats = self.site.lab().heartbeats();
        let log = heartbeats.log(VM);
        log.beats().iter().rev().take(10).any(|it| heartbeats.host(*it) == self.consoles[at].name)
    }

    /// Returns the moment at which the host's processes have stopped.
    pub(super) fn power_off(&mut self, at: usize) -> Result<Instant> {
        let namespace = Path::new(&self.hosts[at].host.namespace);
        let listed = shell(r#"ip netns pids "$0""#, &[namespace])?;
        let pids: Vec<_> =
            listed.lines().filter_map(|it| Pid::from_raw(it.parse().ok()?)).collect();
        // No process of the host may see another one end, or its storage fail.
        signal(&pids, Signal::STOP);
        let cut_at = Instant::now();
        self.storage.speed_up()?;
        self.storage.cut_power(at)?;
        signal(&pids, Signal::KILL);
        // Some may have begun since the list was made.
        shell(r#"ip netns pids "$0" | xargs -r kill -KILL 2>/dev/null || true"#, &[namespace])?;
        self.site.kill_agent(&self.consoles[at].name)?;
        self.hosts[at].kill_daemon();
        self.consoles[at].has_power = false;
        self.notes.nbd.take_if(|it| *it == at);
        Ok(cut_at)
    }

    /// Stops the agent, the QEMU and libvirt in the order of their units.
    fn shut_down(&mut self, at: usize) -> Result<()> {
        self.join_before_a_crash();
        self.close_nbd();
        self.excuse_bystander(at);
        let began = Instant::now();
        // libvirt ends the QEMU of an incoming migration with its agent.
        let (agent, had_qemu) = (self.agent(at), self.consoles[at].qemu().is_some());
        if let Some(agent) = agent {
            let systemctl = self.site.lab().folder().join("systemctl");
            write_script(&systemctl, "echo stopping; exit 1");
            let cover = r#"nsenter --mount --target "$0" mount --bind "$1" "$(which systemctl)""#;
            shell(cover, &[Path::new(&agent.to_string()), &systemctl])?;
            [Signal::TERM, Signal::CONT].into_iter().for_each(|it| signal(&[agent], it));
            if !SHUTDOWN_WITHIN.sees(|| !lives(agent)) {
                self.tell("the shutdown waits");
                self.mend_all_but(Some(at))?;
                REST_WITHIN.wait().try_until("the shutdown ends", || Ok(!lives(agent)))?;
            }
        }
        let qemu = self.consoles[at].qemu();
        if let Some(qemu) = qemu {
            signal(&[qemu], Signal::TERM);
            if !SHUTDOWN_WITHIN.every_ms(20).sees(|| !lives(qemu)) {
                self.tell("its QEMU does not end, and is killed with the power");
            }
        }
        if had_qemu || qemu.is_some() {
            self.note_crash(at, began, agent.is_some());
        }
        self.excuse_bystander(at);
        self.hosts[at].stop_daemon()?;
        self.storage.speed_up()?;
        self.storage.flush(at)?;
        self.power_off(at).map(drop)
    }

    pub(super) fn mend(&mut self, mend: Mend) -> Result<()> {
        match mend {
            Mend::Hold => self.hold = None,
            Mend::Cuts => {
                for at in std::mem::take(&mut self.broken.cut) {
                    self.link(at).heal()?;
                    self.consoles[at].is_isolated = false;
                }
            }
            Mend::Links => {
                self.broken.delay = None;
                if let Some(at) = self.broken.crawling.take() {
                    self.link(at).shape(LINK)?;
                }
                self.mend(Mend::Cuts)?;
            }
            Mend::Storage => {
                self.storage.speed_up()?;
                let (powered, others) = (self.broken.full.iter().copied())
                    .partition::<BTreeSet<_>, _>(|at| self.consoles[*at].has_power);
                powered.into_iter().try_for_each(|at| self.storage.make_room(at))?;
                self.broken.full = others;
            }
            Mend::Coordinator => self.site.start_coordinators()?,
            Mend::Host(role) => {
                let at = self.host(role);
                if !self.consoles[at].has_power {
                    self.storage.restore_power(at)?;
                    self.hosts[at].boot_again()?;
                    self.consoles[at].has_power = true;
                }
                // systemd restarts a libvirt that has crashed, as 9.0 can when a domain is destroyed
                // during its migration.
                self.hosts[at].start_daemon()?;
                self.start_agent(at)?;
            }
        }
        Ok(())
    }

    fn mend_all_but(&mut self, spared: Option<usize>) -> Result<()> {
        let mut roles = vec![Role::Home, Role::Peer, Role::Third];
        roles.retain(|role| Some(self.host(*role)) != spared);
        let first = [Mend::Hold, Mend::Links, Mend::Storage, Mend::Coordinator].into_iter();
        // A host without power has kept its storage full.
        let mut all = first.chain(roles.into_iter().map(Mend::Host)).chain([Mend::Storage]);
        all.try_for_each(|mend| self.mend(mend))
    }

    /// Ends all faults, and waits until the daemons have found each other.
    pub(super) fn repair(&mut self) -> Result<()> {
        self.mend_all_but(None)?;
        self.join();
        self.close_nbd();
        let connected = REST_WITHIN.wait().retry(|| {
            // systemd restarts an agent that has ended by itself, as one does on full storage.
            (0..self.hosts.len()).try_for_each(|at| self.start_agent(at))?;
            let connected = self.connected();
            ensure!(connected.len() == self.hosts.len(), "only {connected:?} are connected");
            Ok(())
        });
        connected.context("the agents do not connect")?;
        if std::mem::take(&mut self.broken.is_cordoned) {
            self.site.cli_patient(&["uncordon", "a", "b", "c"])?;
        }
        Ok(())
    }
}

/// A process may have ended by itself meanwhile.
fn signal(pids: &[Pid], signal: Signal) {
    pids.iter().for_each(|pid| _ = kill_process(*pid, signal));
}
