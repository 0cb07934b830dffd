//! One migration that leaves through the carrier, with all its connections.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rackferry_migrator::carrier::StreamProgress;
use rackferry_migrator::pace::Pace;
use rackferry_migrator::rack::Rack;
use rackferry_migrator::sender::Route;
use rackferry_migrator::sender::similar::{Departing, Similar};
use rackferry_migrator::stats::{Counters, Totals};
use rackferry_migrator_protocol::frame::{Holder, Listener};
use rackferry_model::carrier::{CarriedVm, CarrierPeer, Carry, crossing_to};
use rackferry_model::control::Progress;
use rackferry_model::{Compress, Outcome, Side};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::mirrors::Mirrors;
use crate::config::Prefer;
use crate::host::storage::Storage;
use crate::metrics::{self, Fallback, Meter};
use crate::migration::convert;
use crate::migration::disks::race::LAP;
use crate::rack::{Guest, Tenancy};
use crate::vm::foreign::ForeignQemu;

/// A migration waits so long for its rate and options.
const ADMISSION: Duration = Duration::from_secs(2);
/// A manager ends the QEMU of a VM that has moved within this.
const QEMU_ENDS: Duration = Duration::from_secs(30);
/// A migration that ended before its pause gets no further connection after this.
const GIVEN_UP: Duration = Duration::from_secs(1);
/// A manager may take so long to begin the next migration of a host.
const GAP: Duration = Duration::from_secs(50);
/// New mirrors are noticed within this.
const MIRRORS_EVERY: Duration = Duration::from_millis(50);
const RATE_OVER: Duration = Duration::from_millis(400);

#[derive(Default)]
struct State {
    /// Session and counters of each connection.
    connections: Vec<(u64, Arc<Counters>)>,
    departing: Option<Departing>,
    meter: Option<Meter>,
    /// When the bytes on the link were last counted, how many they were, and their rate.
    sent: Option<(Instant, u64, u64)>,
    failure: Option<String>,
    outcome: Option<Outcome>,
}

pub(super) struct CarriedMigration {
    /// The session of its first connection.
    pub session: u64,
    pub peer: CarrierPeer,
    pub listener: Listener,
    pub course: StreamProgress,
    pub pace: Arc<Pace>,
    pub order: watch::Sender<Option<Carry>>,
    /// Connections that are open.
    pub open: watch::Sender<usize>,
    /// The QEMU that sends.
    pub qemu: OnceLock<ForeignQemu>,
    pub mirrors: Mirrors,
    rack: Arc<Rack>,
    began: Instant,
    state: Mutex<State>,
}

impl std::fmt::Debug for CarriedMigration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.listener.fmt(f)
    }
}

impl CarriedMigration {
    pub fn new(
        rack: Arc<Rack>,
        session: u64,
        peer: CarrierPeer,
        listener: Listener,
        storage: Storage,
    ) -> Self {
        let departing = Departing::copied(rack.clone(), Holder { host: peer.member.id.0, session });
        let departing =
            departing.inspect_err(|why| Fallback::MemoryNotKept.report(&listener.name, why)).ok();
        let state = Mutex::new(State {
            departing,
            meter: Some(Meter::new(Side::Source)),
            ..State::default()
        });
        Self {
            session,
            peer,
            listener,
            course: StreamProgress::default(),
            pace: Arc::default(),
            order: watch::Sender::default(),
            open: watch::Sender::new(1),
            qemu: OnceLock::new(),
            mirrors: Mirrors::new(storage),
            rack,
            began: Instant::now(),
            state,
        }
    }

    /// How the pages of a connection travel, once the coordinator has answered.
    pub async fn route(&self, session: u64, tenancy: &Arc<Tenancy>) -> Route {
        let mut order = self.order.subscribe();
        let left = ADMISSION.saturating_sub(self.began.elapsed());
        if timeout(left, order.wait_for(Option::is_some)).await.is_err() {
            Fallback::CarriedWithoutLimit
                .report(&self.listener.name, "no coordinator has answered yet");
        }
        let usual = (crossing_to(&self.peer.rack), Default::default());
        let (crossing, options) = order.borrow().map_or(usual, |it| (it.crossing, it.options));
        let host = self.peer.member.id.0;
        let claimant = Holder { host, session };
        let guest = Guest::foreign(&self.listener.name, &self.listener.uuid);
        let is_ordered = order.borrow().is_some();
        let domain = match is_ordered {
            true => tenancy.leaves(&guest, options.dedup).await,
            false => tenancy.of(&guest),
        };
        let route = Route::new(
            self.rack.clone(),
            self.pace.clone(),
            &options,
            domain,
            crossing.0,
            claimant,
        );
        let similar = self.state.lock().departing.as_ref().map(|vm| Similar::new(vm, host));
        let is_used = route.claiming.is_some() && options.compress != Compress::Off;
        Route { similar: similar.filter(|_| is_used), ..route }
    }

    /// Applies what may change while it runs.
    pub fn steer(&self, order: &Carry, prefer: Prefer) {
        self.pace.set(order.rate.unwrap_or(0));
        let saves_bytes = prefer == Prefer::Bytes || order.options.compress == Compress::Always;
        self.course.allow_bypass(order.is_alone && order.rate.is_none() && !saves_bytes);
    }

    pub fn count(&self, session: u64, counters: Arc<Counters>) {
        self.state.lock().connections.push((session, counters));
    }

