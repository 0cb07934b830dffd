//! Transitions at the end of a transfer, a wait or a pause.

use rackferry_migrator_protocol::session::predict::Sample;

use super::{
    Bytes, Phase, Run, Said, Timer,
    session::{Leg, Verdict},
    tenants,
};
use crate::{
    admission::{Order, VmNumber},
    content::{PAGE, Part, STEPS, Zstd},
    population::Population,
};

/// A page of zeros is gone through this many times as fast as another one.
const ZEROS_FASTER: u64 = 4;
/// Passes of a VM that waits for its turn to stop begin so far apart, nanoseconds.
const REST: u64 = 250_000_000;
/// A move's share of a link does not rise above that of one whose every twentieth byte crosses it.
const THIN: f64 = 0.05;
/// What a session keeps under way on a link that is full, seconds (`window::DELAY_GOAL_US`).
const QUEUE: f64 = 0.04;
/// The coordinator hears of a rate that has changed by more than this part.
const NEWS: u64 = 50;
/// A link with less to spare is full, as a part of what the session has.
const FULL: f64 = 0.01;

impl Run<'_> {
    /// Carries out orders.
    pub(super) fn obey(&mut self) {
        while let Some(order) = self.orders.pop_front() {
            match order {
                Order::Prepare(vm, target) => {
                    let session = &mut self.sessions[vm as usize];
                    session.phase = Phase::Preparing;
                    session.way.target = target;
                    session.way.to = self.population.hosts[target as usize].rack;
                    self.wait(vm, self.scenario.hosts.prepare_ns);
                }
                Order::Start(vm, rate) => {
                    let name = &self.population.vms[vm as usize].name;
                    let accepted = self.scenario.moves.accepted(name);
                    let session = &mut self.sessions[vm as usize];
                    session.allowed = rate;
                    session.start(accepted);
                    self.find_path(vm);
                    self.copy_disks(vm, 0);
                }
                Order::Rate(vm, rate) => {
                    self.sessions[vm as usize].allowed = rate;
                    self.set_flow(vm);
                }
                Order::Stop(vm) => {
                    let session = &mut self.sessions[vm as usize];
                    session.granted = true;
                    if session.phase == Phase::Resting {
                        let timer = session.timer.take();
                        timer.map(|at| self.timers.remove(&(at, Timer::Vm(vm))));
                        self.stop(vm);
                    }
                }
                Order::Leave(vm) => {
                    self.sessions[vm as usize].phase = Phase::Left;
                    self.settled += 1;
                }
            }
        }
    }

    fn wait(&mut self, vm: VmNumber, ns: u64) {
        let at = self.now + ns;
        self.sessions[vm as usize].timer = Some(at);
        self.timers.insert((at, Timer::Vm(vm)));
    }

    fn find_path(&mut self, vm: VmNumber) {
        let session = &mut self.sessions[vm as usize];
        let path = self.network.path(session.way, self.scenario.ecmp, &mut self.chance);
        session.cut = path.is_none();
        session.path = path.unwrap_or_default();
    }

    /// Sends the next part of the disks, or else begins with the memory.
    fn copy_disks(&mut self, vm: VmNumber, step: u64) {
        let Population { vms, pools, .. } = self.population;
        let Some(disks) = vms[vm as usize].disks.as_ref().filter(|_| step < STEPS) else {
            return self.start_memory(vm);
        };
        let session = &mut self.sessions[vm as usize];
        session.phase = Phase::Disks(step);
        // A disk has one connection.
        session.most = self.scenario.hosts.vm_rate(0);
        let way = session.way;
        let scope = way.scope(self.strategy.dedup);
        let part =
            self.claims.scan(pools, &disks.blocks, scope, way.target, step, &mut session.claimed);
        let (content, references) = self.wire(disks.zstd, &part);
        // QEMU's mirror compresses nothing, whatever multifd does.
        let sent = if self.strategy.has_sessions() { content + references } else { part.total() };
        if way.from != way.to {
            self.measures.saving.disk_stock_bytes += self.framed(part.total());
            self.measures.saving.disk_wire_bytes += self.framed(sent);
        }
        self.begin(vm, part.total(), Bytes { disks: sent, ..Bytes::default() }, part.fetched);
    }

    fn start_memory(&mut self, vm: VmNumber) {
        // Plain precopy has one connection.
        let is_parallel = self.strategy.zstd || self.strategy.has_sessions();
        let bytes = if is_parallel { self.population.vms[vm as usize].memory.total() } else { 0 };
        let session = &mut self.sessions[vm as usize];
        session.most = self.scenario.hosts.vm_rate(bytes);
        session.start_memory(self.now);
        self.first_pass(vm, 0);
    }

    /// With the headers of the network.
    fn framed(&self, bytes: u64) -> u64 {
        bytes + bytes * self.scenario.overhead.headers / 1000
    }

    /// Sends the next part of the first pass.
    fn first_pass(&mut self, vm: VmNumber, step: u64) {
        let of = &self.population.vms[vm as usize];
        let session = &mut self.sessions[vm as usize];
        let scope = session.way.scope(self.strategy.dedup);
        let target = session.way.target;
        let pools = &self.population.pools;
        let claimed = &mut session.claimed;
        let part = match &mut self.pages {
            Some(pages) => pages.scan(vm, pools, &of.memory, scope, target, step),
            None => self.claims.scan(pools, &of.memory, scope, target, step, claimed),
        };
        let (content, other) = self.wire(self.ratio(vm), &part);
        let sent = Bytes { content, references: other, ..Bytes::default() };
        let units = part.content + part.referred + part.zero / ZEROS_FASTER;
        self.compare(vm, &part, content);
        self.begin(vm, units, sent, part.fetched);
    }

    /// Notes what stock QEMU would send for a part whose contents take `sent` bytes.
    fn compare(&mut self, vm: VmNumber, part: &Part, sent: u64) {
        let way = self.sessions[vm as usize].way;
        let overhead = &self.scenario.overhead;
        if way.from == way.to {
            return;
        }
        let filled = part.content + part.referred;
        self.measures.saving.stock_bytes +=
            self.framed(filled + (part.zero + filled) / PAGE * overhead.record);
        self.measures.saving.deduplication_bytes += self.framed(part.referred);
        self.measures.saving.compression_bytes += self.framed(part.content.saturating_sub(sent));
    }

    /// What a part of a first pass puts on the wire: content, and everything else.
    fn wire(&self, Zstd { own, common }: Zstd, part: &Part) -> (u64, u64) {
        let content = (part.content - part.common) * own / 100 + part.common * common / 100;
        let overhead = &self.scenario.overhead;
        if self.strategy.has_sessions() {
            (content, part.referred / PAGE * overhead.reference)
        } else {
            (content, (part.zero + part.content) / PAGE * overhead.record)
        }
    }

    /// What compression leaves of a VM's contents.
    fn ratio(&self, vm: VmNumber) -> Zstd {
        if self.strategy.zstd { self.population.vms[vm as usize].zstd } else { Zstd::even(100) }
    }

    /// Sends pages that were written since they were sent.
    fn again(&mut self, vm: VmNumber, phase: Phase, left: u64) {
        self.sessions[vm as usize].phase = phase;
        self.sessions[vm as usize].synced = self.now;
        let sent_again = left * self.ratio(vm).own / 100;
        self.compare(vm, &Part { content: left, ..Part::default() }, sent_again);
        self.begin(vm, left, Bytes { sent_again, ..Bytes::default() }, 0);
    }

    fn begin(&mut self, vm: VmNumber, units: u64, sent: Bytes, fetched: u64) {
        let sent = Bytes { headers: sent.total() * self.scenario.overhead.headers / 1000, ..sent };
        let units = units.max(PAGE);
        let wire = sent.total();
        let session = &mut self.sessions[vm as usize];
        if session.way.from != session.way.to {
            self.measures.bytes.add(&sent);
        }
        session.leg = Leg { units, wire, received: wire + fetched };
        session.left = units as f64;
        self.flying.push(vm);
        self.set_flow(vm);
    }

    /// What a session uses follows from its leg, its path and what it may send.
    fn set_flow(&mut self, vm: VmNumber) {
        let session = &mut self.sessions[vm as usize];
        let Leg { units, wire, received } = session.leg;
        if units == 0 {
            return;
        }
        let wire = wire as f64 / units as f64;
        let received = received as f64 / units as f64;
        let uses = &mut session.flow.uses;
        self.network.uses(&session.path, session.way, wire, received, uses);
        session.flow.weight = 1.0 / wire.max(THIN);
        let allowed = session.allowed.filter(|_| wire > 0.0 && !session.path.is_empty());
        let allowed = allowed.map_or(f64::INFINITY, |allowed| allowed as f64 / wire);
        let most = if session.cut { 0.0 } else { session.most };
        session.flow.cap = allowed.min(most);
        self.changed = true;
    }

    /// Sessions that have sent what they had to.
    pub(super) fn legs_end(&mut self) {
        let now = self.now;
        let mut ended = Vec::new();
        let sessions = &self.sessions;
        self.flying.retain(|&vm| {
            let over = sessions[vm as usize].ends <= now;
            ended.extend(over.then_some(vm));
            !over
        });
        for vm in ended {
            self.changed = true;
            self.moved_on = now;
            self.sessions[vm as usize].ends = u64::MAX;
            match self.sessions[vm as usize].phase {
                Phase::Disks(step) => self.copy_disks(vm, step + 1),
                Phase::First(step) if step + 1 < STEPS => {
                    self.sessions[vm as usize].phase = Phase::First(step + 1);
                    self.first_pass(vm, step + 1);
                }
                Phase::First(_) | Phase::Again => self.judge(vm),
                Phase::Last => {
                    self.sessions[vm as usize].phase = Phase::Starting;
                    self.wait(vm, self.scenario.hosts.stop_ns);
                }
                _ => {}
            }
        }
    }

    /// A pass is over: the VM stops, waits for its turn to, or gets another pass.
    fn judge(&mut self, vm: VmNumber) {
        let sample = self.sample(vm);
        let rackferry = self.strategy.has_sessions();
        let session = &mut self.sessions[vm as usize];
        let waited = self.now - session.synced;
        match session.judge(self.now, &sample, rackferry) {
            Verdict::Fits if session.granted => self.stop(vm),
            Verdict::Fits if !session.asked => {
                session.asked = true;
                self.rest(vm, REST.saturating_sub(waited));
                self.tell(Said::WantsStop(vm));
            }
            Verdict::Fits if waited < REST => self.rest(vm, REST - waited),
            // A pass over nothing takes no time: the next one would follow at the same moment, for
            // ever.
            Verdict::Again if sample.remaining_bytes == 0 => self.rest(vm, REST),
            Verdict::Fits | Verdict::Again => {
                self.again(vm, Phase::Again, sample.remaining_bytes);
            }
            Verdict::GiveUp => {
                session.phase = Phase::Waiting;
                self.claims.revoke(&mut session.claimed);
                self.pages.iter_mut().for_each(|pages| pages.revoke(vm));
                self.measures.gave_up += 1;
                self.tell(Said::GaveUp(vm));
            }
        }
    }

    /// Its next pass begins later.
    fn rest(&mut self, vm: VmNumber, ns: u64) {
        self.sessions[vm as usize].phase = Phase::Resting;
        self.wait(vm, ns);
    }

    /// The VM is stopped, with what it has written since it was looked at last.
    fn stop(&mut self, vm: VmNumber) {
        let session = &mut self.sessions[vm as usize];
        session.stopped = self.now;
        let left = session.written(&self.population.vms[vm as usize], self.now);
        self.again(vm, Phase::Last, left);
    }

    /// What a session sees of its link and its host.
    fn sample(&self, vm: VmNumber) -> Sample {
        let session = &self.sessions[vm as usize];
        let mut whole = Vec::new();
        self.network.uses(&session.path, session.way, 1.0, 1.0, &mut whole);
        let mut link_rate = f64::INFINITY;
        let mut spare = f64::INFINITY;
        // The last two are processors, not links.
        let links = whole.len() - 2;
        for (&(resource, part), &(_, used)) in whole.iter().zip(&session.flow.uses).take(links) {
            let left = self.divider.spare(resource);
            link_rate = link_rate.min((left + used * session.rate) / part);
            spare = spare.min(left / part);
        }
        link_rate = session.allowed.map_or(link_rate, |allowed| link_rate.min(allowed as f64));
        let sent = session.rate * session.leg.wire as f64 / session.leg.units as f64;
        Sample {
            remaining_bytes: session.written(&self.population.vms[vm as usize], self.now),
            in_flight_bytes: if spare < sent * FULL { (sent * QUEUE) as u64 } else { 0 },
            wire_ratio: self.ratio(vm).own as f64 / 100.0,
            link_rate,
            local_rate: session.most,
        }
    }

    /// Everything that is due.
    pub(super) fn timers_end(&mut self) {
        while let Some(&(at, timer)) = self.timers.first().filter(|(at, _)| *at <= self.now) {
            self.timers.remove(&(at, timer));
            match timer {
                Timer::Vm(vm) => self.waited(vm),
                Timer::Tick => {
                    self.timers.insert((at + self.tick_ns(), Timer::Tick));
                    self.tick();
                }
                Timer::Link(number, up) => {
                    self.network.set_up(&self.scenario.failures[number].link, up);
                    let of_all = &self.scenario.tenants;
                    self.tenants = tenants::flows(of_all, &self.network, &self.lanes);
                    self.moved_on = self.now;
                    for vm in self.flying.clone() {
                        self.find_path(vm);
                        self.set_flow(vm);
                    }
                }
            }
        }
    }

    fn waited(&mut self, vm: VmNumber) {
        let session = &mut self.sessions[vm as usize];
        session.timer = None;
        match session.phase {
            Phase::Preparing => self.tell(Said::Ready(vm)),
            Phase::Resting => self.judge(vm),
            Phase::Starting => {
                session.phase = Phase::Moved;
                session.claimed = Vec::new();
                let stop_ns = self.now - session.stopped;
                self.settled += 1;
                self.moved_on = self.now;
                self.measures.moved(self.now, stop_ns);
                self.tell(Said::Moved(vm));
            }
            _ => {}
        }
    }

    /// The coordinator hears what is sent where it has divided a limit.
    fn tick(&mut self) {
        for vm in self.flying.clone() {
            let session = &mut self.sessions[vm as usize];
            let sent = session.rate * session.leg.wire as f64 / session.leg.units as f64;
            let sent = sent as u64;
            // What it knows already changes nothing.
            let new = session.told.is_none_or(|told| told.abs_diff(sent) > told / NEWS);
            if new && session.allowed.is_some() && session.phase != Phase::Last {
                session.told = Some(sent);
                self.tell(Said::Sends(vm, sent));
            }
        }
        self.tell(Said::Tick);
    }
}
