//! Worlds in which the VM's disk is a block device that all hosts share. In some of them the VM
//! also has a shared file, whose swap is one step.

use rackferry_agent_core::protection::Wanted;
use rackferry_agent_core::protection::rollback::{
    self, Compared, Facts, Files, LastLook, RollbackStage, Seals, Verdict, Write,
};
use rackferry_fleet::{RecoveryAnswer, RecoveryStep, SavedDefinition};

use super::World;
use super::host::{Clients, Host, Standby, VM};
use crate::invariants::Violation;

#[derive(Default)]
pub struct Device {
    /// The count that the guest has last written.
    pub count: u64,
    /// The device is rolled back in part.
    is_torn: bool,
    is_sealed: bool,
    /// The count in the VM's shared file, if it has one.
    file: Option<u64>,
}

impl Device {
    pub fn new(is_mixed: bool) -> Self {
        Self { file: is_mixed.then_some(0), ..Self::default() }
    }

    /// The agent ignores the seals of a VM that could run from a file.
    fn seals(&self) -> Seals {
        if self.file.is_some() { Seals::Unknown } else { Seals::of(&[self.is_sealed]) }
    }

    /// What a backup finds that has just planned its rollback.
    fn last_look(&self, standby: &Standby) -> LastLook {
        let compared = Compared {
            differs_from_copy: self.count != standby.count(),
            has_new_plan: self.count != standby.found,
            has_changed_since_plan: false,
        };
        LastLook { seals: Seals::of(&[self.is_sealed]), devices: vec![compared] }
    }

    /// A boot since the backup's seeding has revoked its copy of the file, or it has given way.
    fn files(&self, standby: &Standby, clients: &Clients) -> Files {
        match self.file {
            None => Files::None,
            Some(_) if standby.life == clients.life && !standby.is_outdated => Files::Copied,
            Some(_) => Files::Lost(0),
        }
    }

    fn write_file(&mut self, count: u64) {
        self.file = self.file.and(Some(count));
    }
}

/// The writes of a rollback that are left, the next one last. They are lost with the agent.
pub type Writes = Vec<Write>;

impl World<'_> {
    /// Each running guest writes its count.
    pub(super) fn write_device(&mut self) -> Result<(), Violation> {
        let Some(device) = &mut self.device else { return Ok(()) };
        let is_whole = !device.is_torn && device.file.is_none_or(|file| file == device.count);
        if !is_whole && !device.is_sealed {
            let what = format!("the device has {}, the file {:?}", device.count, device.file);
            return Err(Violation { invariant: "disks of one moment, or sealed", what });
        }
        let vms = self.hosts.iter().filter_map(|host| host.vm.as_ref());
        for (others, vm) in vms.filter(|vm| !vm.is_dead && !vm.is_paused).enumerate() {
            if others > 0 || device.is_sealed {
                let what = "a guest runs beside another one, or on half a rollback".into();
                return Err(Violation { invariant: "one writer of a device", what });
            }
            device.count = vm.count;
            device.write_file(vm.count);
        }
        Ok(())
    }

    /// Takes one step of the rollback of a backup that owns its VM. True if the backup may run.
    pub(super) fn roll_back(
        &mut self,
        at: usize,
        writes: &mut Writes,
        Wanted { runs_elsewhere, awaits_host, .. }: Wanted,
    ) -> Result<bool, Violation> {
        let (Some(device), Some(standby)) = (&mut self.device, &mut self.hosts[at].standby) else {
            return Ok(true);
        };
        let (count, backup_lives) = (standby.count(), !standby.is_dead);
        let is_writing = standby.rollback == Some(RollbackStage::Writing);
        if is_writing && writes.is_empty() && !device.seals().let_owner_go_on(backup_lives) {
            standby.rollback = None;
        }
        let files = device.files(standby, &self.clients);
        // An operator ends a backup that cannot run, as its error says.
        let facts =
            Facts { stage: standby.rollback, files, backup_lives, is_destroyed: !backup_lives };
        let is_used =
            writes.is_empty() && device.last_look(standby).verdict(runs_elsewhere).is_err();
        let waits = writes.is_empty() && device.last_look(standby).must_wait(awaits_host);
        match rollback::verdict(facts) {
            Verdict::RollBack if is_used => {
                (standby.is_dead, standby.is_outdated, standby.rollback) = (true, true, None);
            }
            Verdict::RollBack if waits => {}
            Verdict::RollBack => self.write_next(at, writes),
            Verdict::Lost(_) => standby.is_dead = true,
            Verdict::Leave if backup_lives && device.count != count => {
                let what = format!("the guest resumes at {count}, its device has {}", device.count);
                return Err(Violation { invariant: "device fits memory", what });
            }
            Verdict::Leave => {
                if files == Files::Copied {
                    device.write_file(count);
                }
                return self.write_device().map(|()| true);
            }
        }
        self.write_device().map(|()| false)
    }

    /// Takes one step of the rollback of a backup that is being removed. True if none is left.
    pub(super) fn finish_rollback(
        &mut self,
        at: usize,
        writes: &mut Writes,
        has_duty: bool,
    ) -> bool {
        let (Some(device), Some(standby)) = (&self.device, &self.hosts[at].standby) else {
            return true;
        };
        let goes_on = standby.rollback == Some(RollbackStage::Writing)
            && (!writes.is_empty() || device.seals().let_leaver_finish(!standby.is_dead, has_duty));
        if goes_on {
            self.write_next(at, writes);
        }
        !goes_on
    }

    fn write_next(&mut self, at: usize, writes: &mut Writes) {
        let (Some(device), Some(standby)) = (&mut self.device, &mut self.hosts[at].standby) else {
            return;
        };
        let count = standby.count();
        match writes.pop() {
            None => {
                let differs = device.count != count || device.is_sealed;
                writes.extend(rollback::writes(1, differs).into_iter().rev());
                standby.rollback = Some(RollbackStage::Writing);
            }
            Some(Write::Seal(_)) => device.is_sealed = true,
            // Restoring takes long, so that faults hit it.
            Some(write @ Write::Restore(_)) if self.dice.chance(700) => {
                device.is_torn = true;
                writes.push(write);
            }
            Some(Write::Restore(_)) => (device.count, device.is_torn) = (count, false),
            Some(Write::SwapFiles) => device.write_file(count),
            Some(Write::Unseal(_)) => device.is_sealed = false,
        }
        standby.rollback.take_if(|_| writes.is_empty());
    }
}

/// Any host can boot the VM.
pub fn recover(step: &RecoveryStep, host: &mut Host, clients: &mut Clients) -> RecoveryAnswer {
    match step {
        RecoveryStep::Save(_) => {
            let packed = "definition".into();
            let saved = SavedDefinition { packed, is_shared: true, ..SavedDefinition::default() };
            return RecoveryAnswer::Saved([(VM.into(), saved)].into());
        }
        RecoveryStep::Remove { .. } => host.remove_leftover(),
        _ if host.vm.as_ref().is_some_and(|vm| !vm.is_dead) => {}
        _ if host.note.is_some() => return RecoveryAnswer::Locked("it is still paired".into()),
        _ => host.boot(clients),
    }
    RecoveryAnswer::Done
}
