//! What libvirt has to say of a domain that moves, from its source's agent to its target's and
//! back. The source calls before the session does; the connection stays until the domain is
//! stopped.
//!
//! | from | what |
//! |---|---|
//! | source | the offer: the domain's XML, and the cookie of its libvirt |
//! | target | nothing: it takes a definition. Agents of earlier versions leave this out, and the next two |
//! | source | the definition; nothing of a transient domain |
//! | source | its UEFI variables, if it has some |
//! | target | the cookie of its libvirt, which has defined the domain and waits for the stream; or why it does not |
//! | source | the cookie of the end of the stream |
//! | target | nothing: it was received |

pub mod disks;
pub mod off;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::future::BoxFuture;
use rackferry_agent_core::MigrationId;
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::moves::Departure;
use rackferry_libvirt::wire::call::{self, Cookie};
use rackferry_migrator::conn::{self, ConnError, FrameReader, Framed, PageRead, Peer};
use rackferry_migrator_protocol::frame::{FrameError, Hello, Kind, MAX_PAYLOAD, Role};
use rackferry_model::Disruption;
use rackferry_model::control::StartSource;
use rackferry_text::causes;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::awaited::Calls;
use super::hooks::{Hooks, Note};
use super::preflight;
use crate::metrics;
use crate::rack::{Memories, Peers};
use crate::vm::domains::copied;
use crate::vm::driver::libvirt::{
    Definition, Departs, Handover, Leaving, Owners, make_socket_folder,
};
use crate::vm::{CopiedDisk, Vm, VmManager, disk_socket};

/// A libvirt that asks its QEMU for the first time what it can do takes seconds, and the target's
/// hook may take 30 s.
const PREPARED_WITHIN: Duration = Duration::from_secs(120);
/// And so much longer for each GiB: QEMU may allocate and lock all memory before it answers.
const PREPARED_PER_GIB: Duration = Duration::from_secs(2);
/// The VM is stopped meanwhile, and libvirt can do without.
const HEARD_WITHIN: Duration = Duration::from_millis(500);
/// A source has ended its copy within this after its stream.
const DESTROYED_WITHIN: Duration = Duration::from_secs(60);
const OWNERS_EVERY: Duration = Duration::from_millis(200);
/// A source that is silent for so long has given up: a VM may take hours to copy.
const SILENCE: Duration = Duration::from_secs(24 * 60 * 60);

/// What a VM is, for programs of its site: the XML of a domain, the spec of any other.
pub async fn description(vms: &VmManager, vm: &Vm) -> anyhow::Result<String> {
    let Some((libvirt, driver)) = vms.libvirt().zip(vm.domain()) else {
        return Ok(vm.spec().text().to_owned());
    };
    Ok(libvirt.connect().await?.call(call::migratable_xml(driver.domain())).await?)
}

/// Offers a domain to its target; nothing is done about other VMs. Gives the domain that leaves,
/// and the bytes of disks that have to be copied first, if there are some ([`disks::copy`]).
///
/// # Errors
/// Why the domain stays.
pub async fn offer(
    vms: &VmManager,
    peers: &Peers,
    order: &StartSource,
    vm: &Vm,
) -> anyhow::Result<Option<(Arc<Leaving>, Option<u64>)>> {
    let Some(driver) = vm.domain() else { return Ok(None) };
    let found = vms.libvirt().zip(vms.definitions());
    let (libvirt, definitions) = found.context("this host's agent.toml has no [libvirt]")?;
    let (name, domain) = (vm.name(), driver.domain());
    let copied = copied::of(vms, vm).await?;
    let bytes = (!copied.is_empty()).then(|| copied.iter().map(|disk| disk.used).sum());
    make_socket_folder(domain, &description(vms, vm).await?)?;
    let autostart = definitions.hold(name, domain).await?;
    // Under emulation QEMU would look for dirty pages in the middle of a pass.
    let converges = driver.has_kvm() && order.options.disruption != Disruption::None;
    let along = CopiedDisk::along(&copied, disk_socket(domain));
    let begun = Departure::begin(libvirt.connect().await?, domain, along, converges).await;
    let (mut departure, offer) = begun?;
    let is_paused = offer.paused;
    let offered = async {
        let described = Description::read(&offer.xml)?;
        if let Some(shared) = preflight::shared_tpm(vms.storage(), described.has_tpm).await {
            bail!("{}: {}", shared.cause, shared.fix);
        }
        if let Some(obstacle) = libvirt.obstacles(described, &offer.xml).first() {
            bail!("{obstacle}");
        }
        ensure!(!is_paused || driver.moves_paused().await, "it is paused: virsh resume");
        definitions
            .save_owners(name, copied.iter().map(|disk| disk.path.clone()).collect())
            .await?;
        let definition = match offer.persistent {
            true => Some(definitions.read_out(name, domain, &offer.xml).await?),
            false => None,
        };
        let handover = Handover { offer, autostart, copied, definition };
        let answer = hand_over(peers, order, vm, &handover).await?;
        Ok((answer, handover.definition.map(|definition| definition.xml)))
    };
    let ((framed, cookie, is_defined), definition) = match offered.await {
        Ok(offered) => offered,
        Err(error) => {
            // Its autostart can be restored only when it is unlocked.
            if timeout(PREPARED_WITHIN, departure.give_up()).await.is_err() {
                warn!(
                    vm = name,
                    "libvirt has not unlocked the domain: its autostart stays off until then"
                );
            }
            return Err(error);
        }
    };
    if is_defined {
        departure.is_defined_at_target();
    }
    let name = name.to_owned();
    let hand = Box::new(move |cookie| hand_last(name, framed, cookie));
    let departs = Departs { departure, cookie, hand, definition, is_paused, converges };
    Ok(Some((driver.departs(departs), bytes)))
}

