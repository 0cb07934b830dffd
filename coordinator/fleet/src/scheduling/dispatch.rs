//! Starts queued migrations within limits and memory; examines only those whose blocker has
//! cleared.

use rackferry_model::{End, HostName, MigrationId, RunState, VmName, WaitCode};

use super::{Scheduling, batch_order, links::Loads, managed, pause, queue::Blocker, retry};
use crate::{
    hosts::{anti_affinity, capacity, cordoned, rules},
    ownership::{
        can_leave, dead,
        reconcile::{self, POWERED_OFF},
        unanswered,
    },
    placement::Obstacle,
    protection::{kept, moves},
    records::{MigrationRecord, Stage},
    state::{State, Wait},
};

/// Moves and targets looked at in one turn; the others come to theirs in the next.
const LOOKS: usize = 20_000;
/// Moves without a target that are looked at each second, whatever was released.
const ROTATED: usize = 4;

/// What is known for one pass over the queue.
struct Pass {
    under_way: u32,
    looks: usize,
    loads: Option<Loads>,
}

/// How a migration begins whose turn has come.
enum Start {
    /// By a session or a manager.
    Towards(HostName),
    /// By the pair of a protected VM. The migration stays queued.
    Failover,
}

impl Scheduling {
    /// Starts every queued move that may start, by class and age; the others say why they wait.
    pub(crate) fn dispatch(&mut self, state: &mut State) {
        self.queue.release_until(state.now);
        self.more = false;
        if !self.queue.has_work() {
            return;
        }
        let mut pass = Pass { under_way: capacity::under_way(state), looks: LOOKS, loads: None };
        while pass.looks > 0
            && let Some(id) = self.next_look(state, &mut pass)
        {
            self.look(state, id, None, &mut pass);
        }
        self.fill_freed_hosts(state, &mut pass);
        self.queue.forget_empty();
        self.more = pass.looks == 0;
    }

    /// The first move to look at: of those that must be, and of those whose blockers have room.
    fn next_look(&mut self, state: &State, pass: &mut Pass) -> Option<MigrationId> {
        let mut next = self.queue.ready();
        if is_full(state, pass) {
            return next.map(|(_, id)| id);
        }
        for (first, blocker) in self.queue.freed() {
            if next.is_some_and(|next| next < first) {
                continue;
            }
            if self.has_room(state, &blocker, pass) {
                next = Some(first);
            } else {
                self.queue.is_full(&blocker);
            }
        }
        next.map(|(_, id)| id)
    }

    fn has_room(&mut self, state: &State, blocker: &Blocker, pass: &mut Pass) -> bool {
        match blocker {
            Blocker::Leaving(host) => {
                capacity::busy_from(state, host) < state.limits.outgoing_per_host
            }
            Blocker::Reaching(host) => {
                capacity::busy_to(state, host) < state.limits.incoming_per_host
            }
            Blocker::Corridor(evacuation, from, to) => {
                let loads = pass.loads.get_or_insert_with(|| self.loads(state));
                self.link_room(state, *evacuation, from, to, loads).is_ok()
            }
            _ => true,
        }
    }

