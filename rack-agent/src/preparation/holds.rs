//! What this host holds of VMs that are planned for it, and the rounds that bring it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use procfs::{Current, Meminfo};
use rackferry_agent_core::sharing;
use rackferry_migrator::conn::{Framed, Peer};
use rackferry_migrator::preparation::{self, MemoryProvider, RoundError};
use rackferry_migrator::rack::{PreparedMemory, Rack};
use rackferry_model::preparation::{HeldFigures, HeldReport, HoldOrder};
use rackferry_model::{MigrationId, VmName};
use rackferry_text::causes;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

use super::background::{self, MIGRATION_FIRST};
use super::room::{Held, Room};
use super::{Parts, session_of};
use crate::metrics::Fallback;
use crate::peer::{Call, CallError, is_host, not_expected};

/// The time between two looks at the host's memory, while anything is held.
const LOOK_EVERY: Duration = Duration::from_millis(200);

const NO_ROOM: &str = "its target has too little free memory for all of it: see \
                       `guest_memory_mib` and `scan.prepared_memory_mib` there";

#[derive(Debug)]
pub struct Holds {
    parts: Arc<Parts>,
    all: Mutex<BTreeMap<VmName, Hold>>,
    /// The bytes that all memories may grow to, by the last look.
    ceiling: AtomicU64,
    /// Locked during a look: two at a time would both make room.
    looking: Mutex<()>,
    ordered: Notify,
}

#[derive(Debug)]
struct Hold {
    order: HoldOrder,
    until: Option<Instant>,
    memory: Option<Arc<PreparedMemory>>,
    /// When the order of its session came.
    began: Instant,
    /// When the last whole round began, unless content was given up since.
    whole: Option<Instant>,
    refusal: String,
    /// Ends the connections of the order's session.
    calls: CancellationToken,
}

impl Hold {
    fn new(order: HoldOrder) -> Self {
        let (refusal, calls) = Default::default();
        Self {
            order,
            until: None,
            memory: None,
            began: Instant::now(),
            whole: None,
            refusal,
            calls,
        }
    }

    /// If it `has_lost` blocks, its earlier rounds are not whole any more. That must be noted here,
    /// because the loss itself is forgotten when the next round begins.
    fn follow(&mut self, order: HoldOrder, has_lost: bool) {
        if order.session != self.order.session {
            std::mem::take(&mut self.calls).cancel();
            if order.session.is_some() {
                self.refusal.clear();
                self.began = Instant::now();
                self.whole = self.whole.filter(|_| !has_lost);
            }
        }
        self.until =
            order.lasts_ms.and_then(|ms| Instant::now().checked_add(Duration::from_millis(ms)));
        self.order = order;
    }

    fn bytes(&self) -> u64 {
        self.memory.as_ref().map_or(0, |memory| memory.bytes())
    }

    /// A `loss` of blocks keeps its round from becoming whole. A refusal ends the round, so the loss
    /// is told only when the memory has come.
    fn reported_refusal(&self, loss: Option<String>) -> String {
        let awaits_memory = self.order.session.is_some() && self.whole != Some(self.began);
        loss.filter(|_| !awaits_memory).unwrap_or_else(|| self.refusal.clone())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.calls.cancel();
    }
}

impl Holds {
    pub fn start(parts: Arc<Parts>) -> Arc<Self> {
        let (all, ceiling, looking, ordered) = Default::default();
        let holds = Arc::new(Self { parts, all, ceiling, looking, ordered });
        tokio::spawn(holds.clone().watch());
        holds
    }

    pub fn obey(&self, orders: Vec<HoldOrder>) {
        let mut all = self.all.lock();
        let has_lost = |order: &HoldOrder| self.parts.disks.loss(order.vm.name.as_str()).is_some();
        let losses = Vec::from_iter(orders.iter().map(has_lost));
        self.parts.disks.keep(&orders);
        let mut before = std::mem::take(&mut *all);
        for (order, has_lost) in orders.into_iter().zip(losses) {
            let known = before.remove(&order.vm.name).filter(|known| known.order.vm == order.vm);
            let mut hold = known.unwrap_or_else(|| Hold::new(order.clone()));
            hold.follow(order, has_lost);
            all.insert(hold.order.vm.name.clone(), hold);
        }
        self.ordered.notify_one();
    }

    pub fn reports(&self) -> Vec<HeldReport> {
        let disks = &self.parts.disks;
        let report = |(vm, hold): (&VmName, &Hold)| {
            let (loss, memory_bytes) = (disks.loss(vm.as_str()), hold.bytes());
            let table =
                hold.memory.as_ref().map_or(0, |it| PreparedMemory::table_bytes(it.pages()));
            let whole = hold.whole.filter(|_| loss.is_none());
            HeldReport {
                vm: vm.clone(),
                session: hold.order.session,
                refusal: hold.reported_refusal(loss),
                age_ms: whole.map(|at| at.elapsed().as_millis() as u64),
                figures: HeldFigures {
                    memory_bytes,
                    taken_memory_bytes: memory_bytes + table,
                    ..disks.held(vm.as_str())
                },
            }
        };
        self.all.lock().iter().map(report).collect()
    }

