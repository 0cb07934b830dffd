//! A domain that leaves: its stream, its handover and its rollback.

mod session;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use rackferry_libvirt::moves::Departure;
use rackferry_libvirt::phases::Copy;
use rackferry_libvirt::wire::call::{self, Cookie};
use rackferry_libvirt::wire::{Call, Domain, Parameter, Value};
use rackferry_migrator::channel::Channel;
use rackferry_migrator::qmp::{Latch, Qmp};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::abort::Job;
use super::guards::Guard;
use super::guards::definition::Bar;
use super::limits::HOLDING_MS;
use super::link::Link;
use super::stopped::{guard, unguard};
use super::suspension::Suspension;
use crate::host::scope;
use crate::libvirt::{has_died, sockets};
use crate::metrics::Fallback;
use crate::vm::VmDir;
use crate::vm::driver::Driver;
use crate::vm::state_dir::{note, remove_if_there};

/// The most that QEMU takes as the limit of a pause, milliseconds.
const DOWNTIME_MAX_MS: u64 = 2_000_000;
/// libvirt answers within this, except while QEMU stops the domain.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// A libvirt that has not resumed the domain by then is its operator's to mend.
const ROLLBACK_LIMIT: Duration = Duration::from_secs(30);

const NOT_ENDED: &str = "libvirt has not ended the domain's migration yet: see rackferry doctor";

/// Hands libvirt's last cookie to the agent of the target, once the domain is stopped.
pub type Hand = Box<dyn FnOnce(Cookie) -> BoxFuture<'static, ()> + Send>;

/// A domain whose target is prepared.
pub struct Departs {
    /// Its migration, begun.
    pub departure: Departure,
    /// The cookie with which the target's libvirt has answered Prepare.
    pub cookie: Cookie,
    /// Takes the last cookie.
    pub hand: Hand,
    /// The definition that its target was sent.
    pub definition: Option<String>,
    /// Otherwise libvirt puts the definition into its last cookie, with any bar that it has by then.
    pub is_defined_at_target: bool,
    /// Its operator has paused it.
    pub is_paused: bool,
    /// QEMU may slow its guest down.
    pub converges: bool,
    /// The guard of the domain's status file.
    pub status_guard: Guard,
}

/// How far the stream of a domain is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Prepared,
    /// Its disks first, if some are copied.
    Sending,
    /// The domain is stopped for good.
    Sent,
    /// The stream must be closed for libvirt to report more.
    Failing(String),
    /// libvirt is done with it. `has_ended`: its QEMU is gone.
    Failed {
        why: String,
        has_ended: bool,
    },
}

impl Stage {
    /// Whether libvirt has nothing more to do for the stream.
    pub(super) fn is_over(&self) -> bool {
        matches!(self, Self::Sent | Self::Failed { .. })
    }
}

/// A domain that leaves.
pub struct Leaving {
    link: Link,
    domain: Domain,
    /// Process id of the domain's QEMU.
    pid: Option<u32>,
    monitor: Qmp,
    latch: Latch,
    bar: Bar,
    dir: VmDir,
    memory_bytes: u64,
    definition: Option<String>,
    is_defined_at_target: bool,
    awaits_ack: bool,
    converges: bool,
    is_throttled: AtomicBool,
    suspension: Suspension,
    shut: Arc<AtomicBool>,
    stage: watch::Sender<Stage>,
    held: Arc<Mutex<Held>>,
}

/// What waits for its next step. Locked for a move only.
#[derive(Default)]
struct Held {
    /// Until Perform.
    departs: Option<Departs>,
    /// The stream that has followed the disks, until its session begins.
    stream: Option<(UnixStream, Vec<Channel>)>,
    /// The task that keeps the disks equal.
    disks: Option<AbortHandle>,
    /// From [`Stage::Sent`] until Confirm.
    stopped: Option<Departure>,
    /// QEMU has connected its stream.
    has_stream: bool,
    /// The rollback has begun.
    is_given_up: bool,
}

impl std::fmt::Debug for Leaving {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Leaving").field("domain", &self.domain).finish_non_exhaustive()
    }
}

impl Leaving {
    pub(super) fn new(driver: &super::DomainDriver, mut departs: Departs) -> Self {
        Self {
            link: driver.link.clone(),
            domain: driver.domain.clone(),
            pid: driver.pid,
            monitor: driver.monitor(),
            latch: driver.latch(),
            bar: Bar::new(&driver.link, &driver.domain, &driver.dir),
            dir: driver.dir.clone(),
            memory_bytes: driver.memory_bytes,
            definition: departs.definition.take(),
            is_defined_at_target: departs.is_defined_at_target,
            awaits_ack: departs.departure.awaits_ack(&departs.cookie),
            converges: departs.converges,
            is_throttled: AtomicBool::new(false),
            suspension: Suspension::new(driver, &departs),
            shut: departs.departure.shut(),
            stage: watch::Sender::new(Stage::Prepared),
            held: Arc::new(Mutex::new(Held { departs: Some(departs), ..Held::default() })),
        }
    }

