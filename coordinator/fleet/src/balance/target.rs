//! Obstacles between a VM of a batch and a host.

use std::{cmp::Reverse, sync::Arc};

use rackferry_model::{HostName, RejectionReason as Reason, VmName, control::Devices};

use super::{
    admit::BatchCheck,
    ends::{Closed, End},
    usage::Over,
};
use crate::{
    hosts::{anti_affinity, capacity},
    placement::{Demand, Obstacle, Room, add_devices, take_devices},
    records::{Moment, RecentMove, RecentRecord, Rejected, VmRecord},
};

/// A VM that shall move, with what is the same for every target.
pub(super) struct Leaving<'a> {
    pub(super) vm: &'a VmRecord,
    demand: Demand,
    /// What it puts on links between racks if it goes to each rack, bytes.
    pub(super) core_bytes: Vec<u64>,
    /// Its moves of the last day, as far as they hold it back.
    recent: Option<&'a RecentRecord>,
    /// The others of its anti-affinity group, with their hosts.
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
/// did, too. Then come bytes between racks, then hosts with little memory left. The rank by a manager's
/// rules goes before all that.
pub(super) type Price = ((u64, i64), bool, u64, Reverse<u64>);

/// What has left a host when a move comes to its turn.
#[derive(Default)]
pub(super) struct Freed<'a> {
    pub(super) bytes: u64,
    pub(super) vms: Vec<&'a VmName>,
}

