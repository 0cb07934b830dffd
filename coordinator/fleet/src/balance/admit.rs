//! Verdicts on the moves of a batch; each takes the others into account.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{
    BatchAdmission, BatchPriority, HostName, MigrationId, RejectionReason as Reason, VmName,
};

use super::{
    basis,
    ends::{Ends, Places},
    order::{Order, links, order},
    target::{Freed, Objection},
    usage::{self, Taken, Usage},
};
use crate::{
    groups,
    hosts::capacity,
    planning::movable::movable,
    records::{BatchRequest, Checked, Rejected, Verdict, VmRecord, Way, shorten},
    refusal::Refusal,
    scheduling::jobs,
    state::State,
    view::Publisher,
};

/// A batch that is being checked.
pub(super) struct BatchCheck<'a> {
    pub(super) state: &'a State,
    pub(super) request: &'a BatchRequest,
    pub(super) checked: &'a Checked,
    pub(super) usage: Usage,
    pub(super) ends: Ends<'a>,
    /// The hosts that each move may go to.
    places: Vec<Places>,
    /// Those that come first, directly, by the place of each.
    after: Vec<BTreeSet<usize>>,
    /// Hosts by which moves go to break circles.
    pub(super) via: BTreeMap<usize, usize>,
    verdicts: Vec<Option<Verdict>>,
}

/// Says of each move of a batch whether it would start now, in the order of the wishes. Changes
/// nothing.
pub(crate) fn admit_batch(
    state: &State,
    publisher: &Publisher,
    request: &BatchRequest,
    checked: &Checked,
) -> Result<Vec<Verdict>, Refusal> {
    basis::check_basis(state, publisher, request)?;
    let mut check = BatchCheck::new(state, request, checked);
    let order = check.in_order();
    for &one in &order.sorted {
        let verdict = check.verdict(one);
        check.note(one, verdict);
    }
    Ok(check.settle(&order))
}

impl<'a> BatchCheck<'a> {
    fn new(state: &'a State, request: &'a BatchRequest, checked: &'a Checked) -> Self {
        let places = request.wishes.iter().enumerate().map(|(at, wish)| (&wish.vm, at));
        let places: BTreeMap<&VmName, usize> = places.collect();
        let of = |vms: &[VmName]| vms.iter().filter_map(|vm| places.get(vm).copied()).collect();
        let ends = Ends::new(state);
        Self {
            state,
            request,
            checked,
            usage: usage::usage(state),
            places: ends.resolve(state, request.wishes.iter().map(|wish| &wish.targets)),
            ends,
            after: request.wishes.iter().map(|wish| of(&wish.after)).collect(),
            via: BTreeMap::new(),
            verdicts: vec![None; request.wishes.len()],
        }
    }

    pub(super) fn is_balance(&self) -> bool {
        self.request.priority == BatchPriority::Balance
    }

    /// The order of the moves. If that is allowed, circles are broken: their smallest VM that has a
    /// place elsewhere leaves first, and arrives last.
    fn in_order(&mut self) -> Order {
        let mut links = self.after.clone();
        let mut placeless = BTreeSet::new();
        loop {
            let found = order(&links);
            if found.circles.is_empty() || !self.request.allow_detour {
                return found;
            }
            let vms = self.state.store.vms();
            let wishes = &self.request.wishes;
            let vm = |at: usize| vms.get(&wishes[at].vm);
            let open = found.circles.difference(&placeless);
            let mut vms: Vec<(usize, &VmRecord)> =
                open.filter_map(|&at| Some((at, vm(at)?))).collect();
            vms.sort_by_key(|(at, vm)| (vm.memory_bytes, *at));
            let detour = vms.into_iter().find_map(|(at, vm)| {
                let host = self.detour(at, vm);
                if host.is_none() {
                    placeless.insert(at);
                }
                Some((at, host?, vm.memory_bytes))
            });
            let Some((at, host, memory_bytes)) = detour else { return found };
            links[at].clear();
            self.ends.get_mut(host).coming += memory_bytes;
            self.via.insert(at, host);
        }
    }

    /// A host where a VM can wait until its target has room.
    fn detour(&self, at: usize, vm: &'a VmRecord) -> Option<usize> {
        let ends = self.places[at].as_ref().as_ref().ok()?;
        let one = self.leaving(vm);
        let others = (0..self.ends.len())
            .filter(|host| *self.ends.get(*host).name != vm.owner && !ends.contains(host));
        let open = others.filter(|&host| self.objection(&one, host, None).is_none());
        open.min_by_key(|&host| self.price(&one, host))
    }

