//! A running domain is offered to its target, whose libvirt prepares for it. [`dialogue`] has what
//! the two agents say to each other.

mod bases;
pub mod dialogue;
mod disks;
pub mod off;
mod places;
mod wire;

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use async_trait::async_trait;
use futures::future::BoxFuture;
use rackferry_agent_core::MigrationId;
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::moves::Departure;
use rackferry_libvirt::wire::call::Cookie;
use rackferry_migrator::conn::{Framed, Peer};
use rackferry_migrator::pace::Pace;
use rackferry_migrator_protocol::frame::Role;
use rackferry_model::control::{PrepareTarget, StartSource};
use rackferry_model::{Compress, Disruption};
use rackferry_text::causes;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::copied::Survey;
use super::files::{FileRoute, Permit};
use super::preflight::domain::shared_tpm;
use super::preflight::opening;
use super::{
    CopiedDisk, Departs, Domains, Handover, Leaving, Libvirt, Owners, disk_socket,
    make_socket_folder,
};
use crate::metrics::Fallback;
use crate::migration::disks::DiskRoute;
use crate::migration::hooks::HookedMove;
use crate::migration::moves::backend::{MigrationBackend, Offered};
use crate::migration::moves::runner::StepRunner;
use crate::migration::moves::{AgentContext, expect_source};
use crate::migration::preflight::ensure_unblocked;
use crate::peer::{Address, CallError, Purpose, not_expected};
use crate::rack::images::OfferedDisks;
use crate::rack::{Guest, Peers};
use crate::spec::VmSpec;
use crate::vm::identity::uuid;
use crate::vm::{Vm, VmManager};
use bases::Bases;
use dialogue::{Answer, FromSource, PREPARED_WITHIN, ReceivedOffer, ToTarget};
use disks::{Images, LocalDisks};

/// A source has ended its copy within this after its stream.
const DESTROYED_WITHIN: Duration = Duration::from_secs(60);
/// A source that prefers bytes waits for its network disks to be read until its offer has this age.
const DISKS_INDEXED_WITHIN: Duration = Duration::from_secs(45);
const OWNERS_EVERY: Duration = Duration::from_millis(200);

#[async_trait]
impl MigrationBackend for Domains {
    async fn prepare_target(
        &self,
        context: &AgentContext,
        order: &PrepareTarget,
        spec: VmSpec,
    ) -> anyhow::Result<()> {
        // The site's hook needs the XML, so it is called when the offer has come.
        let spec = spec.needing(order.memory_bytes);
        expect_source(context, order, &spec).await?;
        let id = order.migration;
        self.libvirt()?.expect(&context.vms, spec, id, order.generation.0).await?;
        let source = order.source.clone();
        let expected = context.peers.expected();
        if order.options.compress == Compress::Always {
            expected.insert(Purpose::PatientOffer, id, order.vm.as_str(), source.clone());
        }
        expected.insert(Purpose::Offer, id, order.vm.as_str(), source);
        Ok(())
    }

    fn disk_socket(&self, vm: &Vm) -> Option<PathBuf> {
        self.driver(vm).ok().map(|driver| disk_socket(driver.domain()))
    }

    fn can_seed(&self, _spec: &VmSpec) -> bool {
        // libvirt starts the QEMU of a target only for a domain that has released its devices.
        false
    }

    async fn offer(
        &self,
        context: &AgentContext,
        order: &StartSource,
        vm: &Arc<Vm>,
        pace: &Arc<Pace>,
        runner: &mut StepRunner,
    ) -> anyhow::Result<Offered> {
        let route = DiskRoute::new(context, order, pace.clone());
        let files =
            FileRoute { libvirt: self.libvirt()?, context, order, pace, counters: &route.counters };
        let Departing { leaving, bytes, images, are_whole } =
            Box::pin(offer(self, files, vm, runner)).await?;
        let shut = leaving.shut();
        let Some(bytes) = bytes else { return Ok(Offered { shut, disks: None, are_whole }) };
        let disks = LocalDisks { leaving, route, bytes, images };
        Ok(Offered { shut, disks: Some(Box::new(disks)), are_whole })
    }
}

