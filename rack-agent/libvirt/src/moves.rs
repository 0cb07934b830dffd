//! Both ends of a migration, each with the libvirt of its own host. What one phase hands to the next one at the other host is
//! libvirt's own affair, and carried as it is.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::sleep;
use tracing::{debug, warn};

use crate::client::{Client, Error};
pub use crate::disks::Disks;
use crate::phases::{Copy, Source, SourceEvent, Step, Target, TargetEvent, after_confirm};
use crate::wire::call::{self, Cookie};
use crate::wire::{Domain, Parameter, Reason, Standing, Value};

/// `CHANGE_PROTECTION`: the domain stays locked between the phases.
const KEPT: u32 = 256;
/// With `LIVE`.
const FLAGS: u32 = 1 | KEPT;
/// `PERSIST_DEST` and `UNDEFINE_SOURCE`: a definition moves as well.
const WITH_DEFINITION: u32 = 8 | 16;
/// Pause between two looks at a domain that is about to change.
const AGAIN: Duration = Duration::from_millis(100);

/// What the source's host tells the target's before the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The domain.
    pub xml: String,
    /// For [`Arrival::prepare`].
    pub cookie: Cookie,
    /// The domain has a definition, which moves as well.
    pub persistent: bool,
    /// It starts with its host.
    pub autostart: bool,
}

/// Asks libvirt whether a domain could leave with these disks. Nothing is done, and nothing stays locked.
///
/// # Errors
/// libvirt's reason why not.
pub async fn may_leave(client: &Client, name: &str, disks: &Disks) -> Result<(), Error> {
    let domain = client.call(call::lookup(name)).await?;
    let persistent = client.call(call::is_persistent(&domain)).await?;
    let named: Vec<_> = disks.named().collect();
    let flags = flags(persistent) & !KEPT | disks.flag();
    client.call(call::begin(&domain, &named, flags)).await.map(drop)
}

/// A domain that leaves this host. Its connection to libvirt must have no other use.
#[derive(Debug)]
pub struct Departure {
    client: Client,
    domain: Domain,
    flags: u32,
    disks: Disks,
    rules: Source,
    shut: Arc<AtomicBool>,
    /// For the next phase here.
    cookie: Cookie,
    /// QEMU waits for an acknowledgement if the target's libvirt does so, too.
    awaits_ack: bool,
}

/// In the cookie of a libvirt whose QEMU can wait for an acknowledgement before it stops the domain. It does if both sides can.
const AWAITS_ACK: &[u8] = b"<cap name='switchover-ack' ";

fn awaits_ack(cookie: &[u8]) -> bool {
    cookie.windows(AWAITS_ACK.len()).any(|part| part == AWAITS_ACK)
}

impl Departure {
    /// Locks a domain for its migration. Nothing happens to its guest.
    ///
    /// # Errors
    /// libvirt says why it cannot migrate; [`Error::NotRunning`].
    pub async fn begin(client: Client, name: &str, disks: Disks) -> Result<(Self, Offer), Error> {
        let domain = client.call(call::lookup(name)).await?;
        let persistent = client.call(call::is_persistent(&domain)).await?;
        let named: Vec<_> = disks.named().collect();
        let flags = flags(persistent) | disks.flag();
        let (cookie, xml) = client.call(call::begin(&domain, &named, flags)).await?;
        if client.call(call::state(&domain)).await? != Standing::Running {
            return Err(Error::NotRunning { name: domain.name });
        }
        let autostart = persistent && client.call(call::autostart(&domain)).await?;
        let (rules, shut, awaits_ack) = (Source::default(), Arc::default(), awaits_ack(&cookie));
        let next = Vec::new();
        let departure =
            Self { client, domain, flags, disks, rules, shut, cookie: next, awaits_ack };
        Ok((departure, Offer { xml, cookie, persistent, autostart }))
    }

    /// Takes up a domain that an earlier connection has left stopped after its stream.
    ///
    /// # Errors
    /// libvirt does not know it.
    pub async fn left(client: Client, name: &str) -> Result<Self, Error> {
        let domain = client.call(call::lookup(name)).await?;
        let flags = flags(client.call(call::is_persistent(&domain)).await?);
        let (rules, shut, cookie) = (Source::left(), Arc::default(), Vec::new());
        let (disks, awaits_ack) = (Disks::default(), false);
        Ok(Self { client, domain, flags, disks, rules, shut, cookie, awaits_ack })
    }

    /// To be set before QEMU is told that the target has everything: from then on it does not go back by itself.
    #[must_use]
    pub fn shut(&self) -> Arc<AtomicBool> {
        self.shut.clone()
    }

    /// What is known of the domain here.
    #[must_use]
    pub fn copy(&self) -> Copy {
        self.rules.copy()
    }

