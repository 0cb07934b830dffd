//! Boots a VM of a dead host from its disks.
//!
//! **Invariant:** after an error without [`MayRun`], the VM does not run here and will not.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::passwords;
use rackferry_libvirt::wire::{Domain, DomainState, Reason, call};
use rackferry_proto::v1::{self, Severity};
use tokio::time::sleep;
use tracing::info;
use uuid::Uuid;

use super::saved::unpack;
use crate::migration::moves::{self, Mover};
use crate::migration::preflight;
use crate::spec::VmSpec;
use crate::vm::driver::libvirt::{identity, off};
use crate::vm::{MigrationId, NotedDomain, Role, VmManager, VmState};

/// Until a domain that runs is managed.
const WAITS: [Duration; 200] = [Duration::from_millis(50); _];

#[derive(Debug, thiserror::Error)]
#[error("the order is repeated")]
pub struct MayRun;

#[derive(Debug, thiserror::Error)]
#[error("its backup has not ended yet; see that agent's log")]
struct StillPaired;

/// From disks that this host shares with the dead one.
pub async fn start(mover: &Mover, order: &v1::RecoveryOrder) -> Result<()> {
    if runs(mover, order).await? && (order.uuid.is_empty() || order.packed.is_empty()) {
        return Ok(());
    }
    let mut definition = unpack(&order.packed).context("its saved definition is unreadable")?;
    if let Some(xml) = passwords::renew(&definition.xml, &new_password()) {
        info!(vm = order.vm, "its display gets a new password");
        definition.xml = xml;
    }
    start_from(mover, order, definition).await
}

/// From the disks that a pair has left on this host.
pub async fn start_copy(mover: &Mover, order: &v1::RecoveryOrder) -> Result<()> {
    let (vms, name) = (&mover.vms, order.vm.as_str());
    if vms.is_paired(name) && !vms.standing(name).is_some_and(|it| it.role == Role::Run) {
        bail!(StillPaired);
    }
    let runs = runs(mover, order).await?;
    let note = match vms.kept_copy(name, MigrationId(order.session)) {
        Err(_) if runs => return Ok(()),
        note => note?,
    };
    let started = async {
        let definition = match note.domain.clone() {
            Some(NotedDomain { xml, autostart, transient }) => {
                v1::Definition { xml, autostart, transient, ..Default::default() }
            }
            None if runs => return Ok(()),
            None => {
                let spec = VmSpec::parse(&order.spec_toml)?;
                let lacking = spec.writable().find(|disk| !note.images.contains(&disk.path));
                if let Some(disk) = lacking {
                    bail!("the copy is older than its disk {}", disk.path.display());
                }
                v1::Definition::default()
            }
        };
        vms.bring_back(name, &note).await?;
        start_from(mover, order, definition).await
    };
    match started.await {
        // The note stays: the VM may die before the coordinator learns that it has run.
        Ok(()) => Ok(()),
        Err(error) if runs => Err(error.context(MayRun)),
        Err(error) if error.is::<MayRun>() => Err(error),
        Err(error) => match vms.put_aside(name, &note).await {
            Ok(()) => Err(error),
            Err(also) => Err(error.context(format!("{also:#}"))),
        },
    }
}

/// Whether the error is a lock on a disk, which a dead host may hold until its lease ends, or a
/// backup until its QEMU is gone.
pub fn is_locked(error: &anyhow::Error) -> bool {
    /// Of QEMU, virtlockd and sanlock.
    const WORDS: [&str; 4] = [
        "Is another process using the image",
        "Failed to lock byte",
        "Lockspace resource",
        "Failed to acquire lock",
    ];
    let text = format!("{error:#}");
    error.is::<StillPaired>()
        || !error.is::<MayRun>() && WORDS.iter().any(|words| text.contains(words))
}

/// VNC takes eight characters.
fn new_password() -> String {
    BASE64_STANDARD.encode(&Uuid::new_v4().as_bytes()[..6])
}

/// Whether an earlier order has started the VM.
async fn runs(mover: &Mover, order: &v1::RecoveryOrder) -> Result<bool> {
    let listed = mover.vms.summary(&order.vm).await.filter(|vm| vm.run_state != VmState::Dead);
    let Some(vm) = listed else { return Ok(false) };
    let is_it = vm.standing.role == Role::Run && vm.uuid.unwrap_or_default() == order.uuid;
    ensure!(is_it, "another VM of its name is here");
    Ok(true)
}

async fn start_from(
    mover: &Mover,
    order: &v1::RecoveryOrder,
    definition: v1::Definition,
) -> Result<()> {
    if order.uuid.is_empty() {
        let spec = VmSpec::parse(&order.spec_toml)?;
        ensure!(spec.name() == order.vm && !spec.is_domain(), "its spec is of another VM");
        ensure!(spec.attach().is_none(), "it was attached, so its operator starts it");
        moves::admit(mover, &spec, &[]).await?;
        passes(preflight::off::has_disks(&mover.vms, &definition.disks).await)?;
        mover.vms.start(spec, 0).await?;
    } else {
        start_domain(mover, order, definition).await?;
    }
    info!(vm = order.vm, "restarted, as its host is dead");
    Ok(())
}