/// A domain whose target is prepared.
struct Departing {
    leaving: Arc<Leaving>,
    /// The bytes of the disks that have to be copied first, if there are some.
    bytes: Option<u64>,
    images: Images,
    /// Their copies have no bases.
    are_whole: bool,
}

/// Offers a domain to its target.
async fn offer(
    domains: &Domains,
    route: FileRoute<'_>,
    vm: &Vm,
    runner: &mut StepRunner,
) -> anyhow::Result<Departing> {
    let FileRoute { libvirt, context: AgentContext { vms, peers, .. }, order, .. } = route;
    let driver = domains.driver(vm)?;
    let definitions = libvirt.definitions(vms.supervisor());
    let name = vm.name();
    let domain = driver.domain();
    let survey = Survey::of(vms, libvirt, vm).await?;
    // First, so that a file that replaces an image is refused, or is not the noted one.
    libvirt.note_images(vms.supervisor(), domain, order.migration, &survey).await;
    let mut copied = survey.copied(vms, libvirt, vm).await?;
    let bytes = (!copied.is_empty()).then(|| copied.iter().map(|disk| disk.used).sum());
    let bases = Bases::of(route, vm, &survey, bytes.unwrap_or(0)).await?;
    let mut images = disks::images(&survey)?;
    drop(survey);
    make_socket_folder(domain, &vm.driver().description(vm).await?)?;
    driver.await_last_guard().await;
    let autostart = definitions.hold(name, domain).await?;
    // Under emulation QEMU would look for dirty pages in the middle of a pass.
    let converges = driver.has_kvm() && order.options.disruption != Disruption::None;
    let along = CopiedDisk::along(&copied, disk_socket(domain));
    let begun = Departure::begin(libvirt.connect().await?, domain, along, converges).await;
    let (mut departure, offer) = begun?;
    departure.use_probe(driver.sent_probe());
    let status_guard = driver.keep_status();
    let is_paused = offer.paused;
    let offered = async {
        let _waiting = driver.offered();
        ensure_untied(vms, libvirt, &offer.xml).await?;
        ensure!(!is_paused || vm.moves_paused().await, "it is paused: virsh resume");
        definitions
            .save_owners(name, copied.iter().map(|disk| disk.path.clone()).collect())
            .await?;
        let definition = match offer.persistent {
            true => {
                definitions.note_sent(name, domain).await?;
                Some(definitions.read_out(name, domain, &offer.xml).await?)
            }
            false => None,
        };
        libvirt.pass_lineage(vms, vm, order.migration, &mut copied).await;
        let handover =
            Handover { offer, autostart, copied, sends_bases: !bases.is_empty(), definition };
        let answer = Box::pin(hand_over(peers, order, vm, &handover, bases, runner)).await?;
        Ok((answer, handover.definition.map(|definition| definition.xml)))
    };
    let (PreparedTarget { call, cookie, has_definition, base_bytes }, definition) =
        match offered.await {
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
    if has_definition {
        departure.is_defined_at_target();
    }
    if base_bytes.is_some() {
        departure.copies_whole();
        images.drop_bases();
    }
    let name = name.to_owned();
    let hand = Box::new(move |cookie| hand_last(name, call, cookie));
    let departs = Departs {
        departure,
        cookie,
        hand,
        definition,
        is_defined_at_target: has_definition,
        is_paused,
        converges,
        status_guard,
    };
    let bytes = bytes.map(|own| own + base_bytes.unwrap_or(0));
    Ok(Departing {
        leaving: driver.departs(departs),
        bytes,
        images,
        are_whole: base_bytes.is_some(),
    })
}

/// Fails if something in a domain's XML ties it to this host.
async fn ensure_untied(vms: &VmManager, libvirt: &Libvirt, xml: &str) -> anyhow::Result<()> {
    let described = Description::read(xml)?;
    if let Some(shared) = shared_tpm(vms.storage(), described.has_tpm).await {
        bail!("{}: {}", shared.cause, shared.fix);
    }
    match libvirt.obstacles(described, xml).into_iter().next() {
        Some(tie) => bail!("{}", tie.against_move()),
        None => Ok(()),
    }
}

/// A target whose libvirt waits for a domain's stream.
struct PreparedTarget {
    call: ToTarget,
    /// The cookie of the target's libvirt.
    cookie: Cookie,
    has_definition: bool,
    /// What the bases take, if the target wants the disks whole.
    base_bytes: Option<u64>,
}

/// Has the target prepare a domain. A cancel ends each wait for it, as the domain is locked meanwhile.
async fn hand_over(
    peers: &Peers,
    order: &StartSource,
    vm: &Vm,
    handover: &Handover,
    bases: Bases<'_>,
    runner: &mut StepRunner,
) -> anyhow::Result<PreparedTarget> {
    let host = order.target.host.as_str();
    let role = Role::Domain { migration_id: order.migration.to_string() };
    let called = peers.call(Address::from(&order.target), role).await;
    let call = called.with_context(|| {
        format!("the agent of {host} does not take domains: update it, and add [libvirt] to its agent.toml")
    })?;
    let mut call = ToTarget::new(call, host, vm.spec().memory_bytes());
    let left_bytes = vm.spec().needed_bytes();
    let Answer { mut cookie, has_definition } =
        runner.wait(call.offer(handover), left_bytes).await?;
    if !has_definition {
        let why = format!("the agent of {host} is of an earlier version");
        ensure!(!handover.offer.paused, "it is paused, and {why}: update that");
        Fallback::LateDefinition.report(vm.name(), why);
    }
    let mut base_bytes = None;
    if handover.sends_bases && cookie.is_empty() {
        base_bytes = Box::pin(bases.send(&mut call, runner)).await?;
        cookie = runner.wait(call.prepared(), left_bytes).await?;
    }
    Ok(PreparedTarget { call, cookie, has_definition, base_bytes })
}

/// Sends libvirt's last cookie. The domain moves even if the target does not get it.
fn hand_last(vm: String, call: ToTarget, cookie: Cookie) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if let Err(error) = call.send_last_cookie(&cookie).await {
            Fallback::LastCookie.report(&vm, format!("the target has not confirmed it: {error}"));
        }
    })
}

