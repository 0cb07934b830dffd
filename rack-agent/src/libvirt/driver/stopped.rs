//! A domain that its migration has stopped for good: how it is guarded, resumed and ended.
//!
//! | guard | keeps others from | lasts without |
//! |---|---|---|
//! | libvirt's lock (decision 116) | changing the domain | the agent |
//! | QEMU's latch (decision 128) | resuming, saving or migrating it | the agent, its guards and libvirt |
//! | the bar in its definition (decision 150) | starting it anew | all those, and the host's power |

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, ensure};
use rackferry_agent_core::adopt::Guest;
use rackferry_libvirt::moves::Departure;
use rackferry_libvirt::phases::Copy;
use rackferry_libvirt::status::Status;
use rackferry_libvirt::wire::{Domain, DomainState, Reason, call};
use rackferry_migrator::qmp::{Latch, Qmp};
use tokio::time::sleep;
use tracing::warn;

use super::guards::definition::Bar;
use super::{DomainDriver, Part, guards};
use crate::host::note::{Note, kinds};
use crate::libvirt::{has_died, pid, sockets, status_file};
use crate::metrics::Fallback;
use crate::vm::driver::Driver;
use crate::vm::state_dir::note;
use crate::vm::{DriverError, VmDir};

/// Between two attempts to lift a latch.
const AGAIN: Duration = Duration::from_millis(200);
/// Exists while QEMU may be latched. The other notes go when a rollback begins, and asking QEMU would
/// taint the domain.
const LATCHED: Note<()> = Note::mark(&kinds::LATCHED);

/// Whether a domain still has a QEMU.
pub(super) fn is_alive(domain: &Domain) -> bool {
    pid(domain).is_some() && !has_died(domain)
}

/// The folder that libvirt has made and labelled for a domain's QEMU, and deletes with it.
fn own_folder(domain: &Domain) -> anyhow::Result<PathBuf> {
    let status = Status::parse(&fs::read_to_string(status_file(domain))?)?;
    let folder = status.monitor().parent().filter(|folder| folder.is_dir());
    Ok(folder.context("the agent does not see the folder of its monitor")?.to_owned())
}

/// Keeps a domain stopped beyond the end of this agent, of libvirt's daemon and of the host's power.
/// Its target may run only after this.
pub(super) async fn guard(
    departure: &mut Departure,
    latch: &Latch,
    bar: &Bar,
    dir: &VmDir,
) -> anyhow::Result<()> {
    rackferry_hold::hold!(Performed);
    let domain = departure.domain().clone();
    if let Err(error) = departure.lock_again().await {
        // A target whose source has died goes on.
        ensure!(!is_alive(&domain), "cannot lock the stopped domain for its handover: {error}");
        return bar.set().await;
    }
    // A lender's pages are trusted under this lock, and only now can it still roll back.
    if dir.lends_pages() && departure.may_be_reset().await {
        ensure!(!is_alive(&domain), "it may have been reset while libvirt had not locked it");
    }
    // The bar is there already, unless QEMU has stopped the guest without waiting for its limit. It
    // comes first, because after its failure the domain must be free to run again.
    bar.set().await?;
    LATCHED.at(dir).write(&())?;
    note::mark_stream_sent(dir).await?;
    guards::lock::start(departure, dir);
    if let Err(error) = latch.close().await
        && is_alive(&domain)
    {
        Fallback::NotLatched.report(&domain.name, error);
    }
    Ok(())
}

/// Lifts a domain's latch under its lock.
async fn unlatch(departure: &mut Departure, monitor: &Qmp, dir: &VmDir) -> Result<(), DriverError> {
    if monitor.is_latched().await? {
        departure.lock_again().await?;
        monitor.unlatch().await?;
    }
    if let Err(error) = LATCHED.at(dir).remove() {
        warn!(domain = departure.domain().name, error = %error.source, "the note of its lifted latch stays");
    }
    Ok(())
}

/// Prepares the rollback of a stopped domain, however long libvirt is away. `qemu` is its process.
pub(super) async fn unguard(
    departure: &mut Departure,
    monitor: &Qmp,
    dir: &VmDir,
    qemu: Option<u32>,
) {
    guards::definition::decide(departure.domain(), dir).await;
    let mut is_logged = false;
    while let Err(error) = unlatch(departure, monitor, dir).await {
        let domain = departure.domain();
        if pid(domain) != qemu || has_died(domain) {
            return;
        }
        if !std::mem::replace(&mut is_logged, true) {
            warn!(domain = domain.name, %error, "its latch is not lifted yet, so it stays paused");
        }
        sleep(AGAIN).await;
    }
}

impl DomainDriver {
    /// SELinux can deny a domain's QEMU every descriptor of the agent.
    pub(super) fn latch(&self) -> Latch {
        match sockets::has_selinux().then(|| own_folder(&self.domain)) {
            Some(Ok(folder)) => return Latch::in_folder(self.monitor(), &folder),
            // If QEMU then refuses the other pipe, that is counted.
            Some(Err(error)) => {
                warn!(domain = self.domain.name, "its latch gets no named pipe: {error:#}");
            }
            None => {}
        }
        Latch::new(self.monitor())
    }

