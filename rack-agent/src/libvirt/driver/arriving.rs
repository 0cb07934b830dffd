//! A domain that arrives, as its session drives it.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use rackferry_agent_core::adopt::{Guest, Migration, Seen};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::moves::Arrival;
use rackferry_libvirt::phases::Copy;
use rackferry_libvirt::wire::Domain;
use rackferry_libvirt::wire::call::Cookie;
use rackferry_migrator::vm::{ArrivingVm, VmFailure};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::warn;

use super::guards;
use super::withdrawal::withdraw;
use crate::libvirt::{has_died, pid, sockets, variables};
use crate::metrics::Fallback;
use crate::vm::state_dir::note;
use crate::vm::{DriverError, VmDir};

/// QEMU listens before libvirt has answered Prepare, so this is for a machine under heavy load
/// only.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
const LOST: &str = "the connection to libvirt was lost";

/// How far a domain is with arriving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Loading,
    Loaded,
    /// Finish is under way.
    Ending,
    Over(Copy),
}

/// A domain that arrives.
#[derive(Debug)]
pub(super) struct Arriving {
    domain: Domain,
    dir: VmDir,
    /// This connection has prepared the domain. libvirt kills that when it is lost.
    connection: Client,
    stage: watch::Sender<Stage>,
    held: Mutex<Held>,
}

/// What waits for Finish. Locked for a move only.
#[derive(Debug, Default)]
struct Held {
    arrival: Option<Arrival>,
    /// The source's last one.
    cookie: Option<Cookie>,
    /// Its guest may have run here.
    let_run: Arc<AtomicBool>,
    /// Finish was begun, though it may not be sent yet.
    is_finishing: bool,
    has_guard: bool,
    /// Keeps QEMU's stream open. At its end QEMU would exit without closing its disks, and Ceph would
    /// wait for that dead client whenever the image's lock changes hands.
    stream: Option<OwnedFd>,
}

impl Arriving {
    pub(super) fn new(domain: Domain, dir: VmDir, arrival: Arrival) -> Self {
        let connection = arrival.connection().clone();
        let held = Held { arrival: Some(arrival), ..Held::default() };
        let stage = watch::Sender::new(Stage::Loading);
        Self { domain, dir, connection, stage, held: Mutex::new(held) }
    }

    pub(super) fn hear(&self, cookie: Cookie) {
        // libvirt reports success without a cookie if QEMU dies just after the stream. Finish would
        // then leave the disks exported, and the domain could not migrate again.
        self.held.lock().cookie = Some(cookie).filter(|cookie| !cookie.is_empty());
    }

    /// `let_run` is true from the moment in which the guest may have run here.
    pub(super) fn reports_to(&self, let_run: Arc<AtomicBool>) {
        self.held.lock().let_run = let_run;
    }

    pub(super) async fn keep_monitor(&self) -> anyhow::Result<()> {
        guards::monitor::start(&self.domain, &self.dir).await?;
        self.held.lock().has_guard = true;
        Ok(())
    }

    pub(super) fn runs(&self) -> bool {
        *self.stage.borrow() == Stage::Over(Copy::Runs)
    }

    pub(super) fn seen(&self) -> Result<Seen, DriverError> {
        let (guest, migration) = match *self.stage.borrow() {
            Stage::Ending => return Err("libvirt has not ended the domain's migration yet".into()),
            Stage::Over(Copy::Runs) => (Guest::Running, Migration::Completed),
            Stage::Over(_) => return Err("libvirt has ended the domain".into()),
            // libvirt kills it, or has forgotten it: its source must not hear that it is ready.
            _ if self.connection.is_closed() => (Guest::InMigrate, Migration::None),
            Stage::Loading => (Guest::InMigrate, Migration::Active),
            Stage::Loaded => (Guest::Stopped, Migration::Completed),
        };
        Ok(Seen { guest, migration })
    }