/// Has the target prepare a domain. Gives the connection, the cookie of the target's libvirt, and
/// whether the target has taken the definition.
async fn hand_over(
    peers: &Peers,
    order: &StartSource,
    vm: &Vm,
    handover: &Handover,
) -> anyhow::Result<(Framed, Cookie, bool)> {
    let (addr, host) = (order.target.page_addr.as_str(), order.target.host.as_str());
    let host_id = peers.rack().context("not welcomed")?.own_host;
    let hello = Hello { host_id, role: Role::Domain { migration_id: order.migration.to_string() } };
    let called = conn::dial(addr, host, &hello, peers.tls()).await;
    let (mut reader, mut writer) = called.with_context(|| {
        format!("the agent of {host} does not take domains: update it, and add [libvirt] to its agent.toml")
    })?;
    let [offer, xml, variables] = frames(handover)?;
    let exchange = async {
        writer.send(Kind::Domain, &[&offer]).await?;
        let cookie = answer(&mut reader).await?;
        if !cookie.is_empty() {
            let why = format!("the agent of {host} is of an earlier version");
            ensure!(!handover.offer.paused, "it is paused, and {why}: update that");
            metrics::fallback("late_definition", vm.name(), why);
            return Ok((cookie, false));
        }
        writer.send(Kind::Domain, &[&xml]).await?;
        writer.send(Kind::Domain, &[&variables]).await?;
        Ok((answer(&mut reader).await?, true))
    };
    let limit = PREPARED_WITHIN + PREPARED_PER_GIB * (vm.spec().memory_bytes() >> 30) as u32;
    let (cookie, is_defined) = timeout(limit, exchange).await.ok().with_context(|| {
        let limit = limit.as_secs();
        format!(
            "the hook and the libvirt of {host} have not made the domain ready within {limit} s"
        )
    })??;
    Ok(((reader, writer), cookie, is_defined))
}

fn frames(handover: &Handover) -> anyhow::Result<[Vec<u8>; 3]> {
    let definition = handover.definition.clone().map(|it| (it.xml.into_bytes(), it.variables));
    let (offer, (xml, variables)) = (wire::encode(handover)?, definition.unwrap_or_default());
    ensure!(
        offer.len().max(xml.len()) <= MAX_PAYLOAD,
        "its XML and the LUKS headers of its local disks take more than 4 MiB"
    );
    Ok([offer, xml, variables])
}

/// Sends a domain to the [`read_handover`] of its backup.
pub async fn send_handover(
    (reader, writer): &mut Framed,
    handover: &Handover,
) -> anyhow::Result<()> {
    for frame in frames(handover)? {
        writer.send(Kind::Domain, &[&frame]).await?;
    }
    answer(reader).await.map(drop)
}

async fn answer(reader: &mut FrameReader<PageRead>) -> anyhow::Result<Vec<u8>> {
    let mut answer = Vec::new();
    match reader.next(&mut answer).await? {
        Kind::Domain => Ok(answer),
        Kind::Abort => bail!("{}", String::from_utf8_lossy(&answer)),
        got => Err(FrameError::Unexpected { got }.into()),
    }
}

/// Sends the last cookie: it has libvirt's figures, and the state of locks and switch ports.
fn hand_last(
    vm: String,
    (mut reader, mut writer): Framed,
    cookie: Cookie,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let hand = async {
            writer.send(Kind::Domain, &[&cookie]).await?;
            answer(&mut reader).await
        };
        if let Err(error) =
            timeout(HEARD_WITHIN, hand).await.unwrap_or_else(|late| Err(late.into()))
        {
            metrics::fallback(
                "last_cookie",
                &vm,
                format!("the target has not confirmed it: {error}"),
            );
        }
    })
}

/// The move of a domain was taken back.
pub async fn stays(vm: &Vm) {
    if let Some(driver) = vm.domain()
        && let Err(error) = driver.stays().await
    {
        warn!(vm = vm.name(), %error, "the domain's migration is not over");
    }
}

