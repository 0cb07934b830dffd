//! The target of a post-copy, from the source's first call to the last page.

use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rackferry_migrator_protocol::frame::Postcopy;
use rackferry_text::causes;
use rackferry_userfault::Userfault;
use tokio::sync::{Notify, SetOnce};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::holes::Holes;
use super::link::{Link, unexpected};
use super::lookup::Lookup;
use super::pull::Pull;
use super::{Figures, discard, has_note, layout, remove_note, sizes};
use crate::conn::Framed;
use crate::memory::Mapped;
use crate::precedence::Need;
use crate::rack::Rack;
use crate::receiver::Placed;

const RETRY: Duration = Duration::from_secs(1);
/// A failure to place pages that lasts comes again within this.
const RECURS_WITHIN: Duration = Duration::from_secs(5);

/// What the target's session knows.
#[derive(Debug)]
pub(crate) struct Offer {
    /// Where the blocks of main memory lie in the guest's memory, or why that is not known.
    pub blocks: Result<Vec<Range<u64>>, String>,
    /// Cancelled when the switchover no longer needs the link.
    pub loaded: CancellationToken,
}

/// Dropping it stops its task, and changes nothing else.
#[derive(Debug)]
pub struct Puller {
    guest: Arc<Guest>,
    task: Mutex<Option<AbortOnDropHandle<()>>>,
}

#[derive(Debug)]
pub(super) struct Guest {
    pub note: PathBuf,
    pub rack: Arc<Rack>,
    pub placed: Placed,
    pub session: u64,
    pub pid: u32,
    pub pidfd: OwnedFd,
    pub figures: Mutex<Figures>,
    pub is_connected: AtomicBool,
    /// Faults have not been read for a while, so nobody knows how long they have waited.
    pub has_missed_waits: AtomicBool,
    /// The last failure to place pages, and its time.
    failure: Mutex<Option<(String, Instant)>>,
    /// The source's newest connection, until it is taken.
    call: Mutex<Option<Link>>,
    called: Notify,
    complete: SetOnce<()>,
}

impl Puller {
    /// For the incoming QEMU with this `pid`. Does nothing yet.
    pub fn new(
        note: PathBuf,
        rack: Arc<Rack>,
        placed: Placed,
        session: u64,
        pid: u32,
        pidfd: OwnedFd,
    ) -> Arc<Self> {
        let (figures, is_connected, has_missed_waits, failure, call, called, complete) =
            Default::default();
        let guest = Guest {
            note,
            rack,
            placed,
            session,
            pid,
            pidfd,
            figures,
            is_connected,
            has_missed_waits,
            failure,
            call,
            called,
            complete,
        };
        Arc::new(Self { guest: Arc::new(guest), task: Mutex::default() })
    }

    /// Continues what an earlier agent has left, if anything. The rack is not searched any more:
    /// the VM may have left its dedup domain.
    pub fn resume(&self) -> io::Result<()> {
        if self.is_incomplete() && self.task.lock().is_none() {
            let guest = self.guest.clone();
            guest.has_missed_waits.store(true, Relaxed);
            let holes = Holes::reopen(guest.clone())?;
            self.spawn(async move {
                let link = match holes {
                    Some(holes) => guest.pull(holes, None, None, None).await,
                    None => None,
                };
                guest.report(link).await;
            });
        }
        Ok(())
    }

    /// The source has called. This connection replaces earlier ones.
    pub fn connected(&self, framed: Framed) {
        if self.task.lock().as_ref().is_some_and(|task| !task.is_finished()) {
            *self.guest.call.lock() = Some(Link::new(framed));
            self.guest.called.notify_one();
        }
    }

    /// The VM needs its source's memory.
    pub fn is_incomplete(&self) -> bool {
        !self.guest.complete.initialized() && has_note(&self.guest.note)
    }

    /// Waits for the end of a post-copy; for ever, if there is none.
    pub async fn complete(&self) -> Figures {
        self.guest.complete.wait().await;
        self.figures()
    }

    pub fn figures(&self) -> Figures {
        self.guest.known_figures()
    }

    /// Why pages that arrive cannot be put into the guest's memory, if that is so.
    pub fn failure(&self) -> Option<String> {
        let failure = self.guest.failure.lock().clone();
        failure.filter(|(_, at)| at.elapsed() < RECURS_WITHIN).map(|(why, _)| why)
    }

    pub fn is_connected(&self) -> bool {
        self.guest.is_connected.load(Relaxed)
    }