/// What keeps a VM from a host, in the order in which it is looked for.
pub(super) enum Objection<'a> {
    Closed(Closed),
    Left(Moment, &'a RecentMove),
    NotAdmitted(Obstacle),
    Over(Over<'a>),
    Blocked(&'a str),
}

impl Objection<'_> {
    /// How far it came: of several hosts, the one that is nearest to taking the VM has the last
    /// step.
    pub(super) fn step(&self) -> u8 {
        match self {
            Self::Closed(_) => 0,
            Self::Left(..) => 1,
            Self::NotAdmitted(Obstacle::KeptApart { .. } | Obstacle::Rule(_)) => 2,
            Self::NotAdmitted(_) => 3,
            Self::Over(_) => 4,
            Self::Blocked(_) => 5,
        }
    }
}

impl<'a> BatchCheck<'a> {
    pub(super) fn leaving(&self, vm: &'a VmRecord) -> Leaving<'a> {
        let state = self.state;
        let is_balance = self.is_balance();
        let name = &vm.name;
        let source = state.rack_of(&vm.owner);
        let known = self.checked.core_bytes.get(name);
        let bytes = |rack| {
            let known = known.and_then(|racks| racks.get(rack)).copied();
            if *rack == source { 0 } else { known.unwrap_or(vm.memory_bytes) }
        };
        let over = || {
            let origin = self.usage.over_origin(&self.request.origin, &state.limits.balance);
            origin.or_else(|| self.usage.over_host(&vm.owner, &state.limits.balance))
        };
        let from = (name.clone(), HostName::new(""));
        let blocked = self.checked.blocked.range(from.clone()..);
        let blocked = blocked.take_while(|((of, _), _)| of == name);
        let passed = self.checked.passed.range(from..).take_while(|(of, _)| of == name);
        Leaving {
            vm,
            demand: capacity::demand_among(
                state,
                name,
                vm.memory_bytes,
                state.manager.hosts.keys(),
            ),
            core_bytes: self.ends.racks().iter().map(|rack| bytes(*rack)).collect(),
            recent: state.store.recent().get(name).filter(|_| is_balance),

            mates: anti_affinity::mates_with_hosts(state, name),
            over: if is_balance { over() } else { None },
            blocked: blocked.map(|((_, host), why)| (host, why.as_str())).collect(),
            passed: passed.map(|(_, host)| host).collect(),
        }
    }

    pub(super) fn price(&self, one: &Leaving<'_>, host: usize) -> Price {
        let end = self.ends.get(host);
        let placed = one.demand.rules.soft.as_ref().and_then(|_| self.placed(one, end));
        let rank = one.demand.rules.rank(end.name, placed.map_or(0, |(_, count)| count));
        (rank, !one.passed.contains(&end.name), one.core_bytes[end.rack], Reverse(end.room()))
    }

    /// What keeps a VM from a host that others have left by then.
    pub(super) fn objection<'b>(
        &'b self,
        one: &'b Leaving<'a>,
        host: usize,
        freed: Option<&Freed<'_>>,
    ) -> Option<Objection<'b>> {
        let end = self.ends.get(host);
        if let Some(closed) = end.closed {
            return Some(Objection::Closed(closed));
        }
        // A balancer that changes its mind moves the same VM back and forth.
        let left = one.recent.and_then(|recent| recent.left(end.name, self.state.now));
        if let Some((until, left)) = left {
            return Some(Objection::Left(until, left));
        }
        if let Err(obstacle) = self.room(one, end, freed).admit(&one.demand) {
            return Some(Objection::NotAdmitted(obstacle));
        }
        if let Some(over) = self.over_limits(one, end) {
            return Some(Objection::Over(over));
        }
        let blocked = one.blocked.iter().find(|(blocked, _)| *blocked == end.name);
        blocked.map(|(_, why)| Objection::Blocked(why))
    }

    /// What a host has for a VM when its move comes to its turn. That may be more than there is
    /// now: it comes when others have left.
    fn room(&self, one: &Leaving<'a>, end: &End<'a>, freed: Option<&Freed<'_>>) -> Room {
        let bytes = end.free.saturating_add(freed.map_or(0, |freed| freed.bytes));
        let mate = self.mate_at(one, end, freed);
        let mate = mate.and_then(|mate| Some((one.demand.group.clone()?, mate.clone())));
        let has_devices = !one.demand.devices.is_empty();
        Room {
            host: end.name.clone(),
            free_bytes: bytes.saturating_sub(end.coming),
            groups: mate.into_iter().collect(),
            devices: if has_devices { self.spare_devices(end, freed) } else { Devices::new() },
            placed: self.placed(one, end).into_iter().collect(),
        }
    }

    /// The group that a VM's manager has it in, and how many others of it the batch brings to a host.
    fn placed(&self, one: &Leaving<'a>, end: &End<'a>) -> Option<(Arc<str>, u32)> {
        let group = self.state.manager.rules.read.get(&one.vm.name)?.rules.group.as_ref()?;
        let arriving = end.arriving.iter().map(|&at| &self.request.wishes[at].vm);
        let mates = arriving.filter(|vm| **vm != one.vm.name && group.members.contains(*vm));
        Some((group.name.clone(), mates.count() as u32))
    }

    /// The free devices of a host when others have left it, and the batch has brought its VMs.
    fn spare_devices(&self, end: &End<'a>, freed: Option<&Freed<'_>>) -> Devices {
        let mut spare = capacity::unpromised_devices(self.state, end.name);
        for vm in freed.iter().flat_map(|freed| &freed.vms) {
            add_devices(&mut spare, capacity::devices_of(self.state, vm));
        }
        let waiting = self.via.iter().filter(|(_, host)| self.ends.get(**host).name == end.name);
        for &at in end.arriving.iter().chain(waiting.map(|(at, _)| at)) {
            take_devices(
                &mut spare,
                &capacity::devices_of(self.state, &self.request.wishes[at].vm),
            );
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
        let group = one.demand.group.as_ref()?;
        let gone = |mate: &VmName| freed.is_some_and(|freed| freed.vms.contains(&mate));
        let there = one.mates.iter().find(|(mate, hosts)| hosts.contains(end.name) && !gone(mate));
        let comes = || {
            let arriving = end.arriving.iter().map(|&at| &self.request.wishes[at].vm);
            let mut mates =
                arriving.filter(|mate| anti_affinity::group_of(self.state, mate) == Some(group));
            mates.find(|mate| **mate != one.vm.name)
        };
        there.map(|(mate, _)| mate).or_else(comes)
    }

    fn over_limits(&self, one: &Leaving<'a>, end: &End<'a>) -> Option<Over<'a>> {
        if !self.is_balance() {
            return None;
        }
        let limits = &self.state.limits.balance;
        let host = || self.usage.over_host(end.name, limits);
        let core = || self.usage.over_core(one.core_bytes[end.rack], limits);
        one.over.or_else(host).or_else(core)
    }

    /// An objection for people and programs.
    pub(super) fn tell(&self, host: usize, objection: &Objection<'_>) -> Rejected {
        let host = self.ends.get(host).name;
        match objection {
            Objection::Closed(Closed::Emptied(evacuation)) => {
                let detail = format!("{evacuation} empties {host}");
                Rejected::new(Reason::HostEvacuating, detail).by(evacuation)
            }
            Objection::Closed(Closed::Cordoned) => {
                Rejected::new(Reason::HostCordoned, format!("{host} is cordoned")).by(host)
            }
            Objection::Closed(Closed::Away) => {
                let detail = format!("the agent of {host} is not connected");
                Rejected::new(Reason::HostDisconnected, detail).by(host)
            }
            Objection::Left(until, left) => {
                let detail = format!("{} has moved it from {host} to {}", left.origin, left.target);
                Rejected::new(Reason::PingPong, detail).by(left.batch).until(*until)
            }
            Objection::NotAdmitted(obstacle @ Obstacle::KeptApart { mate, .. }) => {
                Rejected::new(Reason::KeptApart, obstacle.explain(host)).by(mate)
            }
            Objection::NotAdmitted(rule @ Obstacle::Rule(_)) => {
                Rejected::new(Reason::VmNotMovable, rule.explain(host)).by(host)
            }
            Objection::NotAdmitted(obstacle) => {
                let why = self.ends.reserve.explain(self.state, obstacle, host);
                Rejected::new(Reason::DoesNotFit, why).by(host)
            }
            Objection::Over(over) => self.usage.tell(*over, &self.state.limits.balance),
            Objection::Blocked(why) => Rejected::new(Reason::VmNotMovable, *why).by(host),
        }
    }
}