    /// Which domain it is.
    #[must_use]
    pub fn domain(&self) -> &Domain {
        &self.domain
    }

    /// To be set before QEMU is told that the target has everything.
    #[must_use]
    pub fn shut(&self) -> Arc<AtomicBool> {
        self.shut.clone()
    }

    /// Has libvirt copy the disks; ends when they are equal. `disks`: the task that carries them.
    pub async fn copy_disks(&self, disks: AbortHandle, channels: u8) -> Result<(), String> {
        self.held.lock().disks = Some(disks);
        let stream = self.connect(channels).await?;
        self.held.lock().stream = Some(stream);
        Ok(())
    }

    /// Bytes of disks that are yet to be copied, if libvirt reports them.
    pub async fn disk_backlog(&self) -> Option<u64> {
        let (_, figures) = self.link.call(call::job_statistics(&self.domain)).await.ok()?;
        figure(&figures, "disk_remaining")
    }

    pub(super) fn stage(&self) -> Stage {
        self.stage.borrow().clone()
    }

    /// Whether it is rolled back, and libvirt is not done with that.
    pub(super) fn rolls_back(&self) -> bool {
        self.held.lock().is_given_up && !self.stage().is_over()
    }

    /// Its migration, if that has stopped it for good.
    pub(super) fn take_stopped(&self) -> Option<Departure> {
        self.held.lock().stopped.take()
    }

    /// It is stopped, and nobody else can have resumed it.
    pub(super) fn is_locked(&self) -> bool {
        self.held.lock().stopped.as_ref().is_some_and(Departure::is_locked)
    }

    /// Begins Perform; the connections that QEMU sends memory by.
    async fn connect(&self, channels: u8) -> Result<(UnixStream, Vec<Channel>), String> {
        let socket = sockets::departure(&self.domain);
        let failed = |error| format!("cannot use {}: {error}", socket.display());
        let listener = sockets::listen(&self.domain, &socket).map_err(failed)?;
        let mut departs =
            self.held.lock().departs.take().ok_or("its migration has begun already")?;
        departs.departure.use_channels(channels);
        self.stage.send_replace(Stage::Sending);
        tokio::spawn(self.suspension.clone().watch(self.stage.subscribe()));
        let stage = self.stage.clone();
        tokio::spawn(perform(
            departs,
            socket.clone(),
            stage,
            self.held.clone(),
            self.dir.clone(),
            self.latch.clone(),
            self.bar.clone(),
        ));
        let all =
            async { Ok((listener.accept().await?.0, Channel::accept(&listener, channels).await?)) };
        let connected = tokio::select! {
            connected = all => connected.map_err(failed),
            (why, _) = self.failure() => Err(why),
        };
        remove_if_there(&socket).map_err(failed)?;
        let connected = connected.inspect(|(_, channels)| scope::for_channel_holders(channels))?;
        self.held.lock().has_stream = true;
        // Only now, so that libvirt restores the operator's limit even without this agent. QEMU gets
        // nowhere while its stream is not read, unless it is at its end already and answers late.
        let held = timeout(ANSWER_LIMIT, self.link.call(self.pause_limit(HOLDING_MS))).await;
        held.ok().transpose().map_err(|error| error.to_string())?;
        Ok(connected)
    }

    fn pause_limit(&self, millis: u64) -> Call<()> {
        call::set_max_downtime(&self.domain, millis.clamp(1, DOWNTIME_MAX_MS))
    }

    async fn until(&self, is_so: impl FnMut(&Stage) -> bool) -> Stage {
        let mut stages = self.stage.subscribe();
        // The sender lives in self.
        stages.wait_for(is_so).await.map_or(Stage::Prepared, |stage| stage.clone())
    }

    /// Waits until the stream has failed: why, and whether QEMU has ended.
    async fn failure(&self) -> (String, bool) {
        match self.until(|stage| matches!(stage, Stage::Failing(_) | Stage::Failed { .. })).await {
            Stage::Failed { why, has_ended } => (why, has_ended),
            Stage::Failing(why) => (why, false),
            _ => Default::default(),
        }
    }

