//! The source's phases: Begin, Perform and Confirm.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::time::sleep;
use tracing::{debug, info, warn};

use super::{
    AGAIN, AUTO_CONVERGE, CHANGE_PROTECTION, Disks, ENDING, OFFLINE, Offer, PARALLEL, PERSIST_DEST,
    UNDEFINE_SOURCE, UNSAFE, flags, look, text, uri,
};
use crate::client::{Client, Error};
use crate::phases::{Copy, Source, SourceEvent, Step, after_confirm};
use crate::wire::call::{self, Cookie};
use crate::wire::{Domain, DomainState, Reason, Value};

/// In the cookie of a libvirt whose QEMU can wait for an acknowledgement before it stops the
/// domain. It does if both sides can.
const AWAITS_ACK: &[u8] = b"<cap name='switchover-ack' ";
/// QEMU's first step of slowing a guest down, and each further one, percent. libvirt takes no less.
const THROTTLE_LEAST: i32 = 1;
/// libvirt ends the job of a closed connection within this.
const UNLOCKED_WITHIN: Duration = Duration::from_secs(2);
/// In the cookie of a target that SPICE clients switch to, and their time for that.
const SPICE: &[u8] = b"<graphics type='spice'";
const SPICE_SWITCH: Duration = Duration::from_millis(500);
/// In the line by which an agent keeps libvirt from starting a domain.
const BAR: &str = "<seclabel type='none' model='rackferry: ";

/// Asks a domain's QEMU whether a completed migration has stopped it.
pub trait SentProbe: std::fmt::Debug + Send + Sync {
    /// None if QEMU does not answer.
    fn is_sent(&self) -> Pin<Box<dyn Future<Output = Option<bool>> + Send + '_>>;
}

/// A domain that leaves this host. Its connection to libvirt must have no other use.
#[derive(Debug)]
pub struct Departure {
    client: Client,
    /// Until the second lock: connecting for it would lengthen the downtime.
    spare: Option<Client>,
    domain: Domain,
    /// What its target was offered.
    xml: String,
    /// When it was locked; none if it is transient.
    definition: Option<Definition>,
    has_spice: bool,
    flags: u32,
    disks: Disks,
    channels: u8,
    rules: Source,
    shut: Arc<AtomicBool>,
    stays_paused: Arc<AtomicBool>,
    /// QEMU waits for an acknowledgement if the target's libvirt does so, too.
    awaits_ack: bool,
    /// Why libvirt has not confirmed the migration.
    unconfirmed: Option<Error>,
    probe: Option<Box<dyn SentProbe>>,
    /// The stopped domain has been without a lock, so other clients' commands may have reached it.
    was_unlocked: bool,
}

fn has(cookie: &[u8], text: &[u8]) -> bool {
    cookie.windows(text.len()).any(|part| part == text)
}

/// The lines of a domain's XML, without what a running guest changes.
fn fixed_lines(xml: &str) -> impl Iterator<Item = String> {
    let varies = |line: &str| ["<current", "<clock "].iter().any(|it| line.starts_with(it));
    xml.lines()
        .map(str::trim)
        .filter(move |line| !varies(line))
        .map(|line| line.replace(" tray='open'", ""))
}

/// The inactive XML, and whether the domain starts with its host.
type Definition = (String, bool);

async fn definition(
    client: &Client,
    domain: &Domain,
    has_one: bool,
) -> Result<Option<Definition>, Error> {
    if !has_one {
        return Ok(None);
    }
    let (xml, autostart) = tokio::try_join!(
        client.call(call::definition(domain)),
        client.call(call::autostart(domain))
    )?;
    // The agent bars the definition itself, just before the downtime.
    let lines = xml.lines().filter(|line| !line.contains(BAR));
    Ok(Some((lines.collect(), autostart)))
}