    pub fn broke(&self, why: String) {
        self.state.lock().failure.get_or_insert(why);
    }

    pub fn has_ended(&self) -> bool {
        self.state.lock().outcome.is_some()
    }

    /// For the moment when the guest is paused, and can still stay.
    pub async fn check_mirrors(self: Arc<Self>) -> Result<(), String> {
        // The search for it reports its own failure.
        let Some(qemu) = self.qemu.get() else { return Ok(()) };
        self.mirrors.check(qemu).await.inspect_err(|why| self.broke(why.clone()))
    }

    /// Waits for its end.
    pub async fn follow(&self) {
        let has_moved = tokio::select! {
            has_moved = self.has_moved() => has_moved,
            never = self.follow_mirrors() => match never {},
        };
        if let Some(qemu) = self.qemu.get().filter(|_| has_moved)
            && !self.mirrors.find(qemu).await.is_empty()
        {
            let why = "its stream has switched to post-copy, or was not parsed";
            Fallback::CarriedDiskUnchecked.report(&self.listener.name, why);
        }
        self.end(has_moved);
    }

    async fn follow_mirrors(&self) -> ! {
        loop {
            sleep(MIRRORS_EVERY).await;
            let Some(qemu) = self.qemu.get() else { continue };
            // Now, because QEMU stops writing to its images before the check.
            let images = self.mirrors.find(qemu).await;
            if self.course.seen().disks_are_equal {
                self.mirrors.writes.prepare(&images).await;
                sleep(LAP).await;
            }
        }
    }

    /// Only the manager knows the outcome, but it ends the QEMU of a VM that has moved.
    async fn has_moved(&self) -> bool {
        let mut open = self.open.subscribe();
        loop {
            // The sender is `self`.
            let _ = open.wait_for(|open| *open == 0).await;
            let seen = self.course.seen();
            let may_have_moved =
                seen.has_paused || seen.memory_bytes == 0 || seen.unparsed.is_some();
            let has_moved = async {
                match self.qemu.get().filter(|_| may_have_moved) {
                    Some(qemu) => matches!(timeout(QEMU_ENDS, qemu.ended()).await, Ok(Ok(()))),
                    None => {
                        sleep(GIVEN_UP).await;
                        seen.has_paused && self.state.lock().failure.is_none()
                    }
                }
            };
            tokio::select! {
                has_moved = has_moved => return has_moved,
                _ = open.changed() => {}
            }
        }
    }

    pub fn end(&self, has_moved: bool) {
        let mut state = self.state.lock();
        let vm = &self.listener.name;
        let Some(mut meter) = state.meter.take() else { return };
        let totals = state.totals();
        meter.read(&totals);
        state.outcome = Some(if has_moved { Outcome::Moved } else { Outcome::RolledBack });
        metrics::migration_ended(Side::Source, if has_moved { "moved" } else { "rolled_back" });
        info!(vm, has_moved, bytes = ?totals.bytes(), "a carried migration has ended");
        let seen = self.course.seen();
        if seen.is_encrypted {
            Fallback::CarriedEncrypted.report(vm, "QEMU's own TLS prevents any saving");
        } else if let Some(why) = &seen.unparsed {
            Fallback::CarriedUnparsed.report(vm, why);
        }
        // A broken connection cannot be measured either.
        if let Some(why) = seen.unmeasured.filter(|_| has_moved) {
            Fallback::CarriedUnmeasured
                .report(vm, format!("{why}; load the kernel module tcp_diag"));
        }
        let departing = state.departing.take();
        if has_moved {
            departing.into_iter().for_each(|vm| vm.moved_before(GAP));
        } else {
            state.connections.iter().for_each(|(session, _)| self.rack.revoke(*session));
        }
    }

    pub fn report(&self) -> CarriedVm {
        let mut state = self.state.lock();
        let seen = self.course.seen();
        let now = Instant::now();
        let totals = state.totals();
        state.meter.iter_mut().for_each(|meter| meter.read(&totals));
        let (at, bytes, rate) = state.sent.get_or_insert((now, 0, 0));
        if now - *at >= RATE_OVER {
            *rate = ((totals.wire_bytes - *bytes) as f64 / (now - *at).as_secs_f64()) as u64;
            (*at, *bytes) = (now, totals.wire_bytes);
        }
        let progress = Progress {
            pass1_ratio: (seen.memory_bytes - seen.remaining_bytes) as f64
                / seen.memory_bytes.max(1) as f64,
            round: seen.passes + 1,
            send_bytes_per_second: *rate,
            counters: convert::counters(&totals),
            ..Progress::none(seen.remaining_bytes)
        };
        CarriedVm {
            session: self.session,
            migration: self.order.borrow().map(|order| order.migration),
            name: self.listener.name.as_str().into(),
            uuid: self.listener.uuid.clone(),
            target: self.peer.member.host.clone(),
            memory_bytes: seen.memory_bytes,
            progress,
            outcome: state.outcome,
            reason: state.failure.clone().unwrap_or_default(),
            is_encrypted: seen.is_encrypted,
            is_unparsed: seen.is_memory_unparsed,
        }
    }
}

impl State {
    fn totals(&self) -> Totals {
        self.connections.iter().map(|(_, counters)| counters.totals().with_disk_apart()).sum()
    }
}