    /// Starts a move, perhaps towards a host that may take it now, or says why it waits.
    fn look(
        &mut self,
        state: &mut State,
        id: MigrationId,
        towards: Option<&HostName>,
        pass: &mut Pass,
    ) {
        pass.looks = pass.looks.saturating_sub(1);
        let before = self.queue.blocker(id).cloned();
        let Some(migration) = state.store.migration(id).cloned() else {
            return self.queue.remove(id);
        };
        if migration.stage != Stage::Queued {
            return self.queue.remove(id);
        }
        if let Some((end, gone)) = self.why_over(state, &migration) {
            return reconcile::end_migration(state, id, end, gone);
        }
        if let Some(why) = unanswered::unanswered(state, &migration)
            && retry::backs_off(state, &migration).is_none()
            && !moves::is_under_way(state, &migration)
        {
            return reconcile::end_migration(state, id, End::RolledBack, why);
        }
        let start = self.may_start(state, &migration, towards, pass);
        if let Some(live) = state.live.get_mut(&id) {
            live.may_fail_over = matches!(start, Ok(Start::Failover));
        }
        let (wait, blocker) = match start {
            Ok(Start::Towards(target)) => {
                self.queue.remove(id);
                self.wait_limits.forget(id);
                self.begin_in_outage(state, migration.evacuation);
                pass.under_way += 1;
                if let Some(loads) = &mut pass.loads {
                    self.add_load(state, &migration, &target, loads);
                }
                kept::forget_on(state, &migration.vm, &target);
                return self.prepare(state, id, target);
            }
            Ok(Start::Failover) => (Wait::new(WaitCode::Failover, &migration.target), soon(state)),
            Err(blocked) => blocked,
        };
        if before.as_ref() == Some(&blocker) {
            self.queue.is_full(&blocker);
        }
        self.wait_limits.wait(id, &blocker, state.now);
        self.queue.wait(id, migration.memory_bytes, blocker);
        state.show_wait(id, Some(wait));
    }

    fn why_over(&self, state: &State, migration: &MigrationRecord) -> Option<(End, String)> {
        let over = vm_gone(state, migration).or_else(|| self.in_vain(state, migration));
        let survives = |end| end == End::Lost && state.store.pair(&migration.vm).is_some();
        over.filter(|(end, _)| !survives(*end) && !moves::is_under_way(state, migration))
    }

    /// How to start, or why not yet.
    fn may_start(
        &mut self,
        state: &State,
        migration: &MigrationRecord,
        towards: Option<&HostName>,
        pass: &mut Pass,
    ) -> Result<Start, (Wait, Blocker)> {
        let source = &migration.source;
        if moves::is_under_way(state, migration) {
            return Ok(Start::Failover);
        }
        if let Some(paused) = migration.evacuation.filter(|&id| pause::is_paused(state, id)) {
            return Err((Wait::new(WaitCode::EvacuationPaused, paused), Blocker::Paused(paused)));
        }
        let held = migration.evacuation.and_then(|id| self.holds_in_outage(state, id));
        if let Some((wait, until)) = held.or_else(|| retry::backs_off(state, migration)) {
            return Err((wait, Blocker::Until(until)));
        }
        if let Some(first) = batch_order::awaits_others(state, migration) {
            return Err(first);
        }
        if let Some(busy) = self.awaits_job(state, migration) {
            return Err(busy);
        }
        let at_source = Blocker::Host(source.clone());
        if !state.is_connected(source) {
            return Err((Wait::new(WaitCode::SourceDisconnected, source), at_source));
        }
        if migration.managed.is_some() {
            managed::may_start(state, migration)?;
        } else if !state.listed_vm(source, &migration.vm).is_some_and(can_leave) {
            return Err((Wait::new(WaitCode::VmNotRunning, source), at_source));
        }
        if state.store.is_protected(&migration.vm) || moves::awaits_cleanup(state, migration) {
            return Ok(Start::Failover);
        }
        if is_full(state, pass) {
            let limit = state.limits.moves_total;
            let used = pass.under_way;
            let code = WaitCode::FleetBusy;
            let detail = String::new();
            return Err((Wait { code, detail, limit, used }, Blocker::Fleet));
        }
        let limit = state.limits.outgoing_per_host;
        let used = capacity::busy_from(state, source);
        if used >= limit {
            let wait = Wait::full(WaitCode::SourceBusy, source, limit, used);
            return Err((wait, Blocker::Leaving(source.clone())));
        }
        if let Some(wait) = cards_busy(state, migration, source) {
            return Err((wait, soon(state)));
        }
        let target = &migration.target;
        let target = match self.may_reach(state, migration, target, pass) {
            Ok(()) => target.clone(),
            Err(wait) => self.another_target(state, migration, wait, towards, pass)?,
        };
        let Some((id, better)) = managed::less_doubted(state, migration, &target) else {
            return Ok(Start::Towards(target));
        };
        let reached = self.may_reach(state, migration, &better, pass);
        reached.map(|()| Start::Towards(better)).map_err(|wait| (wait, Blocker::Targets(id)))
    }

