//! Obstacles between a VM of a batch and a host.

use std::cmp::Reverse;

use rackferry_model::RejectionReason as Reason;

use super::{
    RecentMove, RecentRecord, Rejected,
    ends::{Closed, End},
    usage::Over,
    weigh::Scales,
};
use crate::{
    Devices, HostName, Moment, VmName, VmRecord,
    placement::{Shortage, add_devices, take_devices},
};

/// A VM that shall move, with what is the same for every target.
pub(super) struct Leaving<'a> {
    pub(super) vm: &'a VmRecord,
    devices: Devices,
    /// What it puts on links between racks if it goes to each rack, bytes.
    pub(super) core_bytes: Vec<u64>,
    /// Its moves of the last day, as far as they hold it back.
    recent: Option<&'a RecentRecord>,
    /// Its anti-affinity group, and the others of that with their hosts.
    group: Option<&'a String>,
    mates: Vec<(VmName, Vec<HostName>)>,
    /// A limit that holds wherever it goes.
    over: Option<Over<'a>>,
    /// Hosts that agents have found something against.
    blocked: Vec<(&'a HostName, &'a str)>,
    /// Hosts that agents have found nothing against.
    passed: Vec<&'a HostName>,
}

/// What a way costs, the cheapest first. A host that was looked at stays the cheapest while it
/// takes the VM: free memory changes all the time, and the batch would never start if its targets
/// did, too. Then come bytes between racks, then hosts with little memory left.
pub(super) type Price = (bool, u64, Reverse<u64>);

/// What has left a host when a move comes to its turn.
#[derive(Default)]
pub(super) struct Freed<'a> {
    pub(super) bytes: u64,
    pub(super) vms: Vec<&'a VmName>,
}

