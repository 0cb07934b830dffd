//! A model of a host with a primary or a backup, and what clients see of it.

use rackferry_fleet::{
    BootId, Connection, Hello, HostName, MigrationId, Moment, RecoveryAnswer, RunState, Said,
    VmReport,
};
use rackferry_model::protection::ReplicaState::{
    self, Died, Done, Failed, HandedOver, Loaded, Ready, Seeding,
};
use rackferry_model::protection::ReplicaTask::{HandOver, Load, Remove, Replicate, Run, StandBy};
use rackferry_model::protection::{Duty, ProtectionMode, ReplicaReport};

use crate::dice::Dice;
use crate::invariants::Violation;

pub const VM: &str = "db";
const MEMORY: u64 = 1 << 30;
/// A primary gives up after so long without a checkpoint.
const GIVES_UP_NS: u64 = 10_000_000_000;

#[derive(Default)]
pub struct Clients {
    pub answers: u64,
    /// Rises with each boot and failover.
    life: u32,
    /// The highest count that has left in this life.
    seen: u64,
    /// The QEMU of this life has died.
    has_crashed: bool,
}

#[derive(Default)]
pub struct Vm {
    pub is_dead: bool,
    is_paused: bool,
    life: u32,
    count: u64,
    /// The count up to which packets have left.
    sent: u64,
    /// If packets are held: the count up to which they may leave.
    released: Option<u64>,
}

struct Replica {
    duty: Duty,
    state: ReplicaState,
    checkpoint: Option<u64>,
    checkpointed: Moment,
    /// Of a backup: what its disks have. That outlives its agent and its QEMU.
    disks: Option<Disks>,
}

/// A usable copy of the VM's disks.
#[derive(Clone, Copy, Debug)]
pub struct Disks {
    pub session: MigrationId,
    pub at: Moment,
    count: u64,
}

pub struct Stream {
    pub connection: Connection,
    pub up: Vec<Said>,
    pub down: Option<Vec<Duty>>,
}

pub struct Host {
    pub name: HostName,
    pub has_agent: bool,
    pub reaches_coordinator: bool,
    pub reaches_peers: bool,
    pub stream: Option<Stream>,
    /// None until this agent has received a list.
    pub duties: Option<Vec<Duty>>,
    pub vm: Option<Vm>,
    replica: Option<Replica>,
    kept: Option<Disks>,
    /// It is fenced, and stays off until its recovery is over.
    pub is_off: bool,
    /// It has booted while a pair held the VM's autostart.
    pub missed_autostart: bool,
}

impl Clients {
    fn next_life(&mut self, count: u64) -> Vm {
        (self.life, self.seen, self.has_crashed) = (self.life + 1, count, false);
        Vm { life: self.life, count, sent: count, ..Vm::default() }
    }
}

impl Replica {
    fn is_primary(&self) -> bool {
        matches!(self.duty.task, Replicate | HandOver | Remove)
    }
}

impl Host {
    pub fn new(name: &str) -> Self {
        let (stream, duties, vm, replica) = Default::default();
        let [has_agent, reaches_coordinator, reaches_peers] = [true; 3];
        Self {
            name: name.into(),
            has_agent,
            reaches_coordinator,
            reaches_peers,
            stream,
            duties,
            vm,
            replica,
            kept: None,
            is_off: false,
            missed_autostart: false,
        }
    }

    pub fn repair(&mut self) {
        [self.has_agent, self.reaches_coordinator, self.reaches_peers] = [!self.is_off; 3];
    }

    /// The newest copy that the VM could boot from here, other than its own disks.
    pub fn copy(&self) -> Option<Disks> {
        match &self.replica {
            // A replaced primary that has not been removed yet.
            Some(it) if it.is_primary() && self.vm.is_some() => {
                Some(Disks { session: it.duty.session, at: Moment(u64::MAX), count: 0 })
            }
            replica => replica.as_ref().and_then(|it| it.disks).or(self.kept),
        }
    }