fn passes(findings: Vec<v1::Finding>) -> Result<()> {
    match findings.iter().find(|finding| finding.severity() == Severity::Blocks) {
        Some(it) if it.fix == preflight::READS_ON => Err(anyhow!("{}", it.cause).context(MayRun)),
        Some(v1::Finding { cause, fix, .. }) => bail!("{cause}: {fix}"),
        None => Ok(()),
    }
}

async fn start_domain(
    mover: &Mover,
    order: &v1::RecoveryOrder,
    definition: v1::Definition,
) -> Result<()> {
    let (vms, name) = (&mover.vms, order.vm.as_str());
    let libvirt = vms.libvirt().context("its agent.toml has no [libvirt]")?;
    let domain = rackferry_libvirt::identity::domain(&definition.xml)?;
    let is_it = identity::vm_name(&domain) == name && identity::uuid(&domain) == order.uuid;
    ensure!(is_it, "its saved definition is of another domain");
    let _turn = libvirt.turn().await;
    let found = async {
        let client = libvirt.connect().await?;
        anyhow::Ok((client.state(&domain).await?, client))
    };
    let (state, client) = if order.repeated { found.await.context(MayRun)? } else { found.await? };
    match state {
        None | Some(DomainState::Off(_)) => {
            let is_managed = libvirt.manages(&domain.name, &definition.xml)
                && !vms.left_alone().contains(&order.vm);
            ensure!(
                is_managed,
                "its agent would not manage the domain: see [libvirt] in agent.toml"
            );
            boot(mover, &client, &domain, &definition, state.is_some()).await?;
        }
        Some(DomainState::Paused(Reason::Migration)) => bail!(MayRun),
        Some(_) => {}
    }
    if !is_managed_soon(vms, name).await {
        take_back(vms, &client, &domain, state.is_some()).await?;
        bail!("it has ended at once; see its log in /var/log/libvirt/qemu");
    }
    let settle = async {
        match (definition.transient, client.call(call::is_persistent(&domain)).await?) {
            (true, true) => client.call(call::undefine(&domain)).await?,
            (false, true) if definition.autostart => {
                off::set_autostart(&client, &domain, true).await?
            }
            _ => {}
        }
        anyhow::Ok(())
    };
    settle.await.context(MayRun)
}

async fn boot(
    mover: &Mover,
    client: &Client,
    domain: &Domain,
    definition: &v1::Definition,
    is_defined: bool,
) -> Result<()> {
    let (vms, name) = (&mover.vms, identity::vm_name(domain));
    let definitions = vms.definitions().context("no libvirt")?;
    ensure!(!definitions.is_held(&name), "a migration holds its definition here");
    passes(preflight::off::arrives(&mover.preflight, definition).await?)?;
    if is_defined {
        let is_saved = client.call(call::has_saved_memory(domain)).await?;
        ensure!(!is_saved, "it has outdated saved memory here: virsh managedsave-remove");
        definitions.keep_copy(&name, &client.call(call::definition(domain)).await?).await?;
    }
    let mut definition = definition.clone();
    if off::shares_variables(vms.storage(), domain, &definition.xml).await {
        // Those are newer than the saved ones.
        definition.variables.clear();
    }
    off::define(client, vms.storage(), domain, definition).await?;
    let Err(error) = client.call(call::start(domain)).await else { return Ok(()) };
    take_back(vms, client, domain, is_defined).await?;
    Err(error.into())
}

async fn is_managed_soon(vms: &VmManager, name: &str) -> bool {
    for pause in WAITS {
        if vms.get(name).is_ok_and(|vm| !vm.is_dead()) {
            return true;
        }
        sleep(pause).await;
    }
    false
}

/// Makes sure that a domain has not started, and removes the definition that was made for it.
async fn take_back(
    vms: &VmManager,
    client: &Client,
    domain: &Domain,
    was_defined: bool,
) -> Result<()> {
    let state = client.state(domain).await.context(MayRun)?;
    ensure!(matches!(state, None | Some(DomainState::Off(_))), MayRun);
    let Some(definitions) = vms.definitions().filter(|_| !was_defined) else { return Ok(()) };
    definitions.undefine(&identity::vm_name(domain), client, domain, state.is_some()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_distinguished_from_other_failures() {
        let of_qemu = "Failed to get \"write\" lock\nIs another process using the image [/a]?";
        assert!(is_locked(&anyhow!(of_qemu).context("its QEMU has ended at once")));
        assert!(is_locked(&anyhow!("resource busy: Lockspace resource '/a' is locked")));
        assert!(!is_locked(&anyhow!(of_qemu).context(MayRun)), "it may be its own lock");
        assert!(!is_locked(&anyhow!("cannot open tap0: Device or resource busy")));
        assert!(!is_locked(&anyhow!("Could not open '/a': No such file or directory")));
    }
}