    /// Has libvirt resume the domain. Cancel safe: once polled it is carried out.
    pub(super) async fn let_run(&self) -> Result<(), String> {
        self.begin_finish()?;
        match self.over().await {
            Copy::Runs => Ok(()),
            _ => Err(self.explain("libvirt did not let the domain run")),
        }
    }

    fn begin_finish(&self) -> Result<(), String> {
        let mut held = self.held.lock();
        let let_run = held.let_run.clone();
        // Before libvirt is told it has not run, whatever its caller assumes.
        let is_sending = held.is_finishing && *self.stage.borrow() == Stage::Ending;
        let_run.store(is_sending || !note::never_resumed(&self.dir), Ordering::SeqCst);
        let Some(arrival) = &mut held.arrival else { return Ok(()) };
        // Checked before the note goes: what was never resumed has written nothing that its source
        // lacks.
        if has_died(&self.domain) || pid(&self.domain).is_none() {
            return Err(self.explain("the domain's QEMU has ended"));
        }
        // Else libvirt is not told to resume it, and the note stays.
        if arrival.copy() == Copy::Stopped && !self.connection.is_closed() {
            let unsaved = |error| format!("cannot save that the domain may run: {error}");
            arrival.record_finish(note::receipt(&self.dir).map_err(unsaved)?);
            held.is_finishing = true;
            let_run.store(true, Ordering::SeqCst);
        }
        let arrival = held.arrival.take();
        let cookie = held.cookie.take();
        held.stream = None;
        let stage = self.stage.clone();
        let dir = self.dir.clone();
        let name = self.domain.name.clone();
        let (domain, has_guard) = (self.domain.clone(), held.has_guard);
        let is_finishing = held.is_finishing;
        stage.send_replace(Stage::Ending);
        tokio::spawn(async move {
            let Some(mut arrival) = arrival else { return };
            if cookie.is_none() && !is_backup(&dir).unwrap_or(false) {
                Fallback::LastCookie.report(&name, "it has not come from the source");
            }
            let withdrawal = async {
                match has_guard {
                    true => guards::monitor::has_withdrawn(&domain, &dir).await,
                    false => withdraw(domain).await,
                }
            };
            // QEMU opens its disks by name when it resumes, so it must not resume without them.
            let copy = if is_finishing
                && let Err(error) = in_folder(&dir, |dir| dir.copies().give_names_unflushed()).await
            {
                warn!(vm = name, %error, "the domain is ended, as a copy cannot get its name");
                arrival.discard().await
            } else {
                rackferry_hold::hold!(FinishDue);
                // The guest need not wait for the flush, but the report that it has arrived must.
                let flush = in_folder(&dir, |dir| dir.copies().flush_names());
                let (flushed, copy) = tokio::join!(flush, arrival.finish(cookie, withdrawal));
                flushed.unwrap_or_else(|error| Fallback::NamesNotKept.report(&name, error));
                copy
            };
            rackferry_hold::hold!(Finished);
            if note::has_ended_unseen(&dir) {
                // A later daemon may have resumed it, so that it is gone proves nothing.
                let_run.store(true, Ordering::SeqCst);
            } else if note_outcome(&name, &dir, copy).await {
                let_run.store(false, Ordering::SeqCst);
            }
            stage.send_replace(Stage::Over(copy));
        });
        Ok(())
    }

    /// Has libvirt kill the copy; false if that runs. Cancel safe: once polled it is carried out.
    pub(super) async fn discard(&self) -> bool {
        let arrival = self.held.lock().arrival.take();
        if let Some(mut arrival) = arrival {
            let stage = self.stage.clone();
            stage.send_replace(Stage::Ending);
            let stream = self.held.lock().stream.take();
            tokio::spawn(async move {
                stage.send_replace(Stage::Over(arrival.discard().await));
                drop(stream);
            });
        }
        self.over().await != Copy::Runs
    }

    /// Waits for the outcome of a Finish that is under way.
    pub(super) async fn finished(&self) {
        if self.held.lock().is_finishing {
            self.over().await;
        }
    }