    fn verdict(&self, at: usize) -> Verdict {
        let wish = &self.request.wishes[at];
        if let Some(first) = self.rejected_before(at) {
            return Verdict::Rejected(behind(first));
        }
        let Some(vm) = self.state.store.vm(&wish.vm) else {
            let detail = format!("there is no VM {}", wish.vm);
            return Verdict::Rejected(Rejected::new(Reason::UnknownVm, detail));
        };
        let hosts = match self.places[at].as_ref() {
            Ok(hosts) => hosts,
            Err(refusal) => {
                return Verdict::Rejected(Rejected::new(Reason::UnknownPlace, refusal.to_string()));
            }
        };
        let may_be_at = |host: &HostName| hosts.iter().any(|&one| self.ends.get(one).name == host);
        if let Some(id) = self.moves_by(vm) {
            return self.beside(id, may_be_at);
        }
        if may_be_at(&vm.owner) {
            return Verdict::AlreadyThere(vm.owner.clone());
        }
        match self.may_leave(vm).map_or_else(|| self.choose(at, vm, hosts), Err) {
            Ok(way) => Verdict::Accepted(way),
            Err(rejected) => Verdict::Rejected(rejected),
        }
    }

    /// The migration of a VM that this batch does not take the place of.
    fn moves_by(&self, vm: &VmRecord) -> Option<MigrationId> {
        let id = self.state.move_of(&vm.name)?;
        (self.is_balance() || !capacity::gives_way(self.state, id)).then_some(id)
    }

    /// What a wish comes to whose VM moves already.
    fn beside(&self, id: MigrationId, may_be_at: impl Fn(&HostName) -> bool) -> Verdict {
        let Some(migration) = self.state.store.migration(id) else {
            return Verdict::Rejected(Rejected::new(Reason::VmBusy, id.to_string()).by(id));
        };
        let target = &migration.target;
        if may_be_at(target) && !migration.cancelled {
            return Verdict::Merged(id, target.clone());
        }
        let detail = format!("{id} moves it from {} to {target}", migration.source);
        let batch = migration.batch.and_then(|id| self.state.store.batch(id));
        let other = batch.filter(|batch| batch.request.origin != self.request.origin);
        Verdict::Rejected(match (migration.evacuation, other) {
            (Some(evacuation), _) => Rejected::new(Reason::VmBusy, detail).by(evacuation),
            (None, Some(batch)) if self.is_balance() => {
                let detail = format!("{detail}, as {} wants", batch.request.origin);
                Rejected::new(Reason::OtherBalancer, detail).by(batch.id)
            }
            _ => Rejected::new(Reason::VmBusy, detail).by(id),
        })
    }

    /// Why a VM stays, wherever it should go.
    fn may_leave(&self, vm: &VmRecord) -> Option<Rejected> {
        match movable(self.state, &vm.name) {
            Ok(None) if self.state.store.is_protected(&vm.name) => {
                return Some(Rejected::new(
                    Reason::VmNotMovable,
                    "it is protected, and a move would cost its backup",
                ));
            }
            Ok(None) => {}
            Ok(Some(why)) => return Some(Rejected::new(Reason::VmNotMovable, why.to_string())),
            Err(refusal) => {
                let text = refusal.to_string();
                return Some(match refusal {
                    Refusal::Disconnected(host) => {
                        Rejected::new(Reason::HostDisconnected, text).by(host)
                    }
                    _ => Rejected::new(Reason::VmBusy, text),
                });
            }
        }
        if let Some(why) = self.checked.stuck.get(&vm.name) {
            return Some(Rejected::new(Reason::VmNotMovable, why.as_str()));
        }
        if let Some(job) = jobs::job_of(self.state, &vm.name).filter(|_| self.is_balance()) {
            let why =
                format!("job {job} runs in it, and only evacuations wait until a job is idle");
            return Some(Rejected::new(Reason::VmNotMovable, why));
        }
        if let Some(group) =
            groups::suspend_group_of(self.state, &vm.name).filter(|_| self.is_balance())
        {
            let why =
                format!("its group {group} would be suspended, which only operators may cause");
            return Some(Rejected::new(Reason::VmNotMovable, why));
        }
        let recent = self.state.store.recent().get(&vm.name).filter(|_| self.is_balance())?;
        let (until, last) = recent.cools_until(self.state.now, &self.state.limits.balance)?;
        let other = last.origin != self.request.origin;
        let reason = if other { Reason::OtherBalancer } else { Reason::VmCooling };
        let tried = if last.moved { "moved" } else { "tried to move" };
        let detail = format!("{} {tried} it from {} to {}", last.origin, last.source, last.target);
        Some(Rejected::new(reason, detail).by(last.batch).until(until))
    }

