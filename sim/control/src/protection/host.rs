//! A model of a host's QEMUs, disks and stream, and what clients see of its VM.

use rackferry_agent_core::protection::rollback::RollbackStage;
use rackferry_fleet::{
    Connection, HostName, MigrationId, Moment, RecoveryAnswer, RunState, Said, VmReport,
};
use rackferry_model::protection::{Duty, ProtectionMode, ReplicaOrigin};

use super::session::Session;
use crate::invariants::Violation;
use crate::solo::{self, VM_BYTES};

pub const VM: &str = "db";

#[derive(Default)]
pub struct Clients {
    pub answers: u64,
    /// Rises with each boot and failover.
    pub life: u32,
    /// The highest count that has left in this life.
    pub seen: u64,
    /// The QEMU of this life has died.
    pub has_crashed: bool,
}

#[derive(Default)]
pub struct Vm {
    pub is_dead: bool,
    pub has_lost_power: bool,
    pub is_paused: bool,
    /// An operator has paused it, so no agent resumes it.
    pub is_suspended: bool,
    /// Its devices differ from those that its backup was made for.
    pub has_other_devices: bool,
    /// When `virsh migrate` has brought it to its host.
    pub arrived: Option<Moment>,
    /// Its monitor does not answer. The guest runs on.
    pub is_hung: bool,
    pub life: u32,
    pub count: u64,
    /// The count up to which packets have left.
    pub sent: u64,
    /// If packets are held: the count up to which they may leave.
    pub released: Option<u64>,
}

/// The QEMU and the disks of a backup.
#[derive(Default)]
pub struct Standby {
    pub is_dead: bool,
    pub is_loaded: bool,
    /// The backup has learned that its primary's disks are newer than its checkpoint.
    pub is_outdated: bool,
    /// The life of the guest that its primary runs.
    pub life: u32,
    pub rollback: Option<RollbackStage>,
    /// The count that the block device had when the backup loaded.
    pub found: u64,
    pub checkpoint: Option<Disks>,
}

impl Standby {
    /// The guest's count in the last checkpoint.
    pub fn count(&self) -> u64 {
        self.checkpoint.map_or(0, |disks| disks.count)
    }
}

/// What an agent leaves to the next one.
#[derive(Clone, Copy)]
pub struct Note {
    pub session: MigrationId,
    pub is_backup: bool,
    pub is_handed_over: bool,
}

/// A usable copy of the VM's disks.
#[derive(Clone, Copy, Debug)]
pub struct Disks {
    pub session: MigrationId,
    pub at: Moment,
    pub count: u64,
}

pub struct Stream {
    pub connection: Connection,
    pub up: Vec<Said>,
    pub down: Option<Vec<Duty>>,
}

pub struct Host {
    pub name: HostName,
    pub has_agent: bool,
    pub has_device: bool,
    pub reaches_coordinator: bool,
    pub reaches_peers: bool,
    pub stream: Option<Stream>,
    /// None until this agent has received a list.
    pub duties: Option<Vec<Duty>>,
    pub vm: Option<Vm>,
    pub standby: Option<Standby>,
    pub note: Option<Note>,
    /// Part of the note.
    pub origin: Option<ReplicaOrigin>,
    pub session: Option<Session>,
    kept: Option<Disks>,
    /// It is fenced, and stays off until its recovery is over.
    pub is_off: bool,
    /// It has booted while a pair held the VM's autostart.
    pub missed_autostart: bool,
}

impl Vm {
    pub fn end_suspension(&mut self) {
        self.is_paused &= !std::mem::take(&mut self.is_suspended);
    }

    pub fn run_state(&self) -> RunState {
        match self {
            Self { is_dead: true, .. } => RunState::Dead,
            Self { is_hung: true, .. } => RunState::Unknown,
            Self { is_paused: true, .. } => RunState::Paused,
            _ => RunState::Running,
        }
    }
}

impl Clients {
    fn next_life(&mut self, count: u64) -> Vm {
        (self.life, self.seen, self.has_crashed) = (self.life + 1, count, false);
        Vm { life: self.life, count, sent: count, ..Vm::default() }
    }
}