/// Takes a domain that is expected.
pub async fn receive_offer(
    domains: &Domains,
    context: &AgentContext,
    id: MigrationId,
    peer: &Peer,
    framed: Framed,
) -> Result<(), CallError> {
    let AgentContext { config, vms, peers, memories, .. } = context;
    let libvirt = domains.0.as_ref().ok_or_else(not_expected)?;
    let name = peers.expected().take(Purpose::Offer, id, peer).ok_or_else(not_expected)?;
    let mut call = FromSource(peers.accept(framed).await?);
    let ReceivedOffer { handover, is_of_earlier } = call.read_offer().await?;
    if !handover.copied.is_empty() {
        peers.expected().insert(Purpose::Disk, id, &name, peer.name());
    }
    let is_patient = peers.expected().take(Purpose::PatientOffer, id, peer).is_some();
    let wait_until = is_patient.then(|| Instant::now() + DISKS_INDEXED_WITHIN);
    // The network disks serve their blocks until the source has finished or rolled back.
    let (vm, _disks) = match take(context, libvirt, &mut call, id, &name, peer, handover).await {
        Ok((vm, cookie)) => {
            let disks = index_network_disks(context, libvirt, &vm, peer, wait_until).await;
            call.say_prepared(&cookie).await?;
            (vm, disks)
        }
        Err(error) => {
            let why = format!("on {}: {error}", config.host);
            warn!(%id, why, "libvirt does not take a domain");
            return call.refuse(&why).await;
        }
    };
    memories.watch_memory(&vm);
    // It must not keep the VM, whose connection to libvirt keeps its QEMU.
    let vm = Arc::downgrade(&{ vm });
    let owners = is_of_earlier.then(|| libvirt.definitions(vms.supervisor()).owners(&name));
    let last = call.read_last_cookie().await;
    if let Some(owners) = owners {
        tokio::spawn(keep_owners(vms.clone(), name, owners));
    }
    // The source has rolled back.
    let Ok(cookie) = last else { return Ok(()) };
    if let Some(driver) = vm.upgrade().and_then(|vm| libvirt.driver(&vm)) {
        driver.hear(cookie);
    }
    call.confirm_last_cookie().await
}

