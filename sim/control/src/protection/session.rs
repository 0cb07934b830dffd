//! The shell of the production primary and backup: their effects, on a modelled host.
//!
//! A function that carries out an effect returns `None` while the effect is under way.

use rackferry_agent_core::protection::backup::{self, Backup};
use rackferry_agent_core::protection::primary::{self, Ending, Findings, Monitor, Primary};
use rackferry_agent_core::protection::{
    Report, Wanted, checkpoints, is_of_backup, origin, rollback,
};
use rackferry_fleet::{HostName, MigrationId, Moment};
use rackferry_model::protection::{Duty, ReplicaOrigin, ReplicaReport, ReplicaState, ReplicaTask};

use super::World;
use super::device::Writes;
use super::host::{Disks, Host, Note, Standby, VM, Vm};
use crate::invariants::Violation;

/// A primary gives up after so long without a checkpoint.
const GIVES_UP_NS: u64 = 10_000_000_000;
/// Effects of one agent in one step, at most.
const EFFECTS: u64 = 4;

enum Role {
    Primary(Primary),
    Backup(Backup),
}

/// Lost with its agent.
pub struct Session {
    role: Role,
    pair: Pair,
}

struct Pair {
    id: MigrationId,
    /// None after the agent's restart.
    peer: Option<HostName>,
    origin: Option<ReplicaOrigin>,
    wanted: Wanted,
    report: Report,
    checkpointed: Moment,
    /// When a primary has last waited for the end of a suspension, which has no time limit.
    awaited: Moment,
    /// The next effect of a primary that has seeded its backup.
    checkpoints: Option<checkpoints::Effect>,
    /// What a primary has last found when it examined its VM.
    findings: Option<Findings>,
    writes: Writes,
}

impl Session {
    pub fn new(id: MigrationId, is_backup: bool, duty: Option<&Duty>, now: Moment) -> Self {
        let role = match is_backup {
            true => Role::Backup(Backup::new(duty.map(|duty| duty.task))),
            false => Role::Primary(Primary::new(id, duty.is_some())),
        };
        let pair = Pair {
            id,
            peer: duty.map(|duty| duty.peer.host.clone()),
            origin: duty.and_then(origin),
            wanted: Wanted::before_first_list(is_backup),
            report: Report::new(ReplicaState::Seeding, ""),
            checkpointed: now,
            awaited: now,
            checkpoints: None,
            findings: None,
            writes: Writes::new(),
        };
        Self { role, pair }
    }

    pub fn report(&self, now: Moment, has_devices: bool) -> ReplicaReport {
        ReplicaReport {
            vm: VM.into(),
            session: self.pair.id,
            state: self.pair.report.state,
            has_devices,
            origin: self.pair.origin.clone(),
            reason: self.pair.report.reason.clone(),
            cause: self.pair.report.cause,
            age_ms: now.since(self.pair.checkpointed) / 1_000_000,
            figures: Default::default(),
        }
    }

    pub fn findings(&self) -> Option<Findings> {
        self.pair.findings
    }

    pub fn wanted(&self) -> Wanted {
        self.pair.wanted
    }

    pub fn checkpointed(&self) -> Moment {
        self.pair.checkpointed
    }

    pub fn recall(&mut self, origin: Option<ReplicaOrigin>) {
        self.pair.origin = origin;
    }

    /// An agent takes a list in before it reports again.
    pub fn obey(&mut self, duties: &[Duty]) {
        self.pair.wanted = Wanted::of(duties, &VM.into(), self.pair.id);
        self.pair.wanted.mark(&mut self.pair.origin);
    }

    fn stands_by(&self, id: MigrationId) -> bool {
        self.pair.id == id
            && matches!(&self.role, Role::Backup(it) if it.effect() == backup::Effect::StandBy)
    }
}

impl Pair {
    fn publish(&mut self, report: Option<Report>) {
        if let Some(report) = report {
            self.report = report;
        }
    }
}

