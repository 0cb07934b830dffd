//! What libvirt has to say of a domain that moves, from its source's agent to its target's and back. The source calls before the
//! session does; the connection stays until the domain is stopped.
//!
//! | from | what |
//! |---|---|
//! | source | the domain's XML, and the cookie of its libvirt |
//! | target | the cookie of its libvirt, which waits for the stream; or why it does not |
//! | source | the cookie of the end of the stream |
//! | target | nothing: it was heard |

pub mod copied;
pub mod disks;
mod found;
pub mod functions;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context, bail};
use rackferry_agent_core::MigrationId;
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::moves::{Departure, Offer};
use rackferry_libvirt::wire::call::{self, Cookie};
use rackferry_migrator::conn::{self, ConnError, Framed, Peer};
use rackferry_migrator_protocol::frame::{FrameError, Hello, Kind, Put, Reader, Role};
use rackferry_text::causes;
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::agent::Agent;
use crate::hooks::Note;
use crate::vm::{CopiedDisk, Departs, Vm, disk_socket};

pub use found::watch;

/// A libvirt that asks its QEMU for the first time what it can do takes seconds, and the target's hook may take 30 s.
const PREPARED_WITHIN: Duration = Duration::from_secs(120);
/// The VM is stopped meanwhile, and libvirt can do without.
const HEARD_WITHIN: Duration = Duration::from_millis(500);
/// A source that is silent for so long has given up: a VM may take hours to copy.
const SILENCE: Duration = Duration::from_secs(24 * 60 * 60);

/// What a VM is, for programs of its site: the XML of a domain, the spec of any other.
///
/// # Errors
/// libvirt does not answer.
pub async fn description(agent: &Agent, vm: &Vm) -> anyhow::Result<String> {
    let Some(libvirt) = agent.vms().libvirt().filter(|_| vm.spec().is_domain()) else {
        return Ok(vm.spec().text().to_owned());
    };
    let client = libvirt.connect().await?;
    let domain = client.call(call::lookup(vm.name())).await?;
    Ok(client.call(call::migratable_xml(&domain)).await?)
}

/// Offers a domain to its target, and has its monitor send it there; nothing is done about other VMs. Gives what is to be set
/// before QEMU hears that the target has everything, and the bytes of disks that have to be copied first, if there are some
/// ([`disks::copy`]).
pub async fn offer(
    agent: &Agent,
    id: MigrationId,
    vm: &Vm,
    (addr, host): (&str, &str),
) -> anyhow::Result<(Arc<AtomicBool>, Option<u64>)> {
    if !vm.spec().is_domain() {
        return Ok(Default::default());
    }
    let libvirt = agent.vms().libvirt().context("this host's agent.toml has no [libvirt]")?;
    let monitor = vm.domain(agent.vms()).context("libvirt does not answer")?;
    let rack = agent.rack().context("not welcomed")?;
    let copied = copied::of(agent, vm).await?;
    let along = CopiedDisk::along(&copied, disk_socket(vm.name()));
    let (departure, offer) = Departure::begin(libvirt.connect().await?, vm.name(), along).await?;
    if let Some(obstacle) = libvirt.obstacles(Description::read(&offer.xml)?, &offer.xml).first() {
        bail!("{obstacle}");
    }
    let role = Role::Domain { migration_id: id.to_string() };
    let hello = Hello { host_id: rack.own_host, role };
    let called = conn::dial(addr, host, &hello, agent.tls()).await;
    let (mut reader, mut writer) = called.with_context(|| {
        format!("the agent of {host} does not take domains: update it, and add [libvirt] to its agent.toml")
    })?;
    writer.send(Kind::Domain, &[&encode(&offer, &copied)?]).await?;
    let mut answer = Vec::new();
    let answered = timeout(PREPARED_WITHIN, reader.next(&mut answer)).await.ok();
    let silent = || {
        let limit = PREPARED_WITHIN.as_secs();
        format!(
            "the hook and the libvirt of {host} have not made the domain ready within {limit} s"
        )
    };
    match answered.with_context(silent)?? {
        Kind::Domain => {}
        Kind::Abort => bail!("{}", String::from_utf8_lossy(&answer)),
        got => return Err(FrameError::Unexpected { got }.into()),
    }
    let shut = departure.shut();
    let hand = Box::new(move |cookie: Vec<u8>| -> futures::future::BoxFuture<'static, ()> {
        Box::pin(async move {
            let hand = async {
                writer.send(Kind::Domain, &[&cookie]).await?;
                reader.next(&mut Vec::new()).await
            };
            let heard = timeout(HEARD_WITHIN, hand).await;
            debug!(%id, ?heard, "the end of a domain's stream was told");
        })
    });
    monitor.departs(Departs { departure, cookie: answer, hand }).await;
    let bytes = copied.iter().map(|disk| disk.used).sum();
    Ok((shut, (!copied.is_empty()).then_some(bytes)))
}

/// The move of a domain was taken back.
pub async fn stays(agent: &Agent, vm: &Vm) {
    if let Some(monitor) = vm.domain(agent.vms()) {
        monitor.stays().await;
    }
}