/// Locks a domain that is stopped after its stream. Its QEMU may be latched, and only the Begin of
/// an offline migration does not ask that.
async fn lock(client: &Client, domain: &Domain) -> Result<(), Error> {
    client
        .call(call::begin(domain, &[], CHANGE_PROTECTION | OFFLINE | PERSIST_DEST))
        .await
        .map(drop)
}

impl Departure {
    /// Locks a domain for its migration. Nothing happens to its guest. `converges`: QEMU may slow
    /// the guest down, by the smallest steps.
    pub async fn begin(
        client: Client,
        domain: &Domain,
        disks: Disks,
        converges: bool,
    ) -> Result<(Self, Offer), Error> {
        let persistent = client.call(call::is_persistent(domain)).await?;
        let named: Vec<_> = disks.named().collect();
        let flags = flags(persistent) | disks.flag() | if converges { AUTO_CONVERGE } else { 0 };
        let spare = Some(client.again().await?);
        let (cookie, xml) = client.call(call::begin(domain, &named, flags)).await?;
        let paused = match client.call(call::state(domain)).await? {
            DomainState::Running => false,
            DomainState::Paused(Reason::Operator) => true,
            _ => return Err(Error::NotRunning { name: domain.name.clone() }),
        };
        let domain = client.call(call::lookup_by_uuid(domain.uuid)).await?;
        let definition = definition(&client, &domain, persistent).await?;
        let departure = Self::new(client, domain, flags, Source::default());
        let awaits_ack = has(&cookie, AWAITS_ACK);
        let departure =
            Self { spare, xml: xml.clone(), definition, disks, awaits_ack, ..departure };
        Ok((departure, Offer { xml, cookie, persistent, paused }))
    }

    /// Takes up a domain that an earlier connection has left stopped after its stream. `is_locked`:
    /// that connection is still open. libvirt then takes the Confirm of any other.
    pub async fn left(client: Client, domain: &Domain, is_locked: bool) -> Result<Self, Error> {
        let flags = flags(client.call(call::is_persistent(domain)).await?);
        let domain = client.call(call::lookup_by_uuid(domain.uuid)).await?;
        Ok(Self::new(client, domain, flags, Source::left(is_locked)))
    }

    /// Locks a domain again that is stopped after its stream, and has lost its lock.
    pub async fn lock_again(&mut self) -> Result<(), Error> {
        if self.is_locked() {
            return Ok(());
        }
        self.was_unlocked = true;
        let client = self.client.again().await?;
        lock(&client, &self.domain).await?;
        let (state, now) = tokio::try_join!(
            client.call(call::state(&self.domain)),
            client.call(call::lookup_by_uuid(self.domain.uuid)),
        )?;
        if state == DomainState::Running || now.id != self.domain.id {
            return Err(Error::Changed { name: self.domain.name.clone() });
        }
        (self.client, self.rules) = (client, Source::left(true));
        Ok(())
    }

    fn new(client: Client, domain: Domain, flags: u32, rules: Source) -> Self {
        Self {
            client,
            spare: None,
            domain,
            xml: String::new(),
            definition: None,
            has_spice: false,
            flags,
            disks: Disks::default(),
            channels: 0,
            rules,
            shut: Arc::default(),
            stays_paused: Arc::default(),
            awaits_ack: false,
            unconfirmed: None,
            probe: None,
            was_unlocked: false,
        }
    }

    /// The target has defined the domain: the last cookie, which is sent while the domain is
    /// stopped, needs no definition.
    pub fn is_defined_at_target(&mut self) {
        self.flags &= !PERSIST_DEST;
    }

    /// The target's copies have no bases, so QEMU sends all that the guest sees of its disks.
    pub fn copies_whole(&mut self) {
        self.flags &= !self.disks.flag();
        self.disks.has_overlays = false;
        self.flags |= self.disks.flag();
    }

    /// No rollback resumes the domain if the probe shows that somebody else has migrated it.
    pub fn use_probe(&mut self, probe: Box<dyn SentProbe>) {
        self.probe = Some(probe);
    }