impl Host {
    pub fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            has_agent: true,
            has_device: false,
            reaches_coordinator: true,
            reaches_peers: true,
            stream: None,
            duties: None,
            vm: None,
            standby: None,
            note: None,
            origin: None,
            session: None,
            kept: None,
            is_off: false,
            missed_autostart: false,
        }
    }

    pub fn repair(&mut self, now: Moment) {
        self.start_agent(now);
        self.reaches_coordinator = !self.is_off;
        self.reaches_peers = !self.is_off;
        self.vm.iter_mut().for_each(|vm| vm.is_hung = false);
    }

    pub fn start_agent(&mut self, now: Moment) {
        if !self.has_agent && !self.is_off {
            self.has_agent = true;
            self.session = self.note.map(|it| Session::new(it.session, it.is_backup, None, now));
            self.session.iter_mut().for_each(|it| it.recall(self.origin.clone()));
        }
    }

    /// The newest copy that the VM could boot from here, other than its own disks.
    pub fn copy(&self) -> Option<Disks> {
        match self.note {
            // A replaced primary that has not been removed yet.
            Some(Note { session, is_backup: false, .. }) if self.vm.is_some() => {
                Some(Disks { session, at: Moment(u64::MAX), count: 0 })
            }
            _ => self.standby.as_ref().and_then(|it| it.checkpoint).or(self.kept),
        }
    }

    pub fn start_copy(&mut self, session: MigrationId, clients: &mut Clients) -> RecoveryAnswer {
        if self.vm.as_ref().is_some_and(|vm| !vm.is_dead) {
            return RecoveryAnswer::Done;
        } else if self.note.is_some() {
            return RecoveryAnswer::Locked("it is still being removed".into());
        }
        let Some(kept) = self.kept.filter(|kept| kept.session >= session) else {
            return RecoveryAnswer::Refused("no copy".into());
        };
        self.vm = Some(clients.next_life(kept.count));
        RecoveryAnswer::Done
    }

    /// It has a duty, or has not learned yet that it has none.
    pub fn is_paired(&self) -> bool {
        self.session.is_some() || self.duties.as_ref().is_none_or(|all| !all.is_empty())
    }

    pub fn remove_leftover(&mut self) {
        self.vm.take_if(|_| self.note.is_none());
    }

    pub fn kill_agent(&mut self) {
        self.has_agent = false;
        self.stream = None;
        self.duties = None;
        self.session = None;
    }

    pub fn kill_qemus(&mut self, clients: &mut Clients) {
        if let Some(vm) = &mut self.vm {
            vm.is_dead = true;
            clients.has_crashed |= vm.life == clients.life;
        }
        self.standby.iter_mut().for_each(|standby| standby.is_dead = true);
    }

    pub fn cut_power(&mut self, clients: &mut Clients) {
        self.kill_agent();
        self.kill_qemus(clients);
        self.vm.iter_mut().for_each(|vm| vm.has_lost_power = true);
    }

    pub fn boot(&mut self, clients: &mut Clients) {
        self.vm = Some(clients.next_life(0));
        self.note = None;
    }

    /// Lets a primary continue alone, and gives it its autostart back.
    pub fn release(&mut self, clients: &mut Clients) {
        let (Some(_), Some(vm)) = (self.note.take(), &mut self.vm) else { return };
        vm.is_paused = vm.is_suspended;
        vm.released = None;
        if vm.is_dead && self.missed_autostart {
            *vm = clients.next_life(vm.count);
        }
    }

    /// Ends this pair's copy, and keeps its disks if they are whole.
    pub fn remove_copy(&mut self, session: MigrationId, now: Moment) {
        let Some(note) = self.note.take_if(|note| note.session == session) else { return };
        let disks = match note.is_backup {
            true => self.standby.take().and_then(|standby| standby.checkpoint),
            false => self.vm.take().map(|vm| Disks { session, at: now, count: vm.count }),
        };
        self.kept = disks.or(self.kept);
    }

    pub fn run_backup(
        &mut self,
        mode: ProtectionMode,
        clients: &mut Clients,
    ) -> Result<(), Violation> {
        self.note = None;
        let Some(standby) = self.standby.take() else { return Ok(()) };
        let count = standby.count();
        let may_lose = mode == ProtectionMode::Standby && clients.has_crashed;
        if count < clients.seen && !may_lose {
            let what = format!("{} resumes at {count}; clients saw {}", self.name, clients.seen);
            return Err(Violation { invariant: "no answer lost", what });
        }
        let is_dead = standby.is_dead || !standby.is_loaded;
        self.vm = Some(Vm { is_dead, ..clients.next_life(count) });
        Ok(())
    }

    /// The guest counts, whatever its agent does. Released packets leave during a pause, too.
    pub fn run(&mut self, clients: &mut Clients) -> Result<(), Violation> {
        let Some(vm) = self.vm.as_mut().filter(|vm| !vm.is_dead) else {
            return Ok(());
        };
        vm.count += u64::from(!vm.is_paused);
        let leaves = vm.released.unwrap_or(vm.count);
        if leaves > vm.sent {
            if vm.life != clients.life {
                let what = format!("{} sends after it was replaced", self.name);
                return Err(Violation { invariant: "one talker", what });
            }
            (vm.sent, clients.seen, clients.answers) = (leaves, leaves, clients.answers + 1);
        }
        Ok(())
    }

    pub fn report(&mut self, now: Moment) {
        self.session.iter_mut().zip(&self.duties).for_each(|(it, duties)| it.obey(duties));
        let replicas = self.session.iter().map(|session| session.report(now, self.has_device));
        self.say(Said::Replicas(replicas.collect()));
        self.send_list();
    }

    pub fn send_list(&mut self) {
        self.say(Said::Report { memory_free_bytes: 4 * VM_BYTES, vms: self.vms() });
    }

    fn say(&mut self, said: Said) {
        if let Some(stream) = &mut self.stream {
            stream.up.push(said);
        }
    }

    pub fn vms(&self) -> Vec<VmReport> {
        self.vm.iter().map(|vm| solo::vm_report(VM.into(), vm.run_state())).collect()
    }
}