    /// The source may begin from now on.
    pub(crate) fn offer(&self, offer: Offer) {
        let guest = self.guest.clone();
        self.spawn(async move {
            let loaded = offer.loaded.clone();
            let Some(mut link) = loaded.run_until_cancelled(guest.next_call()).await else {
                return;
            };
            match guest.prepare(offer, &mut link).await {
                Ok((holes, lookup)) => {
                    link.send(Postcopy::Done).await;
                    let link = guest.pull(holes, Some(link), lookup, Some(loaded)).await;
                    guest.report(link).await;
                }
                Err(error) => {
                    let why = causes(&error);
                    warn!(guest.session, why, "no post-copy");
                    part(link, Postcopy::Refused(why)).await;
                }
            }
        });
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        *self.task.lock() = Some(AbortOnDropHandle::new(tokio::spawn(work)));
    }
}

impl Guest {
    fn known_figures(&self) -> Figures {
        let figures = *self.figures.lock();
        let has_missed_waits = self.has_missed_waits.load(Relaxed);
        let waited_us = if has_missed_waits { 0 } else { figures.waited_us };
        Figures { waited_us, has_missed_waits, ..figures }
    }

    /// Cancel safe.
    pub async fn next_call(&self) -> Link {
        loop {
            if let Some(link) = self.call.lock().take() {
                return link;
            }
            self.called.notified().await;
        }
    }

    /// Everything up to the seal. The source goes on by pre-copy if this fails before its second
    /// message, and rolls back if it fails later.
    async fn prepare(
        self: &Arc<Self>,
        offer: Offer,
        link: &mut Link,
    ) -> io::Result<(Holes, Option<Lookup>)> {
        let Postcopy::Begin { blocks: theirs, domain } = link.next().await? else {
            return Err(unexpected());
        };
        let blocks = offer.blocks.map_err(io::Error::other)?;
        if theirs != sizes(&blocks) {
            return Err(io::Error::other(
                "the two hosts take different RAM blocks for main memory",
            ));
        }
        let own = layout(&blocks);
        let mut holes = self.open(blocks).await?;
        let begun = async {
            let unfit = |error| {
                io::Error::other(format!("userfaultfd does not cover this memory: {error}"))
            };
            holes.register(true).and(holes.register(false)).map_err(unfit)?;
            link.send(Postcopy::Done).await;
            link.next().await
        };
        match begun.await {
            Ok(first) => discard::until_sealed(&mut holes, &own, link, first).await?,
            Err(error) => {
                holes.close().await;
                return Err(error);
            }
        }
        // A huge page is filled at once, and a rack hardly has all its parts.
        let domain = domain.filter(|_| holes.unit == 1);
        Ok((holes, domain.map(|domain| Lookup { guest: self.clone(), domain, own: Arc::new(own) })))
    }

    async fn open(self: &Arc<Self>, blocks: Vec<Range<u64>>) -> io::Result<Holes> {
        let it = self.clone();
        let mapped =
            spawn_blocking(move || Mapped::of(it.pid, &it.placed.memory, &blocks)).await??;
        let it = self.clone();
        let kept = spawn_blocking(move || Userfault::kept_by(it.pid, it.pidfd.as_fd())).await;
        let failed =
            |error| io::Error::other(format!("cannot create a userfaultfd in QEMU: {error}"));
        Holes::new(self.clone(), kept?.map_err(failed)?, mapped)
    }

    /// Gets all missing pages, whatever fails meanwhile. Returns the connection that is left.
    async fn pull(
        &self,
        mut holes: Holes,
        mut link: Option<Link>,
        lookup: Option<Lookup>,
        loaded: Option<CancellationToken>,
    ) -> Option<Link> {
        let _need = Need::urgent();
        self.figures.lock().missing_pages = holes.missing.len();
        let link = loop {
            let pulled =
                Pull::new(&mut holes, link.take(), lookup.clone(), loaded.clone()).run().await;
            match pulled.and_then(|link| holes.register(false).map(|()| link)) {
                Ok(link) => break link,
                Err(error) => {
                    let error = causes(&error);
                    warn!(self.session, error, "post-copy cannot place pages; trying again");
                    *self.failure.lock() = Some((error, Instant::now()));
                    self.has_missed_waits.store(true, Relaxed);
                }
            }
            self.is_connected.store(false, Relaxed);
            sleep(RETRY).await;
        };
        holes.close().await;
        link
    }

    /// Tells the source that the VM is complete, as often as it calls.
    async fn report(&self, mut link: Option<Link>) {
        rackferry_hold::hold!(Pulled);
        remove_note(&self.note);
        rackferry_hold::hold!(PullEnded);
        let _ = self.complete.set(());
        let figures = serde_json::json!(self.known_figures()).to_string();
        info!(self.session, %figures, "post-copy is complete");
        loop {
            if let Some(link) = link {
                part(link, Postcopy::Complete(figures.clone())).await;
            }
            link = Some(self.next_call().await);
        }
    }
}

/// Sends a last message. Closing a socket with unread data could destroy that.
async fn part(mut link: Link, last: Postcopy) {
    let closed = async {
        link.send(last).await;
        while link.next().await.is_ok() {}
    };
    let _ = timeout(RETRY, closed).await;
}
