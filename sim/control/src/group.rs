//! A group that is suspended when its VMs move: the guests' production rules, and applications that
//! fail, hang and lose their daemons.

use std::collections::BTreeMap;
use std::time::Duration;

use rackferry_fleet::{End, Key, Record, Said, Stage, SuspensionRecord, SuspensionStage, VmName};
use rackferry_guest_core::{Member, Posture};
use rackferry_model::control::{GuestOrder, Step};

use crate::clock::{MS, SECOND};
use crate::host::qemu::{Copy, Qemu};
use crate::invariants::waits_for_a_person;
use crate::operator::{Request, vm_name, vm_number};
use crate::world::{Happening, World};

const GROUP: &str = "mpi";
/// It has so many VMs, if there are as many.
const VMS: usize = 4;

/// A guest of the group. It is wherever its VM runs.
#[derive(Debug)]
pub struct Guest {
    /// Its daemon's rules.
    pub member: Member,
    /// Starts of that daemon.
    life: u64,
    /// Its application's address: a new one each time it opens its device.
    pub address: u64,
    /// The addresses that it is connected to, by VM.
    pub peers: BTreeMap<usize, u64>,
    /// Its application takes seconds for each step, also when nothing is broken.
    is_slow: bool,
    /// Its application is in a call, which may hang beyond the end of the faults.
    pub is_called: bool,
    /// Its application has started, and its VM has never ended.
    pub is_in: bool,
}

/// Something that happens in a guest.
#[derive(Clone, Debug)]
pub enum InGuest {
    /// A second has passed in all of them.
    Tick,
    /// The application ends a call that this start of the daemon has made.
    Called(usize, u64, GuestOrder),
}

/// Its VMs, as an inventory names them.
pub fn members() -> impl Iterator<Item = (VmName, String)> {
    (0..VMS).map(|vm| (vm_name(vm).as_str().into(), GROUP.to_owned()))
}

impl World {
    /// The site says which VMs belong to the group.
    pub fn name_group(&mut self) {
        let Some(lease) = self.plan.group_lease else { return };
        let vms = VMS.min(self.plan.vms);
        let guest = |_| {
            let member = Member::new(lease, Posture::Working, None, Duration::ZERO);
            Guest {
                member,
                life: 0,
                is_slow: self.dice.chance(150),
                address: 0,
                peers: BTreeMap::new(),
                is_called: false,
                is_in: false,
            }
        };
        self.guests = (0..vms).map(guest).collect();
        self.call(Request::Import(false, true));
        self.clock.after(SECOND, Happening::Guest(InGuest::Tick));
    }

    /// The group's record, as it is committed.
    pub fn suspension(&self) -> Option<&SuspensionRecord> {
        match self.truth.records.get(&Key::Suspension(GROUP.to_owned())) {
            Some(Record::Suspension(record)) => Some(record),
            _ => None,
        }
    }

    /// The host where a VM's guest runs.
    pub fn runs_on(&self, vm: usize) -> Option<usize> {
        self.hosts.iter().position(|host| host.copies[vm].as_ref().is_some_and(|c| c.qemu.runs()))
    }

    /// An agent writes an order to the port of a VM.
    pub fn order_guest(&mut self, host: usize, order: GuestOrder) {
        let vm = vm_number(&order.vm).filter(|vm| *vm < self.guests.len());
        let Some(vm) = vm.filter(|vm| self.runs_on(*vm) == Some(host)) else { return };
        self.guests[vm].member.ordered(order, Duration::from_nanos(self.clock.now));
        self.go_on(vm);
        self.report_guest(vm);
    }

    /// Something happens in a guest.
    pub fn in_guest(&mut self, happening: InGuest) {
        match happening {
            InGuest::Tick => self.tick_guests(),
            InGuest::Called(vm, life, call) if self.guests[vm].life == life => {
                self.called(vm, &call)
            }
            InGuest::Called(..) => {}
        }
    }