    /// The way to the cheapest host that takes a VM; if none does, what keeps it from the one that
    /// nearly would.
    fn choose(&self, at: usize, vm: &'a VmRecord, hosts: &[usize]) -> Result<Way, Rejected> {
        let one = self.leaving(vm);
        let freed = self.freed(at);
        let mut best = None;
        let mut closed = 0;
        let mut nearest: Option<(usize, Objection<'_>)> = None;
        for &host in hosts {
            let Some(objection) = self.objection(&one, host, freed.get(&host)) else {
                let price = self.price(&one, host);
                if best.is_none_or(|(least, _)| price < least) {
                    best = Some((price, host));
                }
                continue;
            };
            closed += 1;
            if nearest.as_ref().is_none_or(|(_, other)| objection.step() >= other.step()) {
                nearest = Some((host, objection));
            }
        }
        if let Some((_, host)) = best {
            let end = self.ends.get(host);
            return Ok(Way {
                source: vm.owner.clone(),
                target: end.name.clone(),
                via: self.via.get(&at).map(|&host| self.ends.get(host).name.clone()),
                memory_bytes: vm.memory_bytes,
                core_bytes: one.core_bytes[end.rack],
            });
        }
        let Some((host, objection)) = nearest else {
            return Err(Rejected::new(Reason::UnknownPlace, "no target is named"));
        };
        let mut why = self.tell(host, &objection);
        if closed > 1 {
            why.detail += &format!("; {} other targets cannot take it either", closed - 1);
        }
        Err(why)
    }

    /// What has left its host when a move comes to its turn, by host.
    fn freed(&self, at: usize) -> BTreeMap<usize, Freed<'a>> {
        let mut seen = vec![false; self.after.len()];
        let (mut next, mut freed) = (vec![at], BTreeMap::<usize, Freed<'a>>::new());
        seen[at] = true;
        // One that goes by a detour arrives behind moves that were not looked at yet.
        let by_detour = self.via.contains_key(&at);
        while let Some(one) = next.pop() {
            for &first in &self.after[one] {
                if std::mem::replace(&mut seen[first], true) {
                    continue;
                }
                next.push(first);
                let sure = matches!(self.verdicts[first], Some(Verdict::Accepted(_)));
                let vm = self.state.store.vm(&self.request.wishes[first].vm);
                let vm = vm.filter(|_| sure || by_detour);
                let Some((vm, host)) = vm.and_then(|vm| Some((vm, self.ends.number(&vm.owner)?)))
                else {
                    continue;
                };
                let of_host = freed.entry(host).or_default();
                of_host.bytes = of_host.bytes.saturating_add(vm.memory_bytes);
                of_host.vms.push(&vm.name);
            }
        }
        freed
    }

    fn note(&mut self, at: usize, verdict: Verdict) {
        if let Verdict::Accepted(way) = &verdict {
            if let Some(host) = self.ends.number(&way.target) {
                let end = self.ends.get_mut(host);
                end.coming += way.memory_bytes;
                end.arriving.push(at);
            }
            self.usage.take(&Taken {
                origin: &self.request.origin,
                ends: [&way.source, &way.target],
                core_bytes: way.core_bytes,
                at: self.state.now,
            });
        }
        self.verdicts[at] = Some(verdict);
    }

    /// The VM of a move that must come first and was rejected.
    fn rejected_before(&self, at: usize) -> Option<&VmName> {
        let is_rejected =
            |first: &&usize| matches!(self.verdicts[**first], Some(Verdict::Rejected(_)));
        let first = self.after[at].iter().find(is_rejected)?;
        Some(&self.request.wishes[*first].vm)
    }

    /// Every verdict: circles are told, what is behind a rejected move is rejected, and so is all
    /// if all must start.
    fn settle(mut self, order: &Order) -> Vec<Verdict> {
        let circles = order.circles.iter().map(|&one| &self.request.wishes[one].vm);
        let detail =
            format!("these moves wait for each other: {}", shorten(&circles.collect::<Vec<_>>()));
        for &at in &order.circles {
            let why = Rejected::new(Reason::Cycle, detail.as_str());
            self.verdicts[at] = Some(Verdict::Rejected(why));
        }
        let is_rejected = |verdict: &Option<Verdict>| matches!(verdict, Some(Verdict::Rejected(_)));
        let (_, followers) = links(&self.after);
        let all = 0..self.verdicts.len();
        let mut rejected: Vec<usize> = all.filter(|&at| is_rejected(&self.verdicts[at])).collect();
        while let Some(first) = rejected.pop() {
            for &at in &followers[first] {
                if !is_rejected(&self.verdicts[at]) {
                    let why = behind(&self.request.wishes[first].vm);
                    self.verdicts[at] = Some(Verdict::Rejected(why));
                    rejected.push(at);
                }
            }
        }
        let mut verdicts: Vec<Verdict> = self.verdicts.into_iter().flatten().collect();
        let rejected = verdicts.iter().position(|one| matches!(one, Verdict::Rejected(_)));
        if let Some(first) =
            rejected.filter(|_| self.request.admission == BatchAdmission::AllOrNone)
        {
            let vm = &self.request.wishes[first].vm;
            let detail = format!("VM {vm} is rejected, and the batch moves all VMs or none");
            let refused = Rejected::new(Reason::BatchRefused, detail).by(vm);
            for verdict in verdicts.iter_mut().filter(|one| matches!(one, Verdict::Accepted(_))) {
                *verdict = Verdict::Rejected(refused.clone());
            }
        }
        verdicts
    }
}

fn behind(vm: &VmName) -> Rejected {
    Rejected::new(Reason::Predecessor, format!("VM {vm} must move first, and is rejected")).by(vm)
}