    pub fn start_copy(&mut self, session: MigrationId, clients: &mut Clients) -> RecoveryAnswer {
        if self.vm.as_ref().is_some_and(|vm| !vm.is_dead) {
            return RecoveryAnswer::Done;
        } else if self.replica.is_some() {
            return RecoveryAnswer::Unknown("it is still being removed".into());
        }
        let Some(kept) = self.kept.filter(|kept| kept.session >= session) else {
            return RecoveryAnswer::Refused("no copy".into());
        };
        self.vm = Some(clients.next_life(kept.count));
        RecoveryAnswer::Done
    }

    /// It has a duty, or has not learned yet that it has none.
    pub fn is_paired(&self) -> bool {
        self.replica.is_some() || self.duties.as_ref().is_none_or(|all| !all.is_empty())
    }

    pub fn remove_leftover(&mut self) {
        self.vm.take_if(|_| self.replica.as_ref().is_none_or(|it| it.state == Done));
    }

    pub fn kill_agent(&mut self) {
        (self.has_agent, self.stream, self.duties) = (false, None, None);
        if let Some(replica) = self.replica.as_mut().filter(|it| !matches!(it.state, Loaded | Done))
        {
            (replica.state, replica.checkpoint) = (Failed, None);
        }
    }

    pub fn kill_qemus(&mut self, clients: &mut Clients) {
        if let Some(vm) = &mut self.vm {
            vm.is_dead = true;
            clients.has_crashed |= vm.life == clients.life;
        } else if let Some(backup) = self.replica.as_mut().filter(|it| it.state != Done) {
            (backup.state, backup.checkpoint) = (Failed, None);
        }
    }

    pub fn boot(&mut self, clients: &mut Clients) {
        self.vm = Some(clients.next_life(0));
        self.replica.iter_mut().filter(|it| it.is_primary()).for_each(|it| it.state = Failed);
    }

    pub fn obey(&mut self, now: Moment, clients: &mut Clients) -> Result<(), Violation> {
        let Some(duty) = self.duties.as_ref().map(|all| all.first()) else { return Ok(()) };
        let is_removed = duty.is_some_and(|duty| duty.task == Remove);
        // Only a primary knows its disks.
        let knows_disks = self.replica.as_ref().is_some_and(Replica::is_primary);
        let is_over = |it: &mut Replica| {
            duty.is_none_or(|duty| duty.session != it.duty.session) || is_removed && !knows_disks
        };
        if let Some(ended) = self.replica.take_if(is_over) {
            self.kept = ended.disks.or(self.kept);
            if let Some(vm) = self.vm.as_mut().filter(|_| !is_removed) {
                (vm.is_paused, vm.released) = (false, None);
                if ended.is_primary() && vm.is_dead && self.missed_autostart {
                    *vm = clients.next_life(vm.count);
                }
            }
        }
        self.missed_autostart &= self.replica.is_some();
        let Some(duty) = duty else { return Ok(()) };
        let new = || Replica {
            duty: duty.clone(),
            state: Seeding,
            checkpoint: None,
            checkpointed: now,
            disks: None,
        };
        let replica = self.replica.get_or_insert_with(new);
        replica.duty.task = duty.task;
        match (duty.task, replica.state) {
            (_, Done) => {}
            (Remove, _) => {
                let disks = |vm: Vm| Disks { session: duty.session, at: now, count: vm.count };
                self.kept = self.vm.take_if(|_| knows_disks).map(disks).or(self.kept);
                replica.state = Done;
            }
            (Load, Ready) => replica.state = Loaded,
            (Load, Seeding) => replica.state = Failed,
            (Run, _) => {
                let may_lose = duty.mode == ProtectionMode::Standby && clients.has_crashed;
                if let Some(count) =
                    replica.checkpoint.filter(|count| *count < clients.seen && !may_lose)
                {
                    let what =
                        format!("{} resumes at {count}; clients saw {}", self.name, clients.seen);
                    return Err(Violation { invariant: "no answer lost", what });
                }
                let vm = clients.next_life(replica.checkpoint.unwrap_or(0));
                replica.disks = None;
                (self.vm, replica.state) =
                    (Some(Vm { is_dead: replica.state != Loaded, ..vm }), Done);
            }
            _ => {}
        }
        Ok(())
    }