    /// Ends the migration, and waits until libvirt is done with it. A session closes its stream
    /// first.
    pub(super) async fn abort(&self) -> Stage {
        let departs = {
            let mut held = self.held.lock();
            // A QEMU that stops its domain waits for the disks, and libvirt for QEMU.
            held.disks.take().inspect(AbortHandle::abort);
            held.stream = None;
            if !std::mem::replace(&mut held.is_given_up, true) {
                let may_pause = held.has_stream && !self.shut.load(Ordering::SeqCst);
                let (suspension, stages) = (self.suspension.clone(), self.stage.subscribe());
                tokio::spawn(Job { suspension, stages, may_pause }.end());
            }
            held.departs.take()
        };
        if let Some(Departs { mut departure, .. }) = departs {
            let stage = self.stage.clone();
            tokio::spawn(async move {
                let has_ended = departure.give_up().await == Copy::Ended;
                stage.send_replace(Stage::Failed { why: "it was given up".to_owned(), has_ended });
            });
        }
        self.until(Stage::is_over).await
    }

    /// Ends the migration, and has the domain do what it did before. Gives whether its QEMU has
    /// ended.
    pub(super) async fn go_back(&self) -> Result<bool, String> {
        let back = async {
            if let Stage::Failed { has_ended, .. } = self.abort().await {
                return Ok(has_ended);
            }
            if !self.is_locked() {
                // A guard may have locked it again, and lets go with the note.
                note::clear_stream_sent(&self.dir).map_err(|error| error.to_string())?;
            }
            // Before it runs: it must not be reported as moved out any more.
            let why = "it was rolled back".to_owned();
            self.stage.send_replace(Stage::Failed { why, has_ended: false });
            if let Some(mut departure) = self.take_stopped() {
                let (monitor, dir, qemu) = (self.monitor.clone(), self.dir.clone(), self.pid);
                // The task outlasts the time-out, because nobody can resume a latched domain.
                let unguarded = tokio::spawn(async move {
                    unguard(&mut departure, &monitor, &dir, qemu).await;
                    note::clear_stream_sent(&dir).map(|()| departure)
                });
                let unguarded = unguarded.await.map_err(io::Error::other).flatten();
                unguarded.map_err(|error| error.to_string())?.stays().await;
            }
            Ok(false)
        };
        let late = || Err(NOT_ENDED.to_owned());
        let (back, ()) = tokio::join!(timeout(ROLLBACK_LIMIT, back), self.bar.forgo());
        back.unwrap_or_else(|_| late())
    }
}

/// Perform, and what follows from it.
async fn perform(
    Departs { mut departure, cookie, hand, is_paused, status_guard, .. }: Departs,
    socket: std::path::PathBuf,
    stage: watch::Sender<Stage>,
    held: Arc<Mutex<Held>>,
    dir: VmDir,
    latch: Latch,
    bar: Bar,
) {
    let (handed, mut why) = match departure.perform(&socket, &cookie).await {
        // QEMU cannot complete without the target's word: libvirt has mistaken a pause for that.
        Ok(_) if held.lock().is_given_up && !departure.shut().load(Ordering::SeqCst) => {
            departure.stays().await;
            (None, "it was rolled back".to_owned())
        }
        Ok(cookie) => (Some(hand(cookie)), String::new()),
        Err(error) => {
            // A QEMU that knows of the target's success may have completed all the same.
            if !departure.shut().load(Ordering::SeqCst) {
                stage.send_replace(Stage::Failing(error.to_string()));
            }
            (None, error.to_string())
        }
    };
    let settled = async {
        // libvirt resumes no domain that its operator has paused.
        if departure.settle().await == Copy::Stopped && !is_paused && !status_guard.runs() {
            if !has_died(departure.domain()) && departure.is_locked() {
                Fallback::StatusNotKept.report(&departure.domain().name, "its lock is renewed");
            }
            if let Err(error) = departure.renew_lock().await {
                why = format!("cannot lock the stopped domain for its handover: {error}");
            }
        }
        let copy = departure.settle().await;
        if copy == Copy::Stopped
            && let Err(error) = guard(&mut departure, &latch, &bar, &dir).await
        {
            why = format!("{error:#}");
            return departure.stays().await;
        }
        copy
    };
    let (_, copy) = tokio::join!(OptionFuture::from(handed), settled);
    if copy == Copy::Stopped {
        held.lock().stopped = Some(departure);
        stage.send_replace(Stage::Sent);
    } else {
        stage.send_replace(Stage::Failed { why, has_ended: copy == Copy::Ended });
    }
}

pub(super) fn figure(figures: &[Parameter], name: &str) -> Option<u64> {
    match figures.iter().find(|(known, _)| known == name) {
        Some((_, Value::Ulong(value))) => Some(*value),
        _ => None,
    }
}
