//! The target's phases: Prepare and Finish.

use std::path::Path;

use rackferry_receipt::Receipt;
use tokio::time::sleep;
use tracing::{debug, warn};

use super::{AGAIN, Disks, Offer, PAUSED, flags, look, look_once, text, uri};
use crate::client::{Attachment, Client, Error};
use crate::phases::{Copy, Step, Target, TargetEvent};
use crate::wire::call::{self, Cookie};
use crate::wire::{Call, Domain, DomainState, Reason};

/// A domain that comes to this host. libvirt kills it when this is dropped before it runs. Its
/// connection to libvirt must have no other use.
#[derive(Debug)]
pub struct Arrival {
    client: Client,
    domain: Domain,
    flags: u32,
    rules: Target,
    /// For Finish, if the source's last cookie does not come.
    spare: Cookie,
    receipt: Option<Receipt>,
}

impl Arrival {
    /// Kills what an earlier migration has left of a domain that runs where it comes from. Gives
    /// what the domain does then; none if this host does not know it.
    pub async fn clear(client: &Client, domain: &Domain) -> Result<Option<DomainState>, Error> {
        match is_left(client, domain).await {
            Ok(true) => client.call(call::destroy(domain)).await?,
            Err(error) if !error.is_no_domain() => return Err(error),
            _ => {}
        }
        client.state(domain).await
    }

