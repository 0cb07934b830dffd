//! The rounds that this host sends, and what it remembers between them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rackferry_agent_core::sharing;
use rackferry_dedup_index::DomainId;
use rackferry_migrator::memory::GuestMemory;
use rackferry_migrator::pace::Pace;
use rackferry_migrator::preparation::{self, History, RoundError, Tally};
use rackferry_migrator::sender::Route;
use rackferry_migrator_protocol::frame::{Holder, Role};
use rackferry_model::preparation::{PreparedKind, PreparedVm, Round, RoundReport, SendOrder};
use rackferry_model::{Compress, Dedup, MigrationId, MoveOptions, VmName};
use tokio::task::spawn_blocking;
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use super::{Parts, background, session_of};
use crate::peer::{Address, Call};
use crate::rack::Peers;
use crate::vm::VmManager;
use crate::vm::foreign::ForeignQemu;

/// Locked by the round that runs.
type SharedHistory = Arc<tokio::sync::Mutex<History>>;

/// By VM.
#[derive(Debug, Default)]
pub struct Rounds(Mutex<BTreeMap<VmName, Source>>);

#[derive(Debug)]
struct Source {
    vm: PreparedVm,
    history: SharedHistory,
    latest: Option<Begun>,
}

/// A round that runs, or has ended.
#[derive(Debug)]
struct Begun {
    session: MigrationId,
    pace: Arc<Pace>,
    tally: Arc<Tally>,
    end: Arc<OnceLock<Result<(), String>>>,
    task: AbortOnDropHandle<()>,
}

/// One round, as its connections see it.
#[derive(Debug)]
pub struct Sending {
    pub vm: PreparedVm,
    pub domain: DomainId,
    pub tally: Arc<Tally>,
    round: Round,
    peers: Peers,
    pace: Arc<Pace>,
    /// The connections for disks so far.
    parts: AtomicU8,
}

impl Rounds {
    pub fn obey(&self, parts: &Arc<Parts>, orders: Vec<SendOrder>) {
        let mut sources = self.0.lock();
        let mut before = std::mem::take(&mut *sources);
        for SendOrder { vm, round } in orders {
            let known = before.remove(&vm.name).filter(|known| known.vm == vm);
            let mut source =
                known.unwrap_or_else(|| Source { vm, history: Arc::default(), latest: None });
            source.follow(parts, round);
            sources.insert(source.vm.name.clone(), source);
        }
    }

    pub fn reports(&self) -> Vec<RoundReport> {
        let report = |(vm, source): (&VmName, &Source)| {
            let Begun { session, tally, end, .. } = source.latest.as_ref()?;
            let end = end.get().cloned();
            Some(RoundReport { vm: vm.clone(), session: *session, end, figures: tally.figures() })
        };
        self.0.lock().iter().filter_map(report).collect()
    }
}

impl Source {
    /// Runs this round once, and no other.
    fn follow(&mut self, parts: &Arc<Parts>, round: Option<Round>) {
        match (&self.latest, round) {
            (Some(latest), Some(round)) if latest.session == round.session => {
                latest.pace.set(round.rate.unwrap_or(0));
            }
            (_, Some(round)) => self.latest = Some(self.begin(parts.clone(), round)),
            (Some(latest), None) => {
                latest.task.abort();
                latest.end.get_or_init(|| Err("it was stopped".to_owned()));
            }
            (None, None) => {}
        }
    }

    fn begin(&self, parts: Arc<Parts>, round: Round) -> Begun {
        let (session, pace, tally) =
            (round.session, Arc::<Pace>::default(), Arc::<Tally>::default());
        pace.set(round.rate.unwrap_or(0));
        let sending = Sending::new(&parts.context.peers, &self.vm, round, &pace, &tally);
        let (end, history) = (Arc::<OnceLock<_>>::default(), self.history.clone());
        let (vm, ended, counted) = (self.vm.name.clone(), end.clone(), tally.clone());
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let used = parts.clone();
            let work = background::run(async move { sending?.run(&used, &history).await });
            let result = background::unless_moving(&parts.context.memories, work).await;
            let result = result.map_err(|error| format!("{error:#}"));
            info!(%vm, ?result, figures = ?counted.figures(), "a round of its preparation has ended");
            ended.get_or_init(|| result);
            parts.changed.notify_one();
        }));
        Begun { session, pace, tally, end, task }
    }
}