impl World<'_> {
    /// An agent carries out some effects, or none, so that faults strike between any two.
    pub(super) fn run_agent(&mut self, at: usize) -> Result<(), Violation> {
        for _ in 0..self.dice.between(0, EFFECTS) {
            let host = &mut self.hosts[at];
            host.missed_autostart &= host.note.is_some();
            let start =
                |it: &Duty| Session::new(it.session, is_of_backup(it.task), Some(it), self.now);
            let mut session =
                host.session.take().or_else(|| host.duties.as_ref()?.first().map(start));
            session.iter_mut().zip(&host.duties).for_each(|(it, duties)| it.obey(duties));
            let Some(Session { mut role, mut pair }) = session else { break };
            let is_over = match &mut role {
                Role::Primary(primary) => {
                    if let Some(event) = self.as_primary(at, primary.effect(), &mut pair) {
                        self.trace.say(self.now.0, || format!("host {at}: {primary:?}: {event:?}"));
                        pair.publish(primary.handle(event));
                    }
                    primary.effect() == primary::Effect::Exit
                }
                Role::Backup(backup) => {
                    if let Some(event) = self.as_backup(at, backup.effect(), &mut pair)? {
                        self.trace.say(self.now.0, || format!("host {at}: {backup:?}: {event:?}"));
                        pair.publish(backup.handle(event));
                    }
                    backup.effect() == backup::Effect::Exit
                }
            };
            self.hosts[at].session = (!is_over).then_some(Session { role, pair });
        }
        Ok(())
    }

    fn as_primary(
        &mut self,
        at: usize,
        effect: primary::Effect,
        pair: &mut Pair,
    ) -> Option<primary::Event> {
        use primary::{Effect, Event};
        let host = &mut self.hosts[at];
        let is_dead = host.vm.as_ref().is_none_or(|vm| vm.is_dead);
        let is_hung = !is_dead && host.vm.as_ref().is_some_and(|vm| vm.is_hung);
        let is_suspended = host.vm.as_ref().is_some_and(|vm| vm.is_suspended);
        match effect {
            _ if effect.is_interrupted_by(pair.id, pair.wanted) => {
                return Some(Event::Interrupted(pair.wanted));
            }
            Effect::Replicate => {
                let is_sending = pair.checkpoints != Some(checkpoints::Effect::StayPaused);
                if is_suspended {
                    pair.awaited = self.now;
                }
                let is_late = self.now.since(pair.checkpointed.max(pair.awaited)) > GIVES_UP_NS;
                let is_changed = pair.checkpoints.is_some()
                    && host.vm.as_ref().is_some_and(|vm| vm.has_other_devices);
                let is_stuck = is_suspended && pair.wanted.task == Some(ReplicaTask::HandOver);
                let has_rebooted = pair.checkpoints.is_some() && host.note.is_none();
                if is_dead
                    || has_rebooted
                    || is_sending && (is_late || is_hung || is_changed || is_stuck)
                {
                    return Some(Event::ReplicationFailed("no checkpoint".into()));
                }
                self.replicate(at, pair);
                return None;
            }
            Effect::Examine => {
                pair.origin.take_if(|_| host.note.is_none());
                let ending = |vm: &Vm| Ending {
                    is_inherited: pair.peer.is_none(),
                    was_mute: vm.released.is_some(),
                    has_host_booted: vm.has_lost_power,
                };
                let is_outrun =
                    is_dead && host.vm.as_ref().map(ending).is_some_and(Ending::is_outrun);
                pair.findings = Some(Findings {
                    vm: host.vm.as_ref().map(Vm::run_state),
                    monitor: if is_dead || is_hung { Monitor::Silent } else { Monitor::Healthy },
                    note: match host.note {
                        None => primary::Note::Absent,
                        Some(note) if note.is_handed_over => primary::Note::HandedOver,
                        Some(_) if is_outrun => primary::Note::Outrun,
                        Some(_) => primary::Note::Paired,
                    },
                });
                return pair.findings.map(Event::Examined);
            }
            Effect::EndPause => {
                host.vm.iter_mut().for_each(|vm| vm.is_paused &= is_hung || is_suspended)
            }
            Effect::Release if is_hung => return None,
            Effect::Release => host.release(&mut self.clients),
            Effect::Remove => host.remove_copy(pair.id, self.now),
            Effect::SendList => host.send_list(),
            Effect::Sleep => {}
            Effect::AwaitWithdrawal | Effect::Exit => return None,
        }
        Some(Event::Done)
    }

    fn replicate(&mut self, at: usize, pair: &mut Pair) -> Option<()> {
        use checkpoints::Effect;
        let Some(mut effect) = pair.checkpoints else { return self.seed(at, pair) };
        let vm = self.hosts[at].vm.as_mut()?;
        let count = vm.count;
        match effect {
            Effect::CatchUp | Effect::Checkpoint | Effect::HandOver if vm.is_suspended => {
                return None;
            }
            Effect::CatchUp | Effect::Checkpoint => {
                // A fault may strike while the VM is paused for the checkpoint.
                vm.is_paused = self.dice.chance(100);
                if vm.is_paused {
                    return None;
                }
                self.send_checkpoint(at, pair, count)?;
                let vm = self.hosts[at].vm.as_mut()?;
                vm.released = vm.released.and(Some(count));
            }
            Effect::HoldPackets => vm.released = Some(count),
            Effect::HandOver => {
                vm.is_paused = true;
                self.send_checkpoint(at, pair, count)?;
                self.hosts[at].note.as_mut()?.is_handed_over = true;
            }
            Effect::RunEpoch | Effect::StayPaused => {}
        }
        pair.publish(effect.advance(self.mode, pair.wanted.task));
        pair.checkpoints = Some(effect);
        Some(())
    }

    fn seed(&mut self, at: usize, pair: &mut Pair) -> Option<()> {
        let note = Note { session: pair.id, is_backup: false, is_handed_over: false };
        let life = self.hosts[at].vm.as_ref()?.life;
        let peer = self.reach_backup(at, pair).filter(|peer| peer.vm.is_none())?;
        peer.note = Some(Note { is_backup: true, ..note });
        peer.standby = Some(Standby { life, ..Standby::default() });
        peer.origin = peer.session.as_ref()?.pair.origin.clone();
        self.hosts[at].origin.clone_from(&pair.origin);
        self.hosts[at].note = Some(note);
        self.hosts[at].vm.as_mut()?.has_other_devices = false;
        pair.checkpoints = Some(checkpoints::Effect::default());
        Some(())
    }

    /// The checkpoint may be lost, or only its confirmation.
    fn send_checkpoint(&mut self, at: usize, pair: &mut Pair, count: u64) -> Option<()> {
        let now = self.now;
        let peer = self.reach_backup(at, pair)?;
        let standby = peer.standby.as_mut().filter(|standby| !standby.is_dead)?;
        standby.checkpoint = Some(Disks { session: pair.id, at: now, count });
        let backup = &mut peer.session.as_mut()?.pair;
        backup.report.state = ReplicaState::Ready;
        backup.checkpointed = now;
        self.dice.chance(800).then(|| pair.checkpointed = now)
    }

    fn reach_backup(&mut self, at: usize, pair: &Pair) -> Option<&mut Host> {
        let is_sent = self.hosts[at].reaches_peers && self.dice.chance(800);
        let peer = self.hosts.iter_mut().find(|host| Some(&host.name) == pair.peer.as_ref())?;
        (is_sent && peer.reaches_peers && peer.session.as_ref()?.stands_by(pair.id)).then_some(peer)
    }

    fn as_backup(
        &mut self,
        at: usize,
        effect: backup::Effect,
        pair: &mut Pair,
    ) -> Result<Option<backup::Event>, Violation> {
        use backup::{Effect, Event};
        let are_disks_ready = match effect {
            Effect::Run(_) => {
                self.hosts[at].origin.clone_from(&pair.origin);
                self.roll_back(at, &mut pair.writes, pair.wanted)? && self.swap(at, pair.id)
            }
            Effect::Remove => {
                self.finish_rollback(at, &mut pair.writes, pair.wanted.task.is_some())
            }
            _ => true,
        };
        if !are_disks_ready {
            return Ok(None);
        }
        let found = self.device.as_ref().map_or(0, |device| device.count);
        let host = &mut self.hosts[at];
        let event = match (effect, &mut host.standby) {
            _ if effect.is_interrupted_by(pair.wanted.task) => Event::Interrupted(pair.wanted),
            (Effect::StandBy | Effect::Load | Effect::Watch, Some(it)) if it.is_dead => {
                Event::Failed("its QEMU died".into())
            }
            (Effect::Examine, standby) => Event::Examined {
                is_loaded: standby.as_ref().is_some_and(|it| it.is_loaded && !it.is_dead),
            },
            (Effect::Load, Some(it)) if it.is_outdated => Event::Failed("it is outdated".into()),
            (Effect::Load, Some(standby)) if standby.checkpoint.is_some() => {
                match rollback::at_load(pair.wanted.device_writer) {
                    Err(why) if host.has_device => Event::Failed(why.to_string()),
                    stage => {
                        (standby.is_loaded, standby.rollback) = (true, stage.unwrap_or_default());
                        standby.found = found;
                        Event::Done
                    }
                }
            }
            (Effect::Load, _) => Event::Failed("no checkpoint".into()),
            (Effect::Run(_), _) => {
                host.run_backup(self.mode, &mut self.clients)?;
                Event::Done
            }
            (Effect::Remove, _) => {
                host.remove_copy(pair.id, self.now);
                Event::Done
            }
            _ => return Ok(None),
        };
        Ok(Some(event))
    }
}