    fn may_reach(
        &mut self,
        state: &State,
        migration: &MigrationRecord,
        target: &HostName,
        pass: &mut Pass,
    ) -> Result<(), Wait> {
        if state.is_declared_dead(target) {
            return Err(Wait::new(WaitCode::TargetCordoned, target));
        }
        let Some(agent) = state.reports.agents.get(target) else {
            return Err(Wait::new(WaitCode::TargetDisconnected, target));
        };
        if cordoned::is_cordoned(state, target) && !planted!(state, CordonOverlooked) {
            return Err(Wait::new(WaitCode::TargetCordoned, target));
        }
        let left = agent.vms.get(&migration.vm);
        if left.is_some_and(|vm| vm.run_state != RunState::Dead) {
            return Err(Wait::new(WaitCode::TargetDiscard, target));
        }
        let mut demand = capacity::demand(state, &migration.vm, migration.memory_bytes);
        // Of two queued moves of one group the first may begin.
        demand.rules = rules::of(state, &migration.vm, [target], MigrationRecord::is_ordered);
        let room = capacity::room_for(
            state,
            &demand,
            target,
            Some(migration.id),
            MigrationRecord::is_ordered,
        );
        room.admit(&demand).map_err(|obstacle| wait_for(obstacle, target))?;
        let limit = state.limits.incoming_per_host;
        let used = capacity::busy_to(state, target);
        if used >= limit {
            return Err(Wait::full(WaitCode::TargetBusy, target, limit, used));
        }
        if let Some(wait) = cards_busy(state, migration, target) {
            return Err(wait);
        }
        let from = state.rack_of(&migration.source);
        let to = state.rack_of(target);
        let loads = pass.loads.get_or_insert_with(|| self.loads(state));
        self.link_room(state, migration.evacuation, &from, &to, loads)
    }

    /// Another target for a VM of an evacuation whose target is gone, full or cordoned; else the
    /// reason stays, and what it is waited for.
    fn another_target(
        &mut self,
        state: &State,
        migration: &MigrationRecord,
        wait: Wait,
        towards: Option<&HostName>,
        pass: &mut Pass,
    ) -> Result<HostName, (Wait, Blocker)> {
        let target = &migration.target;
        let (patient, blocker) = match wait.code {
            WaitCode::NoRoom
            | WaitCode::NoDevice
            | WaitCode::Manager
            | WaitCode::TargetCordoned
            | WaitCode::AntiAffinity => (false, Blocker::Room(target.clone())),
            WaitCode::TargetDisconnected => {
                (!state.is_written_off(target), Blocker::Host(target.clone()))
            }
            WaitCode::TargetBusy => (true, Blocker::Reaching(target.clone())),
            WaitCode::CardBusy => (true, soon(state)),
            WaitCode::LinkFull => {
                let racks = (state.rack_of(&migration.source), state.rack_of(target));
                (true, Blocker::Corridor(migration.evacuation, racks.0, racks.1))
            }
            _ => (true, Blocker::Host(target.clone())),
        };
        let evacuation = migration.placed_by().and_then(|id| state.store.evacuation(id));
        let Some(evacuation) = evacuation.filter(|it| !patient && !it.target_hosts.is_empty())
        else {
            return Err((wait, blocker));
        };
        let looked_at = towards.map_or(&evacuation.target_hosts[..], std::slice::from_ref);
        let mut open = Vec::new();
        for host in looked_at.iter().filter(|host| *host != target) {
            pass.looks = pass.looks.saturating_sub(1);
            if self.may_reach(state, migration, host, pass).is_ok() {
                open.push(host.clone());
            }
        }
        let found = capacity::place_one(state, &migration.vm, migration.memory_bytes, &open);
        found.ok_or((wait, Blocker::Targets(evacuation.id)))
    }