    /// QEMU sends pages by so many multifd channels. The target's libvirt does not learn of them: its
    /// QEMU gets one stream.
    pub fn use_channels(&mut self, channels: u8) {
        self.channels = channels;
    }

    /// The definition stays here when the copy is removed: the target may have none.
    pub fn keeps_definition(&mut self) {
        self.flags &= !UNDEFINE_SOURCE;
    }

    /// To be set before QEMU is told that the target has everything: from then on it does not go
    /// back by itself.
    #[must_use]
    pub fn shut(&self) -> Arc<AtomicBool> {
        self.shut.clone()
    }

    /// To be set if somebody else has paused the domain since it was locked. libvirt resumes it when
    /// the migration is cancelled, so it is paused again at once.
    #[must_use]
    pub fn stays_paused(&self) -> Arc<AtomicBool> {
        self.stays_paused.clone()
    }

    /// Whether QEMU will wait for an acknowledgement before it stops the domain, by the cookie of
    /// the target's libvirt.
    #[must_use]
    pub fn awaits_ack(&self, cookie: &[u8]) -> bool {
        self.awaits_ack && has(cookie, AWAITS_ACK)
    }

    #[must_use]
    pub fn domain(&self) -> &Domain {
        &self.domain
    }

    /// The connection by which it has locked the domain.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Whether the stopped domain is locked, so that no other client can resume it.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        self.rules.is_held() && !self.client.is_closed()
    }

    /// Whether `virsh reset` may have changed the memory of the stopped domain between two locks.
    /// libvirt shows no trace of that, so QEMU must say that it is still as its migration has left it.
    pub async fn may_be_reset(&self) -> bool {
        match &self.probe {
            Some(probe) if self.was_unlocked => probe.is_sent().await != Some(true),
            _ => self.was_unlocked,
        }
    }

    /// Why the copy was destroyed, and not ended as migrated. libvirt has given the domain's files
    /// back to their owners then.
    #[must_use]
    pub fn unconfirmed(&self) -> Option<&Error> {
        self.unconfirmed.as_ref()
    }

    /// Has QEMU send its stream to a socket of the agent; ends when libvirt reports that the domain
    /// is stopped, or fails. Then the stream must be closed, and [`Departure::settle`] finds out
    /// more. `cookie`: what [`super::Arrival::prepare`] gave.
    ///
    /// Gives what the target needs for [`super::Arrival::finish`].
    pub async fn perform(&mut self, socket: &Path, cookie: &[u8]) -> Result<Cookie, Error> {
        let mut parameters = vec![text("migrate_uri", uri(socket))];
        parameters.extend(self.disks.parameters());
        if self.flags & AUTO_CONVERGE != 0 {
            let steps = ["auto_converge.initial", "auto_converge.increment"];
            parameters.extend(steps.map(|name| (name.to_owned(), Value::Int(THROTTLE_LEAST))));
        }
        let mut flags = self.flags;
        if self.channels > 0 {
            flags |= PARALLEL;
            parameters.push(("parallel.connections".to_owned(), Value::Int(self.channels.into())));
        }
        self.has_spice = has(cookie, SPICE);
        let call = call::perform(&self.domain, &parameters, cookie, flags);
        let performed = self.client.call(call).await;
        if self.shut.load(Ordering::SeqCst) {
            self.rules.handle(SourceEvent::Shut);
        }
        self.rules.handle(match &performed {
            Ok(_) => SourceEvent::Performed,
            Err(Error::Lost { .. }) => SourceEvent::Lost,
            Err(_) => SourceEvent::Failed,
        });
        performed
    }

    /// Replaces the lock of a stopped domain, before its target may run. After an error that must not
    /// run: the domain is resumed here, and [`Departure::settle`] finds out more.
    ///
    /// A daemon that shuts down after Perform saves the migration as cancelled, and may then hang in
    /// QEMU's monitor. The next daemon would resume the domain. A mere Begin ends without the monitor.
    pub async fn renew_lock(&mut self) -> Result<(), Error> {
        let renewed = self.lock_anew().await;
        if renewed.is_err() {
            // Refused if there is no lock.
            let confirmed = self.confirm(true).await;
            debug!(domain = self.domain.name, cancelled = true, ?confirmed, "confirmed");
            self.complete(true).await;
        }
        self.rules = Source::default();
        self.rules.handle(if renewed.is_ok() { SourceEvent::Performed } else { SourceEvent::Lost });
        renewed
    }

    async fn lock_anew(&mut self) -> Result<(), Error> {
        let began = Instant::now();
        // No daemon resumes a guest that has stopped itself, as by a disk error or to sleep.
        if self.is_locked() && self.client.call(call::state(&self.domain)).await?.is_by_guest() {
            return Ok(());
        }
        self.was_unlocked = true;
        let next = match self.spare.take().filter(|spare| !spare.is_closed()) {
            Some(spare) => spare,
            None => self.client.again().await?,
        };
        std::mem::replace(&mut self.client, next).call(call::close()).await?;
        while self.client.call(call::job_statistics(&self.domain)).await?.0 != 0
            && began.elapsed() < UNLOCKED_WITHIN
        {
            sleep(Duration::from_millis(1)).await;
        }
        let unlocked = began.elapsed();
        let flags = self.flags & !self.disks.flag() | UNSAFE;
        let (_, xml) = self.client.call(call::begin(&self.domain, &[], flags)).await?;
        // A command that has waited for the first lock may have come before the second.
        let (state, definition) = tokio::join!(
            self.client.call(call::state(&self.domain)),
            definition(&self.client, &self.domain, self.definition.is_some()),
        );
        // So may libvirt's handling of a guest's panic.
        if !matches!(state?, DomainState::Paused(Reason::Migration) | DomainState::Other(_))
            || definition? != self.definition
            || fixed_lines(&xml).ne(fixed_lines(&self.xml))
        {
            return Err(Error::Changed { name: self.domain.name.clone() });
        }
        info!(domain = self.domain.name, ?unlocked, took = ?began.elapsed(), "lock renewed");
        Ok(())
    }

    /// Unlocks a domain whose stream has not begun.
    pub async fn give_up(&mut self) -> Copy {
        // Its migration cannot have paused it yet.
        let state = self.client.call(call::state(&self.domain)).await;
        if matches!(state, Ok(DomainState::Paused(Reason::Migration))) {
            self.stays_paused.store(true, Ordering::SeqCst);
        }
        self.rules.handle(SourceEvent::Failed);
        self.settle().await
    }

    /// Finds out what the domain does, however long libvirt takes to answer. QEMU's stream must be
    /// closed.
    pub async fn settle(&mut self) -> Copy {
        self.notice_loss();
        while self.rules.copy() == Copy::Unknown {
            // This state may let the target run.
            let stopped = Some(DomainState::Paused(Reason::Migration));
            let standing = look(&mut self.client, &self.domain, stopped).await;
            let step = self.rules.handle(SourceEvent::Seen(standing));
            self.carry_out(step).await;
        }
        self.rules.copy()
    }

    /// The target's copy runs: this one is removed. Ends when its QEMU is gone. Its definition goes
    /// with it, unless the migration is [unconfirmed](Departure::unconfirmed).
    pub async fn moved(&mut self) -> Copy {
        self.told(SourceEvent::Moved).await
    }

    /// The target's copy is gone and never ran: this one runs again.
    pub async fn stays(&mut self) -> Copy {
        self.told(SourceEvent::Stays).await
    }

    async fn told(&mut self, event: SourceEvent) -> Copy {
        self.notice_loss();
        let step = self.rules.handle(event);
        self.carry_out(step).await;
        self.rules.copy()
    }

    fn notice_loss(&mut self) {
        if self.rules.is_held() && self.client.is_closed() {
            self.rules.handle(SourceEvent::Lost);
        }
    }

    async fn carry_out(&mut self, step: Option<Step>) {
        match step {
            Some(Step::Back) if self.is_sent_by_others().await => {
                warn!(
                    domain = self.domain.name,
                    "another migration has stopped it; it stays paused"
                );
            }
            Some(Step::Back) => {
                if self.rules.is_held() {
                    // Refused after a failed Perform, which has unlocked the domain itself.
                    let confirmed = self.confirm(true).await;
                    debug!(domain = self.domain.name, cancelled = true, ?confirmed, "confirmed");
                }
                self.complete(true).await;
            }
            Some(Step::End) => {
                // libvirt waits for them only under its first lock.
                if self.has_spice && self.spare.is_none() {
                    sleep(SPICE_SWITCH).await;
                }
                let confirmed = self.end_as_migrated().await;
                debug!(domain = self.domain.name, cancelled = false, ?confirmed, "confirmed");
                self.unconfirmed = confirmed.err();
                if self.unconfirmed.is_some() {
                    self.complete(false).await;
                }
            }
            Some(Step::Look) => sleep(AGAIN).await,
            _ => {}
        }
    }

    /// Whether the domain is paused by a completed migration that cannot be this one. An agent that
    /// was frozen may find that: libvirt has rolled its migration back, and `virsh migrate` has
    /// followed.
    async fn is_sent_by_others(&mut self) -> bool {
        let Some(probe) = self.probe.as_ref().filter(|_| !self.shut.load(Ordering::SeqCst)) else {
            return false;
        };
        let paused = Some(DomainState::Paused(Reason::Migration));
        while look(&mut self.client, &self.domain, None).await == paused {
            match probe.is_sent().await {
                Some(is_sent) => return is_sent,
                None => sleep(AGAIN).await,
            }
        }
        false
    }

    /// Confirm takes no cookie of this host, and needs none of the target.
    async fn confirm(&self, cancelled: bool) -> Result<(), Error> {
        let confirm = call::confirm(&self.domain, &[], self.flags, cancelled);
        rackferry_hold::hold!(ConfirmDue if !cancelled);
        let confirmed = self.client.call(confirm).await;
        rackferry_hold::hold!(Confirmed if !cancelled);
        self.client.unshare();
        confirmed
    }

    /// Only Confirm leaves shared files to the target's QEMU, and only a locked domain can be
    /// confirmed. The lock ends with its connection; a second Begin takes it again.
    async fn end_as_migrated(&mut self) -> Result<(), Error> {
        if self.rules.is_held() {
            match self.confirm(false).await {
                Err(Error::Lost { .. }) => {}
                confirmed => return confirmed,
            }
        }
        if matches!(self.look().await, None | Some(DomainState::Off(_) | ENDING)) {
            return Err(Error::NotRunning { name: self.domain.name.clone() });
        }
        lock(&self.client, &self.domain).await?;
        self.confirm(false).await
    }

    /// Does what the confirmation has not done.
    async fn complete(&mut self, cancelled: bool) {
        let mut is_logged = false;
        while let Some(standing) = self.look().await {
            let call = match after_confirm(standing, cancelled) {
                Some(Step::Back) => call::resume(&self.domain),
                // Not known to be ours.
                Some(_) if standing == ENDING => {
                    sleep(AGAIN).await;
                    continue;
                }
                Some(_) => call::destroy(&self.domain),
                None if standing == DomainState::Running
                    && self.stays_paused.swap(false, Ordering::SeqCst) =>
                {
                    call::suspend(&self.domain)
                }
                None => return,
            };
            let name = call.name;
            if let Err(error) = self.client.call(call).await {
                if !std::mem::replace(&mut is_logged, true) {
                    warn!(domain = self.domain.name, %error, "{name} failed");
                }
                sleep(AGAIN).await;
            }
        }
    }

    async fn look(&mut self) -> Option<DomainState> {
        look(&mut self.client, &self.domain, None).await
    }
}

#[cfg(test)]
mod tests;
