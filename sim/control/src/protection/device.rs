//! Worlds in which the VM's disk is a block device that all hosts share.

use rackferry_agent_core::protection::Wanted;
use rackferry_fleet::{RecoveryAnswer, RecoveryStep, SavedDefinition};
use rackferry_model::protection::DeviceWriter;

use super::World;
use super::host::{Clients, Host, VM};
use crate::invariants::Violation;

#[derive(Default)]
pub struct Device {
    /// What the guest has last written.
    count: u64,
    /// It is rolled back in part.
    is_torn: bool,
}

/// What a backup has noted.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Rollback {
    #[default]
    NotDue,
    Due,
    Writing,
}

impl Rollback {
    pub fn at_load(wanted: Wanted) -> Self {
        if wanted.device_writer == Some(DeviceWriter::Gone) { Self::Due } else { Self::NotDue }
    }
}

impl World<'_> {
    /// Each running guest writes its count.
    pub(super) fn write_device(&mut self) -> Result<(), Violation> {
        let Some(device) = &mut self.device else { return Ok(()) };
        let vms = self.hosts.iter().filter_map(|host| host.vm.as_ref());
        for (others, vm) in vms.filter(|vm| !vm.is_dead && !vm.is_paused).enumerate() {
            if others > 0 || device.is_torn {
                let what = "a guest runs beside another one, or on half a rollback".into();
                return Err(Violation { invariant: "one writer of a device", what });
            }
            device.count = vm.count;
        }
        Ok(())
    }

    /// One step of a rollback. True if the backup may run.
    pub(super) fn roll_back(&mut self, at: usize) -> Result<bool, Violation> {
        let (Some(device), Some(standby)) = (&mut self.device, &mut self.hosts[at].standby) else {
            return Ok(true);
        };
        let count = standby.checkpoint.map_or(0, |disks| disks.count);
        match standby.rollback {
            Rollback::NotDue | Rollback::Due if standby.is_dead => return Ok(true),
            Rollback::NotDue if device.count == count => return Ok(true),
            Rollback::NotDue => {
                let what = format!("the guest resumes at {count}, its device has {}", device.count);
                return Err(Violation { invariant: "device fits memory", what });
            }
            Rollback::Due => (standby.rollback, device.is_torn) = (Rollback::Writing, true),
            Rollback::Writing if self.dice.chance(200) => {
                (standby.rollback, *device) = (Rollback::NotDue, Device { count, is_torn: false });
            }
            Rollback::Writing => device.is_torn = true,
        }
        self.write_device().map(|()| false)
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