    /// Drops what has expired or has no room any more, until the agent ends.
    async fn watch(self: Arc<Self>) {
        let mut had_lost = 0;
        loop {
            let holds_any = !self.all.lock().is_empty();
            if !holds_any {
                self.ordered.notified().await;
            }
            sleep(LOOK_EVERY).await;
            self.expire();
            let has_lost = |vm: &&VmName| self.parts.disks.loss(vm.as_str()).is_some();
            let lost = self.all.lock().keys().filter(has_lost).count();
            if std::mem::replace(&mut had_lost, lost) != lost {
                self.parts.changed.notify_one();
            }
            self.look().await;
        }
    }

    fn expire(&self) {
        let mut all = self.all.lock();
        let before = all.len();
        all.retain(|_, hold| hold.until.is_none_or(|until| until > Instant::now()));
        if all.len() < before {
            self.parts.disks.keep(&Vec::from_iter(all.values().map(|hold| hold.order.clone())));
            self.parts.changed.notify_one();
        }
    }

    async fn look(self: &Arc<Self>) {
        let holds = self.clone();
        if let Err(error) = spawn_blocking(move || holds.give_way()).await {
            error!(%error, "cannot make prepared memory give way to VMs");
        }
    }

    /// Shrinks the memories to the room that they have now. Blocks.
    fn give_way(&self) {
        let _looking = self.looking.lock();
        let vms = &self.parts.context.vms;
        // This comes first: a VM that is admitted meanwhile must not displace its own memory.
        let room = self.room();
        let entry = |(vm, hold): (&VmName, &Hold)| {
            Some((vm.clone(), hold.memory.clone()?, hold.order.session.is_some()))
        };
        let memories = Vec::from_iter(self.all.lock().iter().filter_map(entry));
        let mut memories = Vec::from_iter(memories.into_iter().map(|(vm, memory, grows)| {
            let held = Held { bytes: memory.bytes(), is_arriving: vms.has_memory_for(vm.as_str()) };
            (vm, memory, held, grows)
        }));
        // A round must not displace what is ready.
        memories.sort_by_key(|(_, _, held, grows)| (!held.is_arriving, *grows));
        let held = Vec::from_iter(memories.iter().map(|(_, _, held, _)| *held));
        self.ceiling.store(room.as_ref().map_or(0, |room| room.ceiling(&held)), Relaxed);
        let (kept, why) = match room {
            Ok(room) => (room.kept(&held), NO_ROOM.to_owned()),
            Err(error) => (vec![0; held.len()], format!("{error:#}")),
        };
        for ((vm, memory, held, _), kept) in memories.into_iter().zip(kept) {
            if kept < held.bytes {
                self.shrink(&vm, &memory, kept, &why);
            }
        }
    }

    fn room(&self) -> Result<Room> {
        let context = &self.parts.context;
        let kernel = Meminfo::current().context("its target cannot tell its free memory")?;
        Ok(Room {
            limit: context.config.scan.prepared_memory_mib.saturating_mul(1 << 20),
            unclaimed: context
                .vms
                .memory_free_bytes()
                .saturating_sub(context.memories.left_bytes()),
            available: kernel.mem_available.unwrap_or(kernel.mem_free),
            total: kernel.mem_total,
        })
    }

    fn shrink(&self, vm: &VmName, memory: &PreparedMemory, bytes: u64, why: &str) {
        let shrunk = memory.shrink_to(bytes);
        let mut all = self.all.lock();
        let Some(hold) = all.get_mut(vm) else { return };
        hold.calls.cancel();
        (hold.whole, hold.refusal) = (None, why.to_owned());
        if let Err(error) = shrunk {
            hold.memory = None;
            hold.refusal = causes(&error);
        }
        Fallback::PreparedMemoryGivenUp.report(vm.as_str(), &hold.refusal);
        self.parts.changed.notify_one();
    }