/// Takes a domain that is expected.
///
/// # Errors
/// The connection's; [`ConnError::Frame`] if none is expected from this host.
pub async fn receive(
    agent: &Agent,
    id: MigrationId,
    peer: Peer,
    (mut reader, mut writer): Framed,
    own_host: u32,
) -> Result<(), ConnError> {
    let Some(name) = agent.domains().take(id, &peer) else {
        return Err(FrameError::Unexpected { got: Kind::Hello }.into());
    };
    conn::accept(&mut writer, own_host).await?;
    let mut payload = Vec::new();
    let got = timeout(PREPARED_WITHIN, reader.next(&mut payload)).await;
    let got = got.unwrap_or(Err(ConnError::Closed))?;
    if got != Kind::Domain {
        return Err(FrameError::Unexpected { got }.into());
    }
    let (offer, copied) = decode(&payload)?;
    if !copied.is_empty() {
        agent.disks().expect(id, &name, peer.name());
    }
    let vm = match take(agent, (id, &name), &peer, (offer, copied)).await {
        Ok((vm, cookie)) => {
            writer.send(Kind::Domain, &[&cookie]).await?;
            vm
        }
        Err(error) => {
            let why = format!("on {}: {error}", agent.config().host);
            warn!(%id, why, "libvirt does not take a domain");
            writer.send(Kind::Abort, &[why.as_bytes()]).await?;
            return Ok(());
        }
    };
    agent.watch_memory(&vm);
    let end = timeout(SILENCE, reader.next(&mut payload)).await;
    if let (Ok(Ok(Kind::Domain)), Some(monitor)) = (end, vm.domain(agent.vms())) {
        monitor.hear(payload).await;
        writer.send(Kind::Domain, &[]).await?;
    }
    Ok(())
}

/// Has libvirt prepare a domain, after the site's program.
async fn take(
    agent: &Agent,
    (id, name): (MigrationId, &str),
    peer: &Peer,
    (offer, copied): (Offer, Vec<CopiedDisk>),
) -> Result<(Arc<Vm>, Cookie), String> {
    let mark = agent.vms().standing(name).and_then(|vm| vm.mark);
    let migration = mark.ok_or("it is not expected any more")?;
    // The program is called only for what this host was asked for.
    agent.vms().check_offer(name, &offer).map_err(|error| causes(&error))?;
    let note = Note {
        vm: name.to_owned(),
        migration,
        other: peer.name().map_or_else(|| "-".to_owned(), |name| name.to_string()),
        description: offer.xml.clone(),
    };
    let _begun = agent.hooks().begin(agent.vms(), note).await?;
    agent.vms().receive(name, id, offer, copied).await.map_err(|error| causes(&error))
}

/// Says that disks are copied. Agents that know nothing of it find no domain's XML behind.
const COPIES: u8 = 8;

fn encode(offer: &Offer, copied: &[CopiedDisk]) -> anyhow::Result<Vec<u8>> {
    let mut out = Vec::new();
    let copies = if copied.is_empty() { 0 } else { COPIES };
    out.put_u8(u8::from(offer.persistent) | u8::from(offer.autostart) << 1 | copies);
    if !copied.is_empty() {
        let copied = serde_json::to_vec(copied)?;
        out.put_u32(copied.len() as u32);
        out.extend_from_slice(&copied);
    }
    out.put_u32(offer.cookie.len() as u32);
    out.extend_from_slice(&offer.cookie);
    out.extend_from_slice(offer.xml.as_bytes());
    Ok(out)
}

fn decode(payload: &[u8]) -> Result<(Offer, Vec<CopiedDisk>), FrameError> {
    let mut reader = Reader::new(payload);
    let flags = reader.u8()?;
    let mut copied = Vec::new();
    if flags & COPIES != 0 {
        let length = reader.count(1)?;
        copied = serde_json::from_slice(reader.bytes(length)?).map_err(|_| FrameError::Text)?;
    }
    let length = reader.count(1)?;
    let cookie = reader.bytes(length)?.to_vec();
    let xml = str::from_utf8(reader.rest()).map_err(|_| FrameError::Text)?.to_owned();
    let is = |flag: u8| flags & flag != 0;
    let offer = Offer { xml, cookie, persistent: is(1), autostart: is(2) };
    Ok((offer, copied))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offer_arrives_as_it_was_made() {
        let (xml, cookie) = ("<domain/>".into(), b"<qemu-migration/>\0".into());
        let offer = Offer { xml, cookie, persistent: false, autostart: true };
        let (name, path, format) = ("vda".into(), "/srv/a.img".into(), "raw".into());
        let disk = CopiedDisk { name, path, format, bytes: 1 << 40, used: 7 };
        for copied in [Vec::new(), vec![disk]] {
            let sent = encode(&offer, &copied).unwrap();
            assert_eq!(decode(&sent).unwrap(), (offer.clone(), copied));
            for end in 0..20 {
                assert!(decode(&sent[..end]).is_err(), "{end} bytes");
            }
        }
    }
}