    fn tick_guests(&mut self) {
        self.clock.after(SECOND, Happening::Guest(InGuest::Tick));
        self.start_applications();
        let now = Duration::from_nanos(self.clock.now);
        for vm in 0..self.guests.len() {
            let has_daemon_died = !self.healing && self.dice.chance(10);
            let guest = &mut self.guests[vm];
            if let (true, Some(lease)) = (has_daemon_died, self.plan.group_lease) {
                let posture = guest.member.lasting_posture();
                let outcome = guest.member.outcome();
                guest.member = Member::new(lease, posture, outcome, now);
                (guest.life, guest.is_called) = (guest.life + 1, false);
            }
            self.go_on(vm);
        }
    }

    /// They connect to each other by their own means, once the coordinator knows all of them.
    fn start_applications(&mut self) {
        let is_known = |vm| self.truth.records.contains_key(&Key::Vm(vm_name(vm).as_str().into()));
        let is_quiet = self.suspension().is_none_or(|one| one.stage == SuspensionStage::Over);
        let is_new =
            |guest: &Guest| guest.address == 0 && guest.member.posture() == Posture::Working;
        let all = 0..self.guests.len();
        if is_quiet && self.guests.iter().all(is_new) && all.clone().all(is_known) {
            for guest in &mut self.guests {
                (guest.address, guest.is_in) = (1, true);
                guest.peers = all.clone().map(|vm| (vm, 1)).collect();
            }
        }
    }

    /// Guests whose VMs have ended are in the group no more, even if the VMs are started again.
    pub fn drop_ended_guests(&mut self) {
        for vm in 0..self.guests.len() {
            let mut copies = self.hosts.iter().filter_map(|host| host.copies[vm].as_ref());
            let lives = copies.any(|copy| {
                copy.qemu.can_run() && !waits_for_a_person(self, vm, copy) && !self.is_undone(copy)
            });
            self.guests[vm].is_in &= lives;
        }
    }

    /// Whether this is the loaded copy of a migration that was undone. It never runs, although a
    /// host that is cut off still has it.
    fn is_undone(&self, copy: &Copy) -> bool {
        let mark = copy.standing.mark.filter(|_| copy.qemu == Qemu::Loaded);
        let record = mark.and_then(|mark| self.truth.records.get(&Key::Migration(mark.migration)));
        matches!(record, Some(Record::Migration(it))
            if matches!(it.stage, Stage::Ended { end: End::RolledBack | End::Cancelled, .. }))
    }

    /// The daemon calls its application, if a call is due.
    fn go_on(&mut self, vm: usize) {
        let Some(host) = self.runs_on(vm) else { return };
        let guest = &mut self.guests[vm];
        let Some(call) = guest.member.next_call(Duration::from_nanos(self.clock.now)) else {
            return;
        };
        guest.is_called = true;
        let life = guest.life;
        let step = call.step;
        let hangs = !self.healing && self.dice.chance(30);
        let usual = if guest.is_slow { 7 * SECOND } else { 300 * MS };
        let pause = self.dice.between(usual / 2, if hangs { 45 * SECOND } else { usual });
        self.clock.after(pause, Happening::Guest(InGuest::Called(vm, life, call)));
        self.step_of_session(host, vm, rackferry_model::Word::as_str(step));
    }

    fn called(&mut self, vm: usize, call: &GuestOrder) {
        let fails = !self.healing && self.dice.chance(40);
        self.trace.say(self.clock.now, || format!("guest v{vm}: {call:?}, fails: {fails}"));
        let guest = &mut self.guests[vm];
        match call.step {
            Step::Close if !fails => guest.peers.clear(),
            // It does not work again: that is as good as having lost its connections.
            Step::Cancel if fails => guest.peers.clear(),
            Step::Reopen => {
                guest.peers.clear();
                guest.address += 1;
            }
            Step::Resume if !fails => {
                let peer =
                    |(vm, address): (&VmName, &String)| vm_number(vm).zip(address.parse().ok());
                guest.peers = call.table.iter().filter_map(peer).collect();
            }
            _ => {}
        }
        guest.is_called = false;
        let address = guest.address.to_string();
        guest.member.called(if fails { Err("it fails".to_owned()) } else { Ok(address) });
        self.go_on(vm);
        self.report_guest(vm);
    }

    fn report_guest(&mut self, vm: usize) {
        if let Some(host) = self.runs_on(vm) {
            let report = self.guests[vm].member.report();
            self.say_if_heard(host, Said::Guest(vm_name(vm).as_str().into(), report));
        }
    }
}