    async fn over(&self) -> Copy {
        let mut stages = self.stage.subscribe();
        match stages.wait_for(|stage| matches!(stage, Stage::Over(_))).await.as_deref() {
            Ok(Stage::Over(copy)) => *copy,
            // The sender lives in self.
            _ => Copy::Unknown,
        }
    }
}

/// Notes what has come of Finish. True if a note now proves that the domain is gone and never ran:
/// without that its source would wait for a person, though nothing is newer than what it has.
async fn note_outcome(name: &str, dir: &VmDir, copy: Copy) -> bool {
    if copy == Copy::Gone {
        let hidden = in_folder(dir, |dir| dir.copies().take_names_back()).await;
        hidden.unwrap_or_else(|error| Fallback::NamesNotKept.report(name, error));
        let Err(error) = in_folder(dir, note::mark_never_resumed).await else { return true };
        Fallback::ArrivalUnknown.report(name, format!("cannot note that it never ran: {error}"));
    }
    let remove_void = move |dir: &VmDir| match copy == Copy::Runs || !note::never_resumed(dir) {
        true => note::remove(dir),
        false => Ok(()),
    };
    if let Err(error) = in_folder(dir, remove_void).await {
        warn!(vm = name, %error, "cannot remove a void note");
    }
    false
}

/// Does something with the files of a VM, where that may block.
async fn in_folder<T: Send + 'static>(
    dir: &VmDir,
    work: impl FnOnce(&VmDir) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let dir = dir.clone();
    spawn_blocking(move || work(&dir)).await?
}

fn is_backup(dir: &VmDir) -> io::Result<bool> {
    Ok(dir.read_status().map_err(io::Error::other)?.standing.is_backup())
}

/// Whether a migration copies disks of the domain. Those of a backup have a life of their own.
fn moves_disks(dir: &VmDir) -> io::Result<bool> {
    Ok(!dir.copies().are_none() && !is_backup(dir)?)
}

fn note_whole(dir: &VmDir) -> io::Result<()> {
    dir.copies().check_names()?;
    if moves_disks(dir)? { dir.copies().note_whole() } else { Ok(()) }
}

#[async_trait]
impl ArrivingVm for Arriving {
    async fn connect(&self) -> io::Result<UnixStream> {
        if !in_folder(&self.dir, is_backup).await? {
            guards::names::start(&self.domain, &self.dir);
        }
        let connect = UnixStream::connect(sockets::arrival(&self.domain));
        let stream = timeout(CONNECT_LIMIT, connect).await??;
        self.held.lock().stream = Some(stream.as_fd().try_clone_to_owned()?);
        Ok(stream)
    }

    async fn loaded(&self) -> Result<(), VmFailure> {
        if let Some(folder) = variables::tpm_folder(&self.domain) {
            let synced = spawn_blocking(move || variables::sync_all(&folder)).await;
            let synced = synced.map_err(io::Error::other).flatten();
            synced.map_err(|error| {
                VmFailure::Storage(format!("cannot save the state of its TPM: {error}"))
            })?;
        }
        // Its source has ended the mirrors, but may still go on, so the copies keep their hidden names.
        let noted = in_folder(&self.dir, note_whole).await;
        noted.map_err(|error| VmFailure::Storage(error.to_string()))?;
        if self.connection.is_closed() {
            return Err(VmFailure::Hypervisor(LOST.to_owned()));
        }
        self.stage.send_if_modified(|stage| {
            let was_loading = *stage == Stage::Loading;
            *stage = if was_loading { Stage::Loaded } else { *stage };
            was_loading
        });
        Ok(())
    }

    async fn finish(&self) -> Result<(), VmFailure> {
        self.let_run().await.map_err(VmFailure::Hypervisor)
    }

    async fn hangs(&self) {
        drop(self.connection.closed().await)
    }

    async fn ends(&self) {}

    fn explain(&self, what: &str) -> String {
        match self.connection.is_closed() {
            true => format!("{what}; {LOST}"),
            false => format!("{what}; see its log in /var/log/libvirt/qemu"),
        }
    }
}