    /// Whether QEMU will wait for an acknowledgement before it stops the domain, by what the target's libvirt has said.
    #[must_use]
    pub fn awaits_ack(&self, cookie: &[u8]) -> bool {
        self.awaits_ack && awaits_ack(cookie)
    }

    /// Has QEMU send its stream to a socket of the agent; ends when libvirt says that the domain is stopped, or failed to say
    /// so. Then the stream must be closed, and [`Departure::settle`] tells more. `cookie`: what [`Arrival::prepare`] gave.
    ///
    /// Gives what the target needs for [`Arrival::finish`].
    ///
    /// # Errors
    /// libvirt's reason, or the connection to it is lost.
    pub async fn perform(&mut self, socket: &Path, cookie: &[u8]) -> Result<Cookie, Error> {
        let parameters = [text("migrate_uri", uri(socket))].into_iter();
        let parameters: Vec<_> = parameters.chain(self.disks.parameters()).collect();
        let call = call::perform(&self.domain, &parameters, cookie, self.flags);
        let performed = self.client.call(call).await;
        if self.shut.load(Ordering::SeqCst) {
            self.rules.handle(SourceEvent::Shut);
        }
        let event = match &performed {
            Ok(cookie) => {
                self.cookie.clone_from(cookie);
                SourceEvent::Performed
            }
            Err(Error::Lost { .. }) => SourceEvent::Lost,
            Err(_) => SourceEvent::Failed,
        };
        self.rules.handle(event);
        performed
    }

    /// Finds out what the domain does, for as long as libvirt does not tell. QEMU's stream must be closed.
    pub async fn settle(&mut self) -> Copy {
        self.notice_loss();
        while self.rules.copy() == Copy::Unknown {
            let standing = self.look().await;
            let step = self.rules.handle(SourceEvent::Seen(standing));
            self.carry_out(step).await;
        }
        self.rules.copy()
    }

    /// The target's copy runs: this one is removed. Ends when it is gone.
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
        let cancelled = match step {
            Some(Step::Back) => true,
            Some(Step::End) => false,
            Some(Step::Look) => return sleep(AGAIN).await,
            _ => return,
        };
        if self.rules.is_held() {
            let confirm = call::confirm(&self.domain, &self.cookie, self.flags, cancelled);
            let confirmed = self.client.call(confirm).await;
            debug!(domain = self.domain.name, cancelled, ?confirmed, "confirmed");
        }
        // What the confirmation did not do is done without it.
        while let Some(standing) = self.look().await {
            let call = match after_confirm(standing, cancelled, self.flags & WITH_DEFINITION != 0) {
                Some(Step::Back) => call::resume(&self.domain),
                Some(Step::Undefine) => call::undefine(&self.domain),
                Some(_) => call::destroy(&self.domain),
                None => return,
            };
            if let Err(error) = self.client.call(call).await {
                debug!(domain = self.domain.name, %error, "not done yet");
                sleep(AGAIN).await;
            }
        }
    }

    async fn look(&mut self) -> Option<Standing> {
        look(&mut self.client, &self.domain).await
    }
}

/// A domain that comes to this host. libvirt kills it when this is dropped before it runs. Its connection to libvirt must have
/// no other use.
#[derive(Debug)]
pub struct Arrival {
    client: Client,
    name: String,
    flags: u32,
    autostart: bool,
    rules: Target,
}

impl Arrival {
    /// Has libvirt start a QEMU that listens for the stream at `socket`. Gives what [`Departure::perform`] needs. Files for `disks`
    /// must be there.
    ///
    /// # Errors
    /// libvirt's reason.
    pub async fn prepare(
        client: Client,
        (name, offer): (&str, &Offer),
        socket: &Path,
        disks: &Disks,
    ) -> Result<(Self, Cookie), Error> {
        let was_defined = match client.call(call::lookup(name)).await {
            Ok(domain) => {
                clear(&client, &domain).await?;
                true
            }
            Err(error) if error.is_no_domain() => false,
            Err(error) => return Err(error),
        };
        let flags = flags(offer.persistent) | disks.flag();
        let parameters =
            [text("migrate_uri", uri(socket)), text("destination_xml", offer.xml.clone())];
        let parameters: Vec<_> = parameters.into_iter().chain(disks.parameters()).collect();
        let prepare = call::prepare(&parameters, &offer.cookie, flags);
        let prepared = client.call(prepare).await;
        let rules = Target::new(was_defined);
        let (name, autostart) = (name.to_owned(), offer.autostart);
        let mut arrival = Self { client, name, flags, autostart, rules };
        match prepared {
            Ok((cookie, _)) => Ok((arrival, cookie)),
            Err(error) => {
                if matches!(error, Error::Lost { .. }) {
                    // A copy may have been started, and nobody knows of it.
                    arrival.discard().await;
                }
                Err(error)
            }
        }
    }

    /// What is known of the domain here.
    #[must_use]
    pub fn copy(&self) -> Copy {
        self.rules.copy()
    }

