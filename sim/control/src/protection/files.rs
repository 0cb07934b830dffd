//! Worlds in which the VM has two files on shared storage, which has no locks.
//!
//! **Invariant:** whatever dies or is cut off, and whenever, the VM can be started from storage in
//! a state that contradicts nothing that a client has seen.

use std::collections::BTreeMap;

use rackferry_agent_core::protection::swap::{self, CopyName, Revoke, Swap};
use rackferry_fleet::{MigrationId, RecoveryAnswer, RecoveryStep};
use rackferry_model::protection::ProtectionMode;

use super::World;
use super::host::{Clients, Host, Note};
use crate::Bug;
use crate::invariants::Violation;

/// The files that one backup has created; none: the VM's first ones.
type Inodes = Option<MigrationId>;

#[derive(Default)]
pub struct Files {
    /// Where the name of each disk leads.
    names: [Inodes; 2],
    copies: BTreeMap<MigrationId, [CopyName; 2]>,
    /// A life of the guest, and its count.
    contents: BTreeMap<Inodes, (u32, u64)>,
    /// What the QEMU of each life has open.
    open: BTreeMap<u32, Inodes>,
    /// A host in the midst of its swap.
    swapping: Option<(usize, MigrationId)>,
    /// The storage has yet to carry out the last rename of a host that is powered off.
    late: Option<MigrationId>,
}

impl Files {
    fn swap_once(&mut self, session: MigrationId) -> Swap {
        let copies = self.copies.entry(session).or_insert([CopyName::Missing; 2]);
        let step = swap::swap(copies);
        match step {
            Swap::Mark(disk) => copies[disk] = CopyName::Marked,
            Swap::Place(disk) => {
                (copies[disk], self.names[disk]) = (CopyName::Placed, Some(session))
            }
            Swap::Run | Swap::Lost(_) => {}
        }
        step
    }

    fn half_swapped(&self) -> Option<MigrationId> {
        let mut all = self.copies.iter();
        all.find(|(_, it)| matches!(swap::revoke(*it), Revoke::HalfSwapped(_))).map(|it| *it.0)
    }

    /// Precedes a boot. An operator completes half a swap, as the refusal says.
    fn claim(&mut self) {
        if let Some(session) = self.half_swapped() {
            self.names = [Some(session); 2];
            self.copies.insert(session, [CopyName::Placed; 2]);
        }
        for copies in self.copies.values_mut() {
            while let Revoke::Remove(disk) = swap::revoke(copies) {
                copies[disk] = CopyName::Missing;
            }
        }
    }

    pub fn recover(
        &mut self,
        step: &RecoveryStep,
        host: &mut Host,
        clients: &mut Clients,
    ) -> RecoveryAnswer {
        let life = clients.life;
        let answer = super::device::recover(step, host, clients);
        if clients.life != life {
            self.claim();
        }
        answer
    }
}

impl World<'_> {
    /// Swaps are short, so other faults would seldom hit one.
    pub(super) fn strike_swap(&mut self, bug: Option<Bug>) {
        let Some(files) = &mut self.files else { return };
        if let Some(session) = files.late.take_if(|_| self.dice.chance(100)) {
            files.swap_once(session);
        }
        if let Some((at, session)) = files.swapping.take().filter(|_| self.dice.chance(150)) {
            files.late = Some(session);
            self.trace.say(self.now.0, || format!("protection: host {at} is lost in its swap"));
            self.recover(at);
            // A new leader has no report of a primary that is cut off.
            if self.dice.chance(500) {
                let primaries = self.hosts.iter_mut().filter(|host| host.vm.is_some());
                primaries.for_each(|host| host.reaches_coordinator = false);
                self.elect(bug);
            }
        }
    }

    /// One step of a swap. True if the backup may run.
    pub(super) fn swap(&mut self, at: usize, session: MigrationId) -> bool {
        let Some(files) = self.files.as_mut().filter(|_| self.hosts[at].standby.is_some()) else {
            return true;
        };
        let runs = self.dice.chance(500) && files.swap_once(session) == Swap::Run;
        files.swapping = (!runs).then_some((at, session));
        if runs {
            files.open.insert(self.clients.life + 1, Some(session));
        }
        runs
    }

    /// Guests and backups write their files, and the invariant is checked.
    pub(super) fn write_files(&mut self) -> Result<(), Violation> {
        let Some(files) = &mut self.files else { return Ok(()) };
        let Clients { life, seen, has_crashed, .. } = self.clients;
        let mut written = Vec::new();
        for host in &self.hosts {
            if let (Some(Note { session, .. }), Some(standby)) = (host.note, &host.standby) {
                files.copies.entry(session).or_insert([CopyName::Own; 2]);
                let copy = files.contents.entry(Some(session)).or_insert((life, 0));
                if !files.open.values().any(|open| *open == Some(session)) {
                    copy.1 = standby.checkpoint.map_or(0, |disks| disks.count);
                }
            }
            if let Some(vm) = host.vm.as_ref().filter(|vm| !vm.is_dead || vm.life == life) {
                let open = *files.open.entry(vm.life).or_insert(files.names[0]);
                if written.contains(&open) {
                    let what = format!("{} has the files of another QEMU open", host.name);
                    return Err(Violation { invariant: "one writer of a file", what });
                }
                written.push(open);
                files.contents.insert(open, (vm.life, vm.count));
            }
        }
        let boots = files.half_swapped().map_or(files.names, |session| [Some(session); 2]);
        let has = files.contents[&boots[0]];
        let may_lose = self.mode == ProtectionMode::Standby && has_crashed;
        if boots[0] != boots[1] || has.0 != life || has.1 < seen && !may_lose {
            let what =
                format!("it would boot {boots:?} at {has:?}; clients saw {:?}", (life, seen));
            return Err(Violation { invariant: "storage contradicts no client", what });
        }
        Ok(())
    }
}
