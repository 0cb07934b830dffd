//! Worlds in which the VM has two files on shared storage, which has no locks.
//!
//! **Invariant:** whatever dies or is cut off, and whenever, the VM can be started from storage in
//! a state that contradicts nothing that a client has seen.

use std::collections::BTreeMap;

use rackferry_agent_core::protection::swap::{self, Aside, CopyName, Holder, Names, Revoke, Swap};
use rackferry_fleet::{MigrationId, RecoveryAnswer, RecoveryStep};
use rackferry_model::protection::ProtectionMode;

use super::World;
use super::host::{Clients, Host, Note};
use crate::Bug;
use crate::invariants::Violation;

/// The files that one backup has created; none: the VM's first ones.
type Inodes = Option<MigrationId>;

/// Where the names of one disk lead. None: to no file.
struct Folder {
    image: Option<Inodes>,
    stale: Option<Inodes>,
    unmerged: BTreeMap<MigrationId, Inodes>,
}

impl Default for Folder {
    fn default() -> Self {
        Self { image: Some(None), stale: None, unmerged: BTreeMap::new() }
    }
}

impl Folder {
    fn holder(&self, file: Option<Inodes>) -> Holder {
        match file {
            None => Holder::Nothing,
            _ if file == self.image => Holder::Image,
            Some(_) => Holder::Other,
        }
    }
}

#[derive(Default)]
pub struct Files {
    folders: [Folder; 2],
    /// The images may have confirmed writes that the copies lack.
    pub are_ahead: bool,
    /// A copy has replaced an image that lacked one of its further names.
    has_lost_image: bool,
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
        let names = [0, 1].map(|at| {
            let folder = &self.folders[at];
            let unmerged = folder.holder(folder.unmerged.get(&session).copied());
            Names {
                copy: copies[at],
                has_image: folder.image.is_some(),
                stale: folder.holder(folder.stale),
                unmerged: self.are_ahead.then_some(unmerged),
                is_variables: false,
            }
        });
        let step = swap::swap(&names);
        let folders = &mut self.folders;
        match step {
            Swap::Free(at, Aside::Stale) => folders[at].stale = None,
            Swap::Free(at, Aside::Unmerged) => _ = folders[at].unmerged.remove(&session),
            Swap::Link(at, Aside::Stale) => folders[at].stale = folders[at].image,
            Swap::Link(at, Aside::Unmerged) => {
                let Folder { image, unmerged, .. } = &mut folders[at];
                unmerged.extend(image.map(|image| (session, image)));
            }
            Swap::Mark(at) => copies[at] = CopyName::Marked,
            Swap::Vacate(at) => folders[at].stale = folders[at].image.take(),
            Swap::Place(at) => {
                let Folder { image, stale, unmerged } = &mut folders[at];
                let replaced = image.replace(Some(session)).or(*stale);
                self.has_lost_image |= *stale != replaced
                    || self.are_ahead && unmerged.get(&session).copied() != replaced;
                copies[at] = CopyName::Placed;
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
            self.folders.iter_mut().for_each(|folder| folder.image = Some(Some(session)));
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

    /// Takes one step of a swap. True if the backup may run.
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
        if files.has_lost_image {
            let what = "a copy has replaced an image that lacks its second name".into();
            return Err(Violation { invariant: "a replaced image keeps a name", what });
        }
        let named = files.folders.each_ref().map(|folder| folder.image);
        let mut written = Vec::new();
        for host in &self.hosts {
            if let (Some(Note { session, .. }), Some(standby)) = (host.note, &host.standby) {
                files.copies.entry(session).or_insert([CopyName::Own; 2]);
                let copy = files.contents.entry(Some(session)).or_insert((life, 0));
                if !files.open.values().any(|open| *open == Some(session)) {
                    copy.1 = standby.count();
                }
            }
            if let Some(vm) = host.vm.as_ref().filter(|vm| !vm.is_dead || vm.life == life) {
                let open = *files.open.entry(vm.life).or_insert(named[0].flatten());
                if written.contains(&open) {
                    let what = format!("{} has the files of another QEMU open", host.name);
                    return Err(Violation { invariant: "one writer of a file", what });
                }
                written.push(open);
                files.contents.insert(open, (vm.life, vm.count));
            }
        }
        // libvirt does not look for marks, and boots whatever has the names of all disks.
        if let [Some(one), Some(other)] = named
            && one != other
        {
            let what = format!("virsh would boot {one:?} and {other:?}");
            return Err(Violation { invariant: "disks of one moment", what });
        }
        let boots = files.half_swapped().map_or(named, |session| [Some(Some(session)); 2]);
        let has = files.contents[&boots[0].flatten()];
        let may_lose = self.mode == ProtectionMode::Standby && has_crashed;
        if boots[0] != boots[1] || has.0 != life || has.1 < seen && !may_lose {
            let what =
                format!("it would boot {boots:?} at {has:?}; clients saw {:?}", (life, seen));
            return Err(Violation { invariant: "storage contradicts no client", what });
        }
        Ok(())
    }
}