    /// The connection to libvirt is lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.client.is_closed()
    }

    /// Waits until the connection to libvirt is lost: then libvirt kills the copy, unless it runs. Cancel safe.
    pub async fn lost(&self) {
        self.client.closed().await;
    }

    /// Lets the domain run. Only if everything is loaded, and the source's copy is stopped for good. `cookie`: what
    /// [`Departure::perform`] gave.
    pub async fn finish(&mut self, cookie: &[u8]) -> Copy {
        let copy = self.end(TargetEvent::Go, cookie).await;
        if copy == Copy::Runs && self.autostart {
            self.set_autostart().await;
        }
        copy
    }

    /// libvirt does not carry that over. The domain runs without it.
    async fn set_autostart(&self) {
        let set = async {
            let domain = self.client.call(call::lookup(&self.name)).await?;
            self.client.call(call::set_autostart(&domain, true)).await
        };
        if let Err(error) = set.await {
            warn!(domain = self.name, %error, "the domain does not start with its new host");
        }
    }

    /// Kills the copy. Ends when it is gone.
    pub async fn discard(&mut self) -> Copy {
        self.end(TargetEvent::Abort, &[]).await
    }

    async fn end(&mut self, event: TargetEvent, cookie: &[u8]) -> Copy {
        let lost = self.client.is_closed().then_some(TargetEvent::Lost);
        let mut step = self.rules.handle(lost.unwrap_or(event));
        while let Some(next) = step {
            step = match next {
                Step::Finish | Step::Discard => {
                    let cancelled = next == Step::Discard;
                    let name = text("destination_name", self.name.clone());
                    let call = call::finish(&name, cookie, self.flags, cancelled);
                    let finished = self.client.call(call).await;
                    debug!(domain = self.name, cancelled, ?finished, "finished");
                    self.rules.handle(match finished {
                        Ok(_) if !cancelled => TargetEvent::Finished,
                        Err(Error::Lost { .. }) => TargetEvent::Lost,
                        // Also a cancelled migration that ended in order: it always answers an error.
                        Ok(_) | Err(_) => TargetEvent::Failed,
                    })
                }
                Step::End => {
                    if let Ok(domain) = self.client.call(call::lookup(&self.name)).await {
                        let ended = self.client.call(call::destroy(&domain)).await;
                        debug!(domain = self.name, ?ended, "a copy that was left is killed");
                    }
                    Some(Step::Look)
                }
                Step::Undefine => {
                    let domain = self.client.call(call::lookup(&self.name)).await;
                    if let Ok(domain) = domain {
                        let undefined = self.client.call(call::undefine(&domain)).await;
                        debug!(domain = self.name, ?undefined, "undefined");
                    }
                    None
                }
                _ => {
                    let standing = look_by_name(&mut self.client, &self.name).await;
                    let step = self.rules.handle(TargetEvent::Seen(standing));
                    if step == Some(Step::Look) {
                        sleep(AGAIN).await;
                    }
                    step
                }
            };
        }
        self.rules.copy()
    }
}

/// Kills what an earlier migration has left of a domain that runs where it comes from.
async fn clear(client: &Client, domain: &Domain) -> Result<(), Error> {
    match client.call(call::state(domain)).await? {
        Standing::Paused(Reason::Migration) => client.call(call::destroy(domain)).await,
        // If it is in the way, libvirt says so.
        _ => Ok(()),
    }
}

fn flags(persistent: bool) -> u32 {
    if persistent { FLAGS | WITH_DEFINITION } else { FLAGS }
}

pub(crate) fn text(name: &str, value: String) -> Parameter {
    (name.to_owned(), Value::Text(value))
}

pub(crate) fn uri(socket: &Path) -> String {
    format!("unix://{}", socket.display())
}

async fn look_by_name(client: &mut Client, name: &str) -> Option<Standing> {
    loop {
        match client.call(call::lookup(name)).await {
            Ok(domain) => return look(client, &domain).await,
            Err(error) if error.is_no_domain() => return None,
            Err(error) => recover(client, &error).await,
        }
    }
}

/// What a domain does; None if there is none. Asks until libvirt answers, also a daemon that is started anew.
async fn look(client: &mut Client, domain: &Domain) -> Option<Standing> {
    loop {
        // A daemon that was started anew may still let the domain run, or kill it. This waits for that; its answer means nothing.
        let _ = client.call(call::memory_statistics(domain)).await;
        match client.call(call::state(domain)).await {
            Ok(standing) => return Some(standing),
            Err(error) if error.is_no_domain() => return None,
            Err(error) => recover(client, &error).await,
        }
    }
}

async fn recover(client: &mut Client, error: &Error) {
    debug!(%error, "libvirt does not tell");
    sleep(AGAIN).await;
    if client.is_closed()
        && let Ok(again) = client.again().await
    {
        *client = again;
    }
}