    /// Moves that found no target go to hosts that may take them now.
    fn fill_freed_hosts(&mut self, state: &mut State, pass: &mut Pass) {
        while let Some(host) = self.queue.take_freed_host() {
            for evacuation in self.queue.without_targets() {
                let record = state.store.evacuation(evacuation);
                if !record.is_some_and(|record| record.target_hosts.contains(&host)) {
                    continue;
                }
                for (id, memory) in self.queue.list(&Blocker::Targets(evacuation)) {
                    if is_full(state, pass) || pass.looks == 0 {
                        return self.queue.keep_freed_host(host);
                    }
                    let own = state.store.migration(id).is_some_and(|m| m.target == host);
                    let room = anti_affinity::room_bytes(state, &host, own.then_some(id));
                    if room >= memory
                        && capacity::busy_to(state, &host) < state.limits.incoming_per_host
                    {
                        self.look(state, id, Some(&host), pass);
                    }
                }
            }
        }
    }

    /// A move is under way no more: what it took is free.
    pub(super) fn free_ends(&mut self, state: &State, source: &HostName, target: &HostName) {
        if planted!(state, ForgetsWaiting) {
            return;
        }
        self.queue.free(Blocker::Fleet);
        self.queue.free(Blocker::Leaving(source.clone()));
        if state.limits.manager_per_host > 0 {
            self.queue.release(&Blocker::Manager(source.clone()));
        }
        self.queue.free_corridors();
        self.free_room(target);
        self.slots_due = true;
        self.rates_due = true;
    }

    /// A host may take what it did not take before.
    pub(crate) fn free_room(&mut self, host: &HostName) {
        self.queue.free(Blocker::Reaching(host.clone()));
        self.queue.release(&Blocker::Room(host.clone()));
        self.queue.free_host(host);
    }

    /// A host takes less than before: a move that waits for its turn there may have to go
    /// elsewhere.
    pub(crate) fn tighten(&mut self, state: &State, host: &HostName) {
        for id in state.store.index().reaching(host).collect::<Vec<_>>() {
            let blocker = self.queue.blocker(id);
            if matches!(blocker, Some(Blocker::Reaching(_) | Blocker::Corridor(..))) {
                self.queue.look_again(id);
            }
        }
    }

    /// Queued moves that shall go to a host are looked at again: it takes none, or is away.
    pub(super) fn look_at_reaching(&mut self, state: &State, host: &HostName) {
        self.queue.look_again_at(state.store.index().reaching(host));
    }

    /// Queued moves that might go to a host are looked at again: it takes none any more, and it may
    /// have been the last.
    pub(crate) fn look_at_bound_for(&mut self, state: &State, host: &HostName) {
        self.look_at_reaching(state, host);
        let open = state.store.evacuations().values().filter(|one| one.ended.is_none());
        let theirs = open.filter(|one| one.target_hosts.contains(host)).map(|one| one.id);
        for evacuation in theirs.collect::<Vec<_>>() {
            self.look_at_evacuation(state, evacuation);
        }
    }

    /// Queued moves of a VM are looked at again.
    pub(super) fn look_at_vm(&mut self, state: &State, vm: &VmName) {
        self.queue.look_again_at(state.store.index().attempts_of_vm(vm));
    }

    /// Everything that waits is looked at again.
    pub(super) fn look_at_all(&mut self, state: &State) {
        self.queue.look_again_at(state.live.keys().copied());
    }

    /// Time has passed: the silence time-out of hosts and QEMUs may have.
    pub(super) fn dispatch_tick(&mut self, state: &State) {
        for host in self.queue.hosts_waited_for() {
            if state.is_written_off(&host) {
                let migrations = state.store.migrations();
                let elsewhere = |id: MigrationId, _: u64| {
                    migrations
                        .get(&id)
                        .is_some_and(|one| one.evacuation.is_some() && one.target == host)
                };
                self.queue.release_if(&Blocker::Host(host.clone()), elsewhere);
            }
            for (id, _) in self.queue.list(&Blocker::Host(host)) {
                let migration = state.store.migration(id);
                if migration.is_some_and(|one| unanswered::unanswered(state, one).is_some()) {
                    self.queue.look_again(id);
                }
            }
        }
        self.queue.free_corridors();
        self.queue.rotate(ROTATED);
    }