/// The host that a domain is offered to.
pub struct Target<'a> {
    pub host: &'a str,
    pub vms: &'a VmManager,
    pub hooks: &'a Hooks,
    pub memories: &'a Arc<Memories>,
    pub calls: &'a Calls,
}

/// Takes a domain that is expected.
pub async fn receive(
    Target { host, vms, hooks, memories, calls }: Target<'_>,
    id: MigrationId,
    peer: Peer,
    mut framed: Framed,
    own_host: u32,
) -> Result<(), ConnError> {
    let Some(name) = calls.domains.take(id, &peer) else {
        return Err(FrameError::Unexpected { got: Kind::Hello }.into());
    };
    conn::accept(&mut framed.1, own_host).await?;
    let handover = timeout(PREPARED_WITHIN, read_handover(&mut framed)).await;
    let (handover, is_of_earlier) = handover.unwrap_or(Err(ConnError::Closed))?;
    let (mut reader, mut writer) = framed;
    if !handover.copied.is_empty() {
        calls.disks.expect(id, &name, peer.name());
    }
    let vm = match take(vms, hooks, (id, &name), &peer, handover).await {
        Ok((vm, cookie)) => {
            writer.send(Kind::Domain, &[&cookie]).await?;
            vm
        }
        Err(error) => {
            let why = format!("on {host}: {error}");
            warn!(%id, why, "libvirt does not take a domain");
            writer.send(Kind::Abort, &[why.as_bytes()]).await?;
            return Ok(());
        }
    };
    memories.watch_memory(&vm);
    // It must not keep the VM, whose connection to libvirt keeps its QEMU.
    let vm = Arc::downgrade(&{ vm });
    let owners = vms.definitions().filter(|_| is_of_earlier).map(|all| all.owners(&name));
    let last = timeout(SILENCE, next(&mut reader)).await;
    if let Some(owners) = owners {
        tokio::spawn(keep_owners(vms.clone(), name, owners));
    }
    // A source that rolls back closes the connection.
    let Ok(Ok(cookie)) = last else { return Ok(()) };
    if let Some(driver) = vm.upgrade().as_deref().and_then(Vm::domain) {
        driver.hear(cookie);
    }
    writer.send(Kind::Domain, &[]).await.map(drop)
}

/// A source of an earlier version destroys its copy, and its libvirt takes shared files from the
/// QEMU here.
async fn keep_owners(vms: VmManager, name: String, owners: anyhow::Result<Owners>) {
    let owners = match owners {
        Ok(owners) => owners,
        Err(error) => return warn!(vm = name, %error, "the owners of its files are not kept"),
    };
    let until = Instant::now() + DESTROYED_WITHIN;
    while Instant::now() < until && vms.get(&name).is_ok_and(|vm| !vm.is_dead()) {
        owners.restore(&name, vms.storage()).await;
        sleep(OWNERS_EVERY).await;
    }
}

/// What the source sends, and whether its agent is of an earlier version.
pub async fn read_handover((reader, writer): &mut Framed) -> Result<(Handover, bool), ConnError> {
    let (mut handover, definition_follows) = wire::decode(&next(reader).await?)?;
    if definition_follows {
        writer.send(Kind::Domain, &[]).await?;
        let xml = String::from_utf8(next(reader).await?).map_err(|_| FrameError::Text)?;
        let variables = next(reader).await?;
        handover.definition = (!xml.is_empty()).then_some(Definition { xml, variables });
    }
    Ok((handover, !definition_follows))
}

async fn next(reader: &mut FrameReader<PageRead>) -> Result<Vec<u8>, ConnError> {
    let mut payload = Vec::new();
    match reader.next(&mut payload).await? {
        Kind::Domain => Ok(payload),
        got => Err(FrameError::Unexpected { got }.into()),
    }
}

/// Has libvirt prepare a domain, after the site's program.
async fn take(
    vms: &VmManager,
    hooks: &Hooks,
    (id, name): (MigrationId, &str),
    peer: &Peer,
    handover: Handover,
) -> Result<(Arc<Vm>, Cookie), String> {
    let mark = vms.standing(name).and_then(|vm| vm.mark);
    let migration = mark.ok_or("it is not expected any more")?;
    // The program is called only for what this host was asked for.
    vms.check_offer(name, &handover.offer).map_err(|error| causes(&error))?;
    if handover.offer.persistent && handover.definition.is_none() {
        metrics::fallback("late_definition", name, "its source's agent is of an earlier version");
    }
    let note = Note {
        vm: name.to_owned(),
        migration,
        other: peer.name().map_or_else(|| "-".to_owned(), |name| name.to_string()),
        description: handover.offer.xml.clone(),
    };
    let _begun = hooks.begin(vms, note).await?;
    vms.receive(name, id, handover).await.map_err(|error| causes(&error))
}