impl Sending {
    fn new(
        peers: &Peers,
        vm: &PreparedVm,
        round: Round,
        pace: &Arc<Pace>,
        tally: &Arc<Tally>,
    ) -> Result<Self> {
        ensure!(
            !peers.tenancy().is_off(vm.name.as_str()),
            "its last migration had `--dedup off`, so it shares no content until the next one"
        );
        Ok(Self {
            vm: vm.clone(),
            domain: vm.domain.clone().map(sharing::id).ok_or(RoundError::NoDedup)?,
            tally: tally.clone(),
            round,
            peers: peers.clone(),
            pace: pace.clone(),
            parts: AtomicU8::new(0),
        })
    }

    /// Makes a further connection to the target, for disks.
    pub async fn call(&self) -> Result<(Call, Route)> {
        let before = self.parts.try_update(Relaxed, Relaxed, |parts| parts.checked_add(1));
        self.call_for(before.ok().context("it has too many images")? + 1).await
    }

    async fn call_for(&self, part: u8) -> Result<(Call, Route)> {
        let Round { session, crossing, target, .. } = &self.round;
        let rack = self.peers.rack().context("not welcomed")?.clone();
        let role = Role::Prepare { round: session.0, part };
        let call = self.peers.call(Address::from(target), role).await;
        let call = call.with_context(|| format!("cannot call {}", target.host))?;
        // No VM waits for a round, so bytes matter more than time.
        let options = MoveOptions {
            dedup: Dedup::Rack,
            compress: Compress::Always,
            ..MoveOptions::default()
        };
        let claimant = Holder { host: target.id.0, session: session_of(*session, part) };
        let (pace, domain) = (self.pace.clone(), Some(self.domain));
        Ok((call, Route::new(rack, pace, &options, domain, crossing.0, claimant)))
    }

    /// Memory goes last: it changes fastest, and its page cache is then found in the disks.
    async fn run(self, parts: &Parts, history: &SharedHistory) -> Result<()> {
        let mut history = history.lock().await;
        let memory = memory_of(&parts.context.vms, &self.vm).await?;
        self.tally.expect(memory.as_deref().map_or(0, GuestMemory::bytes));
        // The memory is worth sending also if a disk has no room.
        let disks = Box::pin(parts.disks.send(&self)).await;
        let (call, route) = self.call_for(0).await?;
        let (framed, memory) = (call.into_framed(), memory.as_deref());
        let lacks_disks = disks.is_err();
        Box::pin(preparation::send(framed, route, memory, lacks_disks, &mut history, &self.tally))
            .await?;
        disks
    }
}

/// None if the VM is shut off.
async fn memory_of(vms: &VmManager, vm: &PreparedVm) -> Result<Option<Arc<GuestMemory>>> {
    match vm.kind {
        PreparedKind::ShutOff => Ok(None),
        PreparedKind::Live => {
            let vm = vms.get(vm.name.as_str())?;
            // Whoever reads a missing page waits for it.
            ensure!(vm.last_facts().post_copy.is_none(), "its post-copy has not ended");
            vm.memory().context("the agent cannot read its memory").map(Some)
        }
        PreparedKind::Managed => {
            let uuid = vm.uuid.clone().context("it has no UUID")?;
            let open = move || {
                let qemu = ForeignQemu::by_uuid()?.remove(&uuid);
                qemu.context("its QEMU does not run on this host")?.memory()
            };
            Ok(Some(Arc::new(spawn_blocking(open).await??)))
        }
    }
}
