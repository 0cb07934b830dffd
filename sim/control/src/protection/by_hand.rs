//! An operator destroys and starts a protected VM with `virsh` while the coordinators are away.
//! Then the VM's host loses power, and the coordinators return.
//!
//! A VM on a block device is started on a third host instead, whose agent is down, while its backup
//! is about to roll the device back.
//!
//! **Invariant:** the backup of the earlier QEMU does not take over.

use std::time::Duration;

use rackferry_agent_core::protection::Wanted;
use rackferry_agent_core::protection::custody::{Custody, Lock, Look, Stamp};
use rackferry_agent_core::protection::primary::Note;
use rackferry_agent_core::protection::rollback::RollbackStage;

use super::device::Writes;
use super::host::Host;
use super::{FAILOVER_STEPS, World};
use crate::Bug;
use crate::invariants::Violation;

/// After so many steps the coordinators no longer trust a checkpoint of local disks. If the host's
/// agent is away too, nobody can know of an earlier start (decision 124).
const OUTDATED_STEPS: u64 = 32;

/// The two hosts of the pair, and what its backup has seen of shared images.
struct Scene {
    primary: usize,
    backup: usize,
    /// The life of the guest in the pair's QEMU.
    life: u32,
    custody: Custody,
}

impl World<'_> {
    /// Begins with a VM that is protected.
    pub(super) fn restart_by_hand(&mut self, bug: Option<Bug>) -> Result<(), Violation> {
        let Some((primary, backup)) = self.ready_hosts() else { return Ok(()) };
        if self.device.is_some() {
            // With a block device, silence causes no failover.
            return self.start_on_third_host(primary, backup);
        }
        let life = self.clients.life;
        let mut scene = Scene { primary, backup, life, custody: Custody::default() };
        self.watch_images(&mut scene);
        self.hosts.iter_mut().for_each(|host| host.reaches_coordinator = false);
        self.elect(bug);
        let has_agent = self.dice.chance(500);
        self.trace.say(self.now.0, || format!("protection: virsh start; agent lives: {has_agent}"));
        if !has_agent {
            self.hosts[primary].kill_agent();
        }
        self.hosts[primary].boot(&mut self.clients);

        let least = if has_agent || self.files.is_some() { 1 } else { OUTDATED_STEPS };
        for _ in 0..self.dice.between(least, least + 8) {
            self.step_watched(&mut scene)?;
        }
        self.let_agent_revoke(&mut scene)?;

        self.hosts[primary].cut_power(&mut self.clients);
        self.hosts.iter_mut().for_each(|host| host.reaches_coordinator = host.has_agent);
        self.elect(bug);
        (0..FAILOVER_STEPS).try_for_each(|_| self.step_watched(&mut scene))
    }

    /// The device's own invariants are broken if it is sealed under that guest.
    fn start_on_third_host(&mut self, primary: usize, backup: usize) -> Result<(), Violation> {
        let third = (0..self.hosts.len()).find(|at| ![primary, backup].contains(at));
        let is_due = |host: &Host| {
            host.standby.as_ref().is_some_and(|it| it.rollback == Some(RollbackStage::Due))
        };
        self.hosts[primary].kill_qemus(&mut self.clients);
        for _ in 0..FAILOVER_STEPS {
            if is_due(&self.hosts[backup]) {
                break;
            }
            self.step()?;
        }
        let Some(third) = third.filter(|_| is_due(&self.hosts[backup])) else { return Ok(()) };
        self.trace.say(self.now.0, || format!("protection: virsh start on host {third}"));
        self.hosts[third].kill_agent();
        self.hosts[third].boot(&mut self.clients);
        // No earlier guest has written this count.
        self.hosts[third].vm.iter_mut().for_each(|vm| vm.count = u64::MAX);
        self.write_device()?;
        let mut writes = Writes::new();
        for _ in 0..FAILOVER_STEPS {
            if self.roll_back(backup, &mut writes, Wanted::default())? {
                break;
            }
        }
        Ok(())
    }

    /// An agent that lives finds the new QEMU, and may call the backup.
    fn let_agent_revoke(&mut self, scene: &mut Scene) -> Result<(), Violation> {
        for _ in 0..FAILOVER_STEPS {
            let Some(session) = &self.hosts[scene.primary].session else { break };
            if let Some(found) = session.findings().filter(|it| it.note == Note::Absent) {
                self.outdate(scene, found.outdate_backup());
                break;
            }
            self.step_watched(scene)?;
        }
        Ok(())
    }

    fn step_watched(&mut self, scene: &mut Scene) -> Result<(), Violation> {
        self.watch_images(scene);
        // A failover would also break the invariant of copies, whose words would hide the cause.
        self.newest = None;
        self.step()?;
        let backup = &self.hosts[scene.backup];
        if backup.vm.is_some() {
            let what = format!("{} continues the QEMU from before virsh start", backup.name);
            return Err(Violation { invariant: "no backup replaces a later QEMU", what });
        }
        Ok(())
    }

    /// The backup looks at the locks and the time of a shared image.
    fn watch_images(&mut self, scene: &mut Scene) {
        let vm = self.hosts[scene.primary].vm.as_ref();
        let Some(vm) = vm.filter(|_| self.files.is_some()) else { return };
        let lock = match vm.life == scene.life {
            _ if vm.is_dead => Lock::Free,
            true => Lock::Marked,
            false => Lock::Unmarked,
        };
        let stamp = Stamp { inode: 0, bytes: 0, modified: (vm.life.into(), vm.count as i64) };
        let at = Duration::from_nanos(self.now.0);
        scene.custody.see(Look { at, checkpoint: None, lock, stamp });
        self.outdate(scene, scene.custody.doubt().is_some());
    }

    fn outdate(&mut self, scene: &Scene, is_outdated: bool) {
        if let Some(standby) = &mut self.hosts[scene.backup].standby {
            standby.is_outdated |= is_outdated;
        }
    }
}
