//! Removes a domain that was restarted elsewhere, by the rules of
//! [`rackferry_agent_core::restarted`].

use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use rackferry_agent_core::restarted::{Autostart, Fate, Qemu};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::passwords;
use rackferry_libvirt::wire::{Domain, DomainState, Reason, call};
use rackferry_proto::v1;
use tracing::warn;
use uuid::Uuid;

use super::definitions::{OF_LIBVIRT, autostarted, defined};
use super::superseded::Settings;
use super::{Definitions, Libvirt, pid, saved_xml, tpm};
use crate::metrics::Fallback;
use crate::recovery::is_saved;
use crate::vm::manager::restarted::{facts, ran_twice, stays};
use crate::vm::{QemuProcess, VmManager};

/// The age of a process and that of a file may differ by this although both began together.
const ROUNDING: Duration = Duration::from_secs(1);

/// Removes a domain, also one that libvirt has just started and that is not managed yet. False if
/// the domain is its operator's again.
pub(super) async fn remove(
    vms: &VmManager,
    libvirt: &Libvirt,
    order: &v1::RecoveryOrder,
) -> Result<bool> {
    let (name, supervisor) = (order.vm.as_str(), vms.supervisor());
    let client = libvirt.connect().await?;
    let uuid = Uuid::parse_str(&order.uuid)?.into_bytes();
    let domain = match client.call(call::lookup_by_uuid(uuid)).await {
        Err(error) if error.is_no_domain() => {
            vms.note_elsewhere(name).await;
            return Ok(true);
        }
        found => found?,
    };
    let definitions = libvirt.definitions(supervisor);
    // Before this removal takes a link away.
    libvirt.autostarts.fetch_max(count_autostarts(), Ordering::Relaxed);
    let old = match client.state(&domain).await? {
        None | Some(DomainState::Off(_)) => None,
        Some(DomainState::Paused(Reason::Migration)) => bail!("it is being started or migrated"),
        Some(state) => {
            let process = pid(&domain).map(QemuProcess::of_pid).transpose()?.flatten();
            let process = process.context("its QEMU is ending")?;
            let mut qemu = facts(order, &process, state == DomainState::Running);
            qemu.autostart =
                autostart(libvirt, &definitions, &client, name, &domain, &qemu).await?;
            match qemu.fate() {
                Fate::End => Some(process),
                Fate::Keep => {
                    stays(name);
                    return Ok(false);
                }
                Fate::Pause => {
                    if qemu.runs {
                        client.call(call::suspend(&domain)).await.context("cannot pause it")?;
                        ran_twice(name);
                    }
                    bail!(
                        "it is paused, because nothing proves that its QEMU is the old one; if it \
                         is not wanted, there: virsh destroy {}",
                        domain.name
                    );
                }
            }
        }
    };
    let settings = definitions.settings(name, &domain).await?;
    if let Some(settings) = &settings {
        keep_unsaved(vms, &definitions, name, settings).await?;
    }
    // This forgets what the coordinators have saved.
    vms.note_elsewhere(name).await;
    definitions.hold(name, &domain).await?;
    if let Some(settings) = &settings {
        definitions.note_copied(name, settings).await?;
    }
    let is_off = matches!(client.state(&domain).await?, None | Some(DomainState::Off(_)));
    ensure!(is_off || old.as_ref().is_some_and(|it| !it.has_ended()), "it was started again");
    tpm::set_aside(&supervisor.storage, name, &super::xml::live(&client, &domain).await?).await;
    if !is_off {
        ran_twice(name);
        if let Err(error) = definitions.save_owners(name, Vec::new()).await {
            Fallback::FileOwner.report(name, format!("{error:#}"));
        }
        // libvirt ends whichever QEMU the domain has by now.
        if old.is_some_and(|it| !it.has_ended()) {
            client.call(call::destroy(&domain)).await?;
        }
    }
    definitions.remove(name).await?;
    ensure!(client.state(&domain).await?.is_none(), "it was started again");
    Ok(true)
}

/// Saves a domain's settings for `doctor`, unless its restart is known to have had them.
async fn keep_unsaved(
    vms: &VmManager,
    definitions: &Definitions<'_>,
    name: &str,
    settings: &Settings,
) -> Result<()> {
    let state_dir = definitions.state_dir();
    let definition = v1::Definition {
        xml: passwords::withhold(&settings.xml),
        autostart: settings.autostart,
        transient: settings.is_transient,
        ..v1::Definition::default()
    };
    let is_known = match is_saved(vms, name, &definition).await {
        Ok(Some(is_known)) => Ok(is_known),
        // The domain has come with that one, its last pair has begun with it, or an earlier attempt
        // has compared it.
        Ok(None) => {
            let last = saved_xml::LAST.of(state_dir, name).read();
            last.map(|last| last.as_ref() == Some(&settings.xml)).map_err(anyhow::Error::from)
        }
        Err(error) => Err(error),
    };
    // A spoilt note must not keep a second QEMU of the domain running.
    let is_known = is_known.unwrap_or_else(|error| {
        warn!(vm = name, "its definition is saved, because a note cannot be read: {error:#}");
        false
    });
    // The coordinators save no snapshots.
    if !is_known || settings.has_snapshots {
        saved_xml::keep_change(state_dir, name, &settings.text()).await?;
    }
    definitions.keep_copy(name, &settings.xml).await
}

/// None if the domain has no autostart, or if the host does not show when that was.
async fn autostart(
    libvirt: &Libvirt,
    definitions: &Definitions<'_>,
    client: &Client,
    name: &str,
    domain: &Domain,
    qemu: &Qemu,
) -> Result<Option<Autostart>> {
    if !client.call(call::autostart(domain)).await? && !definitions.has_autostart(name)? {
        return Ok(None);
    }
    let age = |time: Option<SystemTime>| time?.elapsed().ok();
    let facts = || {
        Some(Autostart {
            id: usize::try_from(domain.id).ok()?,
            domains: libvirt.autostarts.load(Ordering::Relaxed),
            delay: (age(autostarted())? + ROUNDING).checked_sub(qemu.age)?,
            definition_age: age(defined(domain))?,
        })
    };
    Ok(facts())
}

/// How many domains are known to have had autostart at the boot. Too few only spare a QEMU.
fn count_autostarts() -> usize {
    let boot = autostarted();
    let was_there = |link: &fs::DirEntry| {
        let made = link.metadata().and_then(|about| about.modified());
        link.path().exists() && made.is_ok_and(|made| Some(made) <= boot)
    };
    let links = fs::read_dir(Path::new(OF_LIBVIRT).join("autostart"));
    links.into_iter().flatten().flatten().filter(was_there).count()
}