    /// See [`Preparer::called`](super::Preparer::called).
    pub async fn called(
        self: &Arc<Self>,
        round: MigrationId,
        part: u8,
        caller: &Peer,
        framed: Framed,
    ) -> Result<(), CallError> {
        let expects = |hold: &&Hold| {
            hold.order.session == Some(round) && is_host(caller, Some(&hold.order.source))
        };
        let found = |hold: &Hold| (hold.order.clone(), hold.calls.clone());
        let found = self.all.lock().values().find(expects).map(found);
        let (order, calls) = found.ok_or_else(not_expected)?;
        let peers = &self.parts.context.peers;
        let rack = peers.rack().cloned().ok_or_else(not_expected)?;
        let call = peers.accept(framed).await?;
        self.look().await;
        let vm = order.vm.name.clone();
        let arrival = Arrival { holds: self.clone(), rack, order };
        let work = background::run(arrival.receive(session_of(round, part), part, call));
        if let Some(Err(error)) = calls.run_until_cancelled(work).await {
            info!(%vm, error = format!("{error:#}"), "a round of its preparation has ended early");
        }
        Ok(())
    }
}

/// A connection of a round.
struct Arrival {
    holds: Arc<Holds>,
    rack: Arc<Rack>,
    order: HoldOrder,
}

impl Arrival {
    async fn receive(self, session: u64, part: u8, call: Call) -> Result<()> {
        if part == 0 {
            let framed = call.into_framed();
            return Ok(
                Box::pin(preparation::receive(framed, self.rack.clone(), session, &self)).await?
            );
        }
        let Parts { context, disks, .. } = &*self.holds.parts;
        let work = Box::pin(disks.receive(&self.order, session, call));
        background::unless_moving(&context.memories, work).await
    }

    /// Changes the VM's hold, unless the round has been ended meanwhile.
    fn with_hold<T>(&self, change: impl FnOnce(&mut Hold) -> T) -> Option<T> {
        let mut all = self.holds.all.lock();
        let hold = all.get_mut(&self.order.vm.name)?;
        let is_same = hold.order.vm == self.order.vm && hold.order.session == self.order.session;
        (is_same && !hold.calls.is_cancelled()).then(|| change(hold))
    }

    fn new_memory(&self, pages: u32) -> Result<Option<Arc<PreparedMemory>>, String> {
        let domain = self.order.vm.domain.clone().ok_or_else(|| RoundError::NoDedup.to_string())?;
        if PreparedMemory::table_bytes(pages) > self.holds.ceiling.load(Relaxed) {
            return Err(NO_ROOM.to_owned());
        }
        let new =
            || PreparedMemory::new(self.rack.clone(), sharing::id(domain), pages).map(Arc::new);
        (pages > 0).then(new).transpose().map_err(|error| causes(&error))
    }
}

impl MemoryProvider for Arrival {
    fn memory(&self, pages: u32) -> Result<Option<Arc<PreparedMemory>>, String> {
        let known = self.with_hold(|hold| hold.memory.clone()).flatten();
        if let Some(known) = known.filter(|memory| memory.pages() == pages) {
            return Ok(Some(known));
        }
        let new = self.new_memory(pages)?;
        let replaced = self.with_hold(|hold| (hold.memory, hold.whole) = (new.clone(), None));
        replaced.map(|()| new).ok_or_else(|| "it was stopped".to_owned())
    }

    fn allows(&self) -> Result<(), String> {
        if self.holds.parts.context.memories.traffic.is_moving() {
            return Err(MIGRATION_FIRST.to_owned());
        }
        let bytes: u64 = self.holds.all.lock().values().map(Hold::bytes).sum();
        if bytes > self.holds.ceiling.load(Relaxed) { Err(NO_ROOM.to_owned()) } else { Ok(()) }
    }

    fn completed(&self) {
        self.with_hold(|hold| hold.whole = Some(hold.began));
        self.holds.parts.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use rackferry_model::preparation::{PreparedKind, PreparedVm};

    use super::*;

    fn order(round: u64) -> HoldOrder {
        let kind = PreparedKind::Live;
        HoldOrder {
            vm: PreparedVm { name: "web".into(), kind, uuid: None, domain: None },
            source: "a1".into(),
            memory_bytes: 0,
            lasts_ms: None,
            session: Some(MigrationId(round)),
        }
    }

    #[test]
    fn content_that_has_lost_blocks_has_no_age_while_the_next_round_runs() {
        let mut hold = Hold::new(order(1));
        hold.whole = Some(hold.began);
        hold.follow(order(2), false);
        assert!(hold.whole.is_some());
        hold.follow(order(3), true);
        hold.follow(order(3), false);
        assert_eq!(hold.whole, None);
    }

    #[test]
    fn blocks_that_are_lost_during_a_round_fail_it_when_its_memory_has_come() {
        let mut hold = Hold::new(order(1));
        let told = |hold: &Hold| hold.reported_refusal(Some("lost".to_owned()));
        assert_eq!(told(&hold), "");
        hold.whole = Some(hold.began);
        assert_eq!(told(&hold), "lost");
        assert_eq!(hold.reported_refusal(None), "");
        (hold.whole, hold.order.session) = (None, None);
        assert_eq!(told(&hold), "lost");
    }
}