    /// The guest counts, whatever its agent does.
    pub fn run(&mut self, clients: &mut Clients) -> Result<(), Violation> {
        let Some(vm) = self.vm.as_mut().filter(|vm| !vm.is_dead && !vm.is_paused) else {
            return Ok(());
        };
        vm.count += 1;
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
        let is_dead = self.vm.as_ref().is_some_and(|vm| vm.is_dead);
        let replica = self.replica.iter().map(|it| ReplicaReport {
            vm: it.duty.vm.clone(),
            session: it.duty.session,
            state: if it.is_primary() && is_dead && it.state != Done { Died } else { it.state },
            reason: String::new(),
            age_ms: now.since(it.checkpointed) / 1_000_000,
            figures: Default::default(),
        });
        let report = Said::Report { memory_free_bytes: 4 * MEMORY, vms: self.vms() };
        if let Some(stream) = &mut self.stream {
            stream.up.extend([Said::Replicas(replica.collect()), report]);
        }
    }

    pub fn hello(&self) -> Hello {
        Hello {
            host: self.name.clone(),
            rack: self.name.as_str().into(),
            page_addr: String::new(),
            memory_bytes: 8 * MEMORY,
            agent_version: String::new(),
            boot: BootId::new("boot"),
            installation: None,
            vms: self.vms(),
        }
    }

    fn vms(&self) -> Vec<VmReport> {
        let report = |vm: &Vm| VmReport {
            name: VM.into(),
            memory_bytes: MEMORY,
            run_state: match vm {
                Vm { is_dead: true, .. } => RunState::Dead,
                Vm { is_paused: true, .. } => RunState::Paused,
                _ => RunState::Running,
            },
            migration: None,
            qemu_version: String::new(),
            machine_type: String::new(),
            spec_toml: "spec".into(),
            copied_disk_bytes: 0,
            may_have_run: true,
            destroyed: false,
            powered_off: false,
            cpu_properties: [].into(),
            devices: Default::default(),
            migrating_devices: 0,
            uuid: None,
            moves_paused: false,
        };
        self.vm.iter().map(report).collect()
    }
}

/// One epoch of a primary. Its checkpoint may be lost, or only the confirmation.
pub fn replicate(hosts: &mut [Host], at: usize, now: Moment, dice: &mut Dice) {
    let is_active = |it: &&mut Replica| matches!(it.state, Seeding | Ready);
    let peer = hosts[at].replica.as_ref().map(|it| &it.duty.peer.host);
    let peer = hosts.iter().position(|host| Some(&host.name) == peer).unwrap_or(at);
    let Ok([near, far]) = hosts.get_disjoint_mut([at, peer]) else { return };
    let primary = near.replica.as_mut().filter(is_active).filter(|it| it.is_primary());
    let (Some(primary), Some(vm @ Vm { is_dead: false, .. })) = (primary, &mut near.vm) else {
        return;
    };
    if now.since(primary.checkpointed) > GIVES_UP_NS {
        primary.state = Failed;
        return;
    }
    let arrives = near.reaches_peers && far.reaches_peers && dice.chance(800);
    let listens = |it: &&mut Replica| {
        arrives && it.duty.session == primary.duty.session && it.duty.task == StandBy
    };
    let Some(backup) = far.replica.as_mut().filter(is_active).filter(listens) else { return };
    (backup.state, backup.checkpoint, backup.checkpointed) = (Ready, Some(vm.count), now);
    backup.disks = Some(Disks { session: backup.duty.session, at: now, count: vm.count });
    if dice.chance(200) {
        return;
    }
    primary.checkpointed = now;
    vm.released = (primary.duty.mode == ProtectionMode::Full).then_some(vm.count);
    // The first checkpoint comes before the gate.
    if primary.checkpoint.replace(vm.count).is_some() {
        vm.is_paused = primary.duty.task == HandOver;
        primary.state = if vm.is_paused { HandedOver } else { Ready };
    }
}