    /// Queued moves that could start now and do not: a blocker was released and nothing was looked
    /// at. Those without a target are left out: they are looked at in turn. For tests.
    pub(crate) fn overlooked(&mut self, state: &State) -> Vec<MigrationId> {
        if self.more {
            return Vec::new();
        }
        let mut pass = Pass { under_way: capacity::under_way(state), looks: LOOKS, loads: None };
        let waiting = state.live.keys().copied().filter(|&id| {
            self.queue.blocker(id).is_some_and(|one| !matches!(one, Blocker::Targets(_)))
        });
        let waiting: Vec<MigrationId> = waiting.collect();
        let mut overlooked = Vec::new();
        for id in waiting {
            let Some(migration) = state.store.migration(id).cloned() else { continue };
            let gone = self.why_over(state, &migration).is_some();
            if gone
                || matches!(
                    self.may_start(state, &migration, None, &mut pass),
                    Ok(Start::Towards(_))
                )
            {
                overlooked.push(id);
            }
        }
        overlooked
    }
}

fn is_full(state: &State, pass: &Pass) -> bool {
    pass.under_way >= state.limits.moves_total
}

/// Why a queued migration has nothing to move any more.
fn vm_gone(state: &State, migration: &MigrationRecord) -> Option<(End, String)> {
    if migration.managed.is_some() {
        return managed::vm_gone(state, migration);
    }
    let lost = |why: String| Some((End::Lost, why));
    // Its user has ended it, or it has found another way: nobody is to look for it.
    let Some(vm) = state.store.vm(&migration.vm) else {
        return Some((End::Ended, "the VM has ended".to_owned()));
    };
    if vm.owner != migration.source {
        return Some((End::Ended, format!("the VM is on {} now", vm.owner)));
    }
    let listed = state.listed_vm(&vm.owner, &vm.name);
    if listed.is_none() && dead::is_lost_with_its_host(state, vm) {
        return lost(format!("{} was declared dead", vm.owner));
    }
    match listed? {
        vm if vm.run_state != RunState::Dead => None,
        vm if vm.powered_off => Some((End::Ended, POWERED_OFF.to_owned())),
        _ => lost("its QEMU died".to_owned()),
    }
}

/// Why a VM whose devices migrate must wait at one of its hosts: cards migrate few functions at
/// a time.
fn cards_busy(state: &State, migration: &MigrationRecord, host: &HostName) -> Option<Wait> {
    let devices = |one: &MigrationRecord| {
        let mut copies = [&one.source, &one.target].into_iter();
        let copy = copies.find_map(|host| state.listed_vm(host, &one.vm));
        copy.map_or(0, |vm| vm.migrating_devices)
    };
    let own = Some(devices(migration)).filter(|own| *own > 0)?;
    let others = state.active_on(host).into_iter();
    let others = others.filter_map(|id| state.store.migration(id));
    let used = others.filter(|one| one.is_ordered()).map(devices).fold(0, u32::saturating_add);
    let limit = state.limits.device_migrations_per_host;
    (used > 0 && used.saturating_add(own) > limit)
        .then(|| Wait::full(WaitCode::CardBusy, host, limit, used))
}

/// With the next tick.
const fn soon(state: &State) -> Blocker {
    Blocker::Until(state.now.after(1_000_000_000))
}

fn wait_for(obstacle: Obstacle, host: &HostName) -> Wait {
    let (code, detail) = match obstacle {
        Obstacle::KeptApart { group, mate } => {
            (WaitCode::AntiAffinity, format!("{group}: {mate} is on {host}"))
        }
        Obstacle::Memory { .. } => (WaitCode::NoRoom, host.to_string()),
        Obstacle::Rule(why) => (WaitCode::Manager, format!("it would refuse {host}: {why}")),
        Obstacle::Unfit => (WaitCode::TargetCordoned, format!("{host} (by its manager)")),
        Obstacle::Devices(kind) => (WaitCode::NoDevice, format!("{kind} on {host}")),
    };
    Wait { code, detail, limit: 0, used: 0 }
}