    /// Has libvirt start a QEMU that listens for the stream at `socket`. Gives what
    /// [`super::Departure::perform`] needs. Files for `disks` must be there.
    pub async fn prepare(
        client: Client,
        domain: &Domain,
        offer: &Offer,
        socket: &Path,
        disks: &Disks,
    ) -> Result<(Self, Cookie), Error> {
        let rules = Target::new(Self::clear(&client, domain).await?.is_some());
        let flags = flags(offer.persistent) | disks.flag() | if offer.paused { PAUSED } else { 0 };
        let mut parameters =
            vec![text("migrate_uri", uri(socket)), text("destination_xml", offer.xml.clone())];
        parameters.extend(disks.parameters());
        let prepared = client.call(call::prepare(&parameters, &offer.cookie, flags)).await;
        let spare = spare(&offer.cookie, disks.flag() != 0);
        let domain = Domain::new(domain.name.clone(), domain.uuid);
        let mut arrival = Self { client, domain, flags, rules, spare, receipt: None };
        let found = async {
            let (cookie, _) = prepared?;
            Ok((arrival.client.call(call::lookup_by_uuid(arrival.domain.uuid)).await?, cookie))
        };
        match found.await {
            Ok((domain, cookie)) => Ok((Self { domain, ..arrival }, cookie)),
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

    /// The connection that has prepared the copy. When it is lost, libvirt kills the copy, unless
    /// that runs.
    #[must_use]
    pub fn connection(&self) -> &Client {
        &self.client
    }

    /// The receipt will show whether the call that lets the domain run was sent.
    pub fn record_finish(&mut self, receipt: Receipt) {
        self.receipt = Some(receipt);
    }

    /// Lets the domain run. Only if everything is loaded, and the source's copy is stopped for
    /// good. `cookie`: what [`super::Departure::perform`] gave, if that has come.
    ///
    /// `withdrawal` is awaited only if libvirt is lost during the call. True: it has ended the copy
    /// before that ran.
    pub async fn finish(
        &mut self,
        cookie: Option<Cookie>,
        withdrawal: impl Future<Output = bool>,
    ) -> Copy {
        let cookie = cookie.unwrap_or_else(|| self.spare.clone());
        let mut step = self.begin(TargetEvent::Go);
        if step == Some(Step::Finish) {
            let mut outcome = self.call_finish(&cookie, false).await;
            if outcome == TargetEvent::Lost && withdrawal.await {
                outcome = TargetEvent::Withdrawn;
            }
            step = self.rules.handle(outcome);
        }
        self.settle(step).await
    }

    /// Kills the copy. Ends when it is gone.
    pub async fn discard(&mut self) -> Copy {
        let step = self.begin(TargetEvent::Abort);
        self.settle(step).await
    }

    fn begin(&mut self, event: TargetEvent) -> Option<Step> {
        self.rules.handle(if self.client.is_closed() { TargetEvent::Lost } else { event })
    }

    async fn settle(&mut self, mut step: Option<Step>) -> Copy {
        while let Some(next) = step {
            step = match next {
                Step::Discard => {
                    let outcome = self.call_finish(&[], true).await;
                    self.rules.handle(outcome)
                }
                Step::End => {
                    self.tidy(call::destroy(&self.domain)).await;
                    Some(Step::Look)
                }
                Step::Undefine => {
                    self.tidy(call::undefine(&self.domain)).await;
                    None
                }
                _ => {
                    let standing = look(&mut self.client, &self.domain, None).await;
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

    async fn call_finish(&mut self, cookie: &[u8], cancelled: bool) -> TargetEvent {
        let domain = &self.domain.name;
        let name = text("destination_name", domain.clone());
        let finish = call::finish(&name, cookie, self.flags, cancelled);
        let receipt = self.receipt.take_if(|_| !cancelled).map(Attachment::Receipt);
        let finished = self.client.call_with(finish, receipt).await;
        match &finished {
            Err(error) if !cancelled => warn!(domain, %error, "libvirt has not resumed the domain"),
            _ => debug!(domain, cancelled, ?finished, "finished"),
        }
        match finished {
            Ok(_) if !cancelled => TargetEvent::Finished,
            Err(Error::Lost { .. }) => TargetEvent::Lost,
            // Also a cancelled migration that ended in order: it always answers an error.
            Ok(_) | Err(_) => TargetEvent::Failed,
        }
    }

    /// Removes something that libvirt may have removed meanwhile.
    async fn tidy(&self, call: Call<()>) {
        let name = call.name;
        match self.client.call(call).await {
            Err(error) if !error.is_no_domain() => {
                warn!(domain = self.domain.name, %error, "{name} failed for a copy that never ran");
                sleep(AGAIN).await;
            }
            _ => {}
        }
    }
}

/// Whether a domain's QEMU stands still after a migration that has ended.
async fn is_left(client: &Client, domain: &Domain) -> Result<bool, Error> {
    const LEFT: Option<DomainState> = Some(DomainState::Paused(Reason::Migration));
    if client.state(domain).await? != LEFT {
        return Ok(false);
    }
    let found = client.call(call::lookup_by_uuid(domain.uuid)).await?;
    // One that has a job is somebody's migration that goes on. A domain that somebody starts has the
    // same state, and the question for its job waits until it runs.
    Ok(matches!(client.call(call::job_statistics(domain)).await, Ok((0, _)))
        && look_once(client, &found, LEFT).await? == LEFT)
}

/// A cookie for Finish, made of the first one: it names the domain and its source. With `<nbd/>`
/// libvirt stops the server that has received the disks.
fn spare(first: &[u8], has_disks: bool) -> Cookie {
    const LAST_OF_HEAD: &str = "</hostuuid>";
    let first = String::from_utf8_lossy(first);
    let Some((head, _)) = first.split_once(LAST_OF_HEAD) else { return Cookie::new() };
    let nbd = if has_disks { "<nbd/>" } else { "" };
    format!("{head}{LAST_OF_HEAD}{nbd}</qemu-migration>\0").into_bytes()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    use super::*;
    use crate::wire::{Header, Kind, Packet, Packets};

    /// A daemon whose domain is paused, and has the `later` state and ID once it was asked for its
    /// job. Gives whether it was told to destroy that.
    async fn daemon(listener: UnixListener, first: [i32; 3], later: [i32; 3]) -> bool {
        let mut stream = listener.accept().await.unwrap().0;
        let (mut packets, mut now) = (Packets::default(), first);
        while let Ok(byte) = stream.read_u8().await {
            packets.push(&[byte]);
            let Some(Packet { header, .. }) = packets.next_packet().unwrap() else { continue };
            let words = match header.procedure {
                // DomainDestroy, DomainGetJobStats, DomainGetState, DomainLookupByUUID, ConnectOpen
                // and ConnectClose.
                12 => return true,
                298 => {
                    now = later;
                    vec![0, 0]
                }
                212 => now[..2].to_vec(),
                24 => vec![0, 0, 0, 0, 0, now[2]],
                1 => Vec::new(),
                2 => break,
                _ => vec![0],
            };
            let header = Header { kind: Kind::Reply, ..header };
            let payload = words.iter().flat_map(|word| word.to_be_bytes()).collect();
            stream.write_all(&Packet { header, payload }.encode()).await.unwrap();
        }
        false
    }

    #[tokio::test]
    async fn a_domain_that_somebody_starts_is_not_cleared_away() {
        for (case, first, later, is_destroyed) in [
            ("it is left", [3, 2, 7], [3, 2, 7], true),
            ("it was being started", [3, 11, 7], [1, 1, 7], false),
            ("it is being started anew", [3, 2, 7], [3, 11, 8], false),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let socket = folder.path().join("libvirt");
            let daemon = tokio::spawn(daemon(UnixListener::bind(&socket).unwrap(), first, later));
            let client = Client::connect(&socket).await.unwrap();
            let cleared = Arrival::clear(&client, &Domain::new("web".into(), [0; 16])).await;
            drop(client);
            assert_eq!(daemon.await.unwrap(), is_destroyed, "{case}: {cleared:?}");
            assert!(is_destroyed || cleared.is_ok(), "{case}: {cleared:?}");
        }
    }

    #[test]
    fn a_spare_cookie_asks_for_nothing_that_finish_refuses() {
        let head = "<qemu-migration><name>a</name><hostuuid>1</hostuuid>";
        let first = format!("{head}<feature name='memory-hotplug'/></qemu-migration>\0");
        let made = |has_disks| String::from_utf8(spare(first.as_bytes(), has_disks)).unwrap();
        assert_eq!(made(false), format!("{head}</qemu-migration>\0"));
        assert_eq!(made(true), format!("{head}<nbd/></qemu-migration>\0"));
        assert!(spare(b"", true).is_empty());
    }
}