/// Lets the domain's page cache come from its disks, if they are on storage beside the core. Unless
/// it is to wait, the migration uses the link while they are read (decision 196).
async fn index_network_disks(
    context: &AgentContext,
    libvirt: &Libvirt,
    vm: &Vm,
    source: &Peer,
    wait_until: Option<Instant>,
) -> Option<Arc<OfferedDisks>> {
    // Within a rack, pages cross no link that reads would spare.
    let rack = context.peers.rack()?;
    if source.name().is_some_and(|host| rack.has_neighbour(&host)) {
        return None;
    }
    let uuid = uuid(libvirt.driver(vm)?.domain());
    let guest = Guest::own(vm.name());
    let disks = context.images.offer_network_disks(rack, guest, &uuid)?;
    let Some(until) = wait_until else { return Some(disks) };
    let left = until.saturating_duration_since(Instant::now());
    tokio::select! { () = disks.indexed(vm.name(), left) => Some(disks), () = vm.died() => None }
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

/// Has libvirt prepare a domain, after the site's program.
async fn take(
    context: &AgentContext,
    libvirt: &Libvirt,
    call: &mut FromSource,
    id: MigrationId,
    name: &str,
    peer: &Peer,
    mut handover: Handover,
) -> Result<(Arc<Vm>, Cookie), String> {
    let AgentContext { vms, hooks, .. } = context;
    let mark = vms.standing(name).and_then(|vm| vm.mark);
    let migration = mark.ok_or("it is not expected any more")?;
    // The program is called only for what this host was asked for.
    libvirt.check_offer(vms, name, &handover.offer).map_err(|error| causes(&error))?;
    if handover.offer.persistent && handover.definition.is_none() {
        Fallback::LateDefinition.report(name, "its source's agent is of an earlier version");
    }
    let note = HookedMove {
        vm: name.to_owned(),
        migration,
        other: peer.name().map_or_else(|| "-".to_owned(), |name| name.to_string()),
        description: handover.offer.xml.clone(),
    };
    let _begun = hooks.begin(vms, note).await?;
    if handover.sends_bases {
        let xml = handover.offer.xml.clone();
        let permit = Permit::new(name.to_owned(), peer.name(), xml, None);
        if let Some(base_bytes) = bases::receive(vms, libvirt, call, id, permit).await? {
            CopiedDisk::make_whole(&mut handover.copied, base_bytes);
        }
    }
    Box::pin(places::prepare(vms, libvirt, name, &handover))
        .await
        .map_err(|why| format!("{why:#}"))?;
    let copied = handover.copied.clone();
    let xml = handover.offer.xml.clone();
    // QEMU would wait for a silent storage for minutes. What is unknown here, libvirt tries next.
    let strictness = context.preflight.strictness();
    let mut findings = opening::unopened(libvirt, &xml, strictness).await;
    if !call.0.lists_network_disks() {
        findings.extend(strictness.refusals(&xml, &[]));
    }
    ensure_unblocked(&findings).map_err(|error| error.to_string())?;
    let abandoned = CancellationToken::new();
    let mut receiving = pin!(libvirt.receive(vms, name, id, handover, abandoned.clone()));
    let received = tokio::select! {
        received = &mut receiving => received,
        () = call.hung_up() => {
            abandoned.cancel();
            receiving.await
        }
    };
    let (vm, cookie) = received.map_err(|error| causes(&error))?;
    libvirt.note_lineage(vms, &vm, &copied).await;
    Ok((vm, cookie))
}