/// What keeps a VM from a host, in the order in which it is looked for.
pub(super) enum Obstacle<'a> {
    Closed(Closed),
    Left(Moment, &'a RecentMove),
    Apart(&'a VmName),
    Full { left: u64, of: Shortage<'a> },
    Over(Over<'a>),
    Blocked(&'a str),
}

impl Obstacle<'_> {
    /// How far it came: of several hosts, the one that is nearest to taking the VM has the last
    /// step.
    pub(super) fn step(&self) -> u8 {
        match self {
            Self::Closed(_) => 0,
            Self::Left(..) => 1,
            Self::Apart(_) => 2,
            Self::Full { .. } => 3,
            Self::Over(_) => 4,
            Self::Blocked(_) => 5,
        }
    }
}

impl<'a> Scales<'a> {
    pub(super) fn leaving(&self, vm: &'a VmRecord) -> Leaving<'a> {
        let (fleet, is_balance) = (self.fleet, self.is_balance());
        let (name, source) = (&vm.name, fleet.rack_of(&vm.owner));
        let known = self.checked.core_bytes.get(name);
        let bytes = |rack| {
            let known = known.and_then(|racks| racks.get(rack)).copied();
            if *rack == source { 0 } else { known.unwrap_or(vm.memory_bytes) }
        };
        let over = || {
            let origin = self.usage.over_origin(&self.request.origin, &fleet.limits.balance);
            origin.or_else(|| self.usage.over_host(&vm.owner, &fleet.limits.balance))
        };
        let from = (name.clone(), HostName::new(""));
        let blocked = self.checked.blocked.range(from.clone()..);
        let blocked = blocked.take_while(|((of, _), _)| of == name);
        let passed = self.checked.passed.range(from..).take_while(|(of, _)| of == name);
        Leaving {
            vm,
            devices: fleet.devices_of(name),
            core_bytes: self.ends.racks().iter().map(|rack| bytes(*rack)).collect(),
            recent: fleet.store.recent().get(name).filter(|_| is_balance),
            group: fleet.group_of(name),
            mates: fleet.mates_with_hosts(name),
            over: if is_balance { over() } else { None },
            blocked: blocked.map(|((_, host), why)| (host, why.as_str())).collect(),
            passed: passed.map(|(_, host)| host).collect(),
        }
    }

    pub(super) fn price(&self, one: &Leaving<'_>, host: usize) -> Price {
        let end = self.ends.get(host);
        (!one.passed.contains(&end.name), one.core_bytes[end.rack], Reverse(end.room()))
    }

    /// What keeps a VM from a host that others have left by then.
    pub(super) fn obstacle<'b>(
        &'b self,
        one: &'b Leaving<'a>,
        host: usize,
        freed: Option<&Freed<'_>>,
    ) -> Option<Obstacle<'b>> {
        let end = self.ends.get(host);
        if let Some(closed) = end.closed {
            return Some(Obstacle::Closed(closed));
        }
        // A balancer that changes its mind moves the same VM back and forth.
        let left = one.recent.and_then(|recent| recent.left(end.name, self.fleet.now));
        if let Some((until, left)) = left {
            return Some(Obstacle::Left(until, left));
        }
        if let Some(mate) = self.mate_at(one, end, freed) {
            return Some(Obstacle::Apart(mate));
        }
        // What the batch brings there may take more than there is now: it comes when others have
        // left.
        let room = end.free.saturating_add(freed.map_or(0, |freed| freed.bytes));
        let left = room.saturating_sub(end.coming);
        let spare =
            if one.devices.is_empty() { Devices::new() } else { self.spare_devices(end, freed) };
        if let Some(of) = Shortage::of((left, &spare), (one.vm.memory_bytes, &one.devices)) {
            return Some(Obstacle::Full { left, of });
        }
        if let Some(over) = self.over_limits(one, end) {
            return Some(Obstacle::Over(over));
        }
        let blocked = one.blocked.iter().find(|(blocked, _)| *blocked == end.name);
        blocked.map(|(_, why)| Obstacle::Blocked(why))
    }

    /// The free devices of a host when others have left it, and the batch has brought its VMs.
    fn spare_devices(&self, end: &End<'a>, freed: Option<&Freed<'_>>) -> Devices {
        let mut spare = self.fleet.unpromised_devices(end.name);
        for vm in freed.iter().flat_map(|freed| &freed.vms) {
            add_devices(&mut spare, self.fleet.devices_of(vm));
        }
        let waiting = self.via.iter().filter(|(_, host)| self.ends.get(**host).name == end.name);
        for &at in end.arriving.iter().chain(waiting.map(|(at, _)| at)) {
            take_devices(&mut spare, &self.fleet.devices_of(&self.request.wishes[at].vm));
        }
        spare
    }

    /// A VM of its group that is on a host, or comes there before it.
    fn mate_at<'b>(
        &'b self,
        one: &'b Leaving<'a>,
        end: &End<'a>,
        freed: Option<&Freed<'_>>,
    ) -> Option<&'b VmName> {
        let group = one.group?;
        let gone = |mate: &VmName| freed.is_some_and(|freed| freed.vms.contains(&mate));
        let there = one.mates.iter().find(|(mate, hosts)| hosts.contains(end.name) && !gone(mate));
        let comes = || {
            let arriving = end.arriving.iter().map(|&at| &self.request.wishes[at].vm);
            let mut mates = arriving.filter(|mate| self.fleet.group_of(mate) == Some(group));
            mates.find(|mate| **mate != one.vm.name)
        };
        there.map(|(mate, _)| mate).or_else(comes)
    }

    fn over_limits(&self, one: &Leaving<'a>, end: &End<'a>) -> Option<Over<'a>> {
        if !self.is_balance() {
            return None;
        }
        let limits = &self.fleet.limits.balance;
        let host = || self.usage.over_host(end.name, limits);
        let core = || self.usage.over_core(one.core_bytes[end.rack], limits);
        one.over.or_else(host).or_else(core)
    }

    /// An obstacle for people and programs.
    pub(super) fn tell(&self, one: &Leaving<'a>, host: usize, obstacle: &Obstacle<'_>) -> Rejected {
        let host = self.ends.get(host).name;
        match obstacle {
            Obstacle::Closed(Closed::Emptied(evacuation)) => {
                let detail = format!("{evacuation} empties {host}");
                Rejected::new(Reason::HostEvacuating, detail).by(evacuation)
            }
            Obstacle::Closed(Closed::Cordoned) => {
                Rejected::new(Reason::HostCordoned, format!("{host} is cordoned")).by(host)
            }
            Obstacle::Closed(Closed::Away) => {
                let detail = format!("the agent of {host} is not connected");
                Rejected::new(Reason::HostDisconnected, detail).by(host)
            }
            Obstacle::Left(until, left) => {
                let detail = format!("{} has moved it from {host} to {}", left.origin, left.target);
                Rejected::new(Reason::PingPong, detail).by(left.batch).until(*until)
            }
            Obstacle::Apart(mate) => {
                let group = one.group.map_or("", String::as_str);
                let detail = format!("anti-affinity group {group}: VM {mate} is on {host}");
                Rejected::new(Reason::KeptApart, detail).by(mate)
            }
            Obstacle::Full { left, of } => {
                let detail = of.explain(host, one.vm.memory_bytes, *left);
                Rejected::new(Reason::DoesNotFit, detail).by(host)
            }
            Obstacle::Over(over) => self.usage.tell(*over, &self.fleet.limits.balance),
            Obstacle::Blocked(why) => Rejected::new(Reason::VmNotMovable, *why).by(host),
        }
    }
}