    pub(super) fn clear_stream_sent(&self) -> Result<(), DriverError> {
        note::clear_stream_sent(&self.dir).map_err(|error| DriverError::State(error.to_string()))
    }

    /// Sets the guards that a restart of libvirt has ended, or that an earlier agent has not set.
    pub(super) async fn guard_again(&self) -> Result<(), DriverError> {
        let is_adopted = matches!(self.current(), Part::None);
        if !self.has_first_lock() && !self.is_lock_kept() {
            if is_adopted {
                // A session's rollback removes the note, so only an adopted domain gets it here.
                let noted = note::mark_stream_sent(&self.dir).await;
                noted.map_err(|error| DriverError::State(format!("{error:#}")))?;
            }
            let client = self.link.client().await?;
            guards::lock::take_again(client, &self.domain, &self.dir).await?;
        }
        if is_adopted && !self.is_latch_seen_to.load(Ordering::SeqCst) {
            LATCHED
                .at(&self.dir)
                .write(&())
                .map_err(|error| DriverError::State(rackferry_text::causes(&error)))?;
            if !self.monitor().is_latched().await?
                && let Err(error) = self.latch().close_unless_resumed().await
            {
                Fallback::NotLatched.report(&self.domain.name, error);
            }
            // Its target may run already, so a failure is left to the guard.
            Bar::new(&self.link, &self.domain, &self.dir).try_set().await;
            self.is_latch_seen_to.store(true, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Lifts the latch of a domain whose rollback an earlier agent has not completed.
    pub(super) async fn unguard_left(&self) -> Result<(), DriverError> {
        if !LATCHED.at(&self.dir).exists() {
            return Ok(());
        }
        let client = self.link.client().await?;
        let mut departure = Departure::left(client, &self.domain, false).await?;
        unlatch(&mut departure, &self.monitor(), &self.dir).await
    }

    pub(super) fn is_lock_kept(&self) -> bool {
        guards::lock::holds(&self.domain, &self.dir)
    }

    /// Whether the connection of this agent's own migration still locks the stopped domain.
    pub(super) fn has_first_lock(&self) -> bool {
        matches!(self.current(), Part::Leaves(leaving) if leaving.is_locked())
    }

    /// Its migration, if that has stopped it for good.
    async fn stopped(&self) -> Result<Option<Departure>, DriverError> {
        if let Part::Leaves(leaving) = self.current()
            && let Some(departure) = leaving.take_stopped()
            && (departure.is_locked() || !self.is_lock_kept())
        {
            return Ok(Some(departure));
        }
        if self.seen().await?.guest != Guest::PostMigrate {
            return Ok(None);
        }
        let client = self.link.client().await?.again().await?;
        Ok(Some(Departure::left(client, &self.domain, self.is_lock_kept()).await?))
    }

    pub(super) async fn let_run(&self) -> Result<(), DriverError> {
        if let Part::Arrives(arriving) = self.current() {
            return arriving.let_run().await.map_err(DriverError::State);
        }
        if let Some(mut departure) = self.stopped().await? {
            // First, because the guard's lock ends with the note.
            unguard(&mut departure, &self.monitor(), &self.dir, self.pid).await;
            self.clear_stream_sent()?;
            *self.part.lock() = Part::None;
            if note::is_paused(&self.dir, &self.saved()?) {
                departure.stays_paused().store(true, Ordering::SeqCst);
            }
            let copy = departure.stays().await;
            return (copy == Copy::Runs).then_some(()).ok_or_else(|| "it has ended".into());
        }
        match self.link.call(call::state(&self.domain)).await? {
            DomainState::Running => Ok(()),
            // Its move is taken back, and it stays as its operator has left it.
            DomainState::Paused(Reason::Operator) if self.saved()?.mark.is_some() => Ok(()),
            state => {
                if self.source(state, None).await?.is_sent_by_others() {
                    return Err("another migration has stopped it, so it may run elsewhere".into());
                }
                Ok(self.link.call(call::resume(&self.domain)).await?)
            }
        }
    }

    pub(super) async fn end(&self, has_moved: bool) -> Result<(), DriverError> {
        if let Part::Arrives(arriving) = self.current()
            && arriving.discard().await
        {
            return Ok(());
        }
        // What does not answer is destroyed all the same if its operator wants that.
        let stopped = match self.stopped().await {
            _ if self.is_replaced() => return Ok(()),
            Err(_) if !has_moved => None,
            stopped => stopped?,
        };
        let Some(mut departure) = stopped else {
            return Ok(self.link.call(call::destroy(&self.domain)).await?);
        };
        guards::definition::decide(&self.domain, &self.dir).await;
        if has_moved {
            guards::definition::before_removal(&self.link, &self.domain, &self.dir).await;
        } else {
            departure.keeps_definition();
        }
        departure.moved().await;
        match departure.unconfirmed() {
            Some(error) => Fallback::Confirm.report(&self.domain.name, error),
            None => self.is_confirmed.store(true, Ordering::SeqCst),
        }
        Ok(())
    }
}
