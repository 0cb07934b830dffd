//! The bar in a source's definition (decisions 128 and 150), which the agent and the guard of the
//! status file set and lift.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::wire::{Domain, call};
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::super::link::Link;
use super::super::stopped::is_alive;
use super::within;
use crate::host::note::NoteFile;
use crate::libvirt::bar;
use crate::libvirt::definitions::{
    Held, held_in, keep_late_change, set_autostart, sync_definitions,
};
use crate::libvirt::redefinition::redefine;
use crate::metrics::Fallback;
use crate::vm::VmDir;
use crate::vm::state_dir::note;

/// Has the number of the last migration whose end the agent has begun to carry out. The guard locks
/// it while it bars the definition.
const DECIDED: &str = "decided";

/// Gives the locked file, and the number of the domain's migration.
async fn lock(dir: &VmDir) -> Result<(File, String)> {
    let dir = dir.clone();
    let lock = move || {
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(false);
        let file = options.open(dir.path().join(DECIDED))?;
        file.lock()?;
        Ok((file, note::migration(&dir.read_status()?.standing).unwrap_or_default()))
    };
    spawn_blocking(lock).await?
}

/// The agent is about to resume or remove a stopped domain, so no guard may bar it after this.
pub(in super::super) async fn decide(domain: &Domain, dir: &VmDir) {
    let noted = async {
        let (mut file, migration) = lock(dir).await?;
        file.set_len(0)?;
        anyhow::Ok(file.write_all(migration.as_bytes())?)
    };
    if let Err(error) = noted.await {
        let error = format!("{error:#}");
        warn!(domain = domain.name, error, "its guard may still bar its definition");
    }
}

/// The agent's state directory, and the VM's name.
pub(super) fn place(dir: &VmDir) -> Result<(&Path, &str)> {
    let name = dir.path().file_name().and_then(|name| name.to_str());
    dir.path().ancestors().nth(2).zip(name).context("it is no VM's folder")
}

/// The agent's file of the held definition, and whether the domain has autostart.
pub(super) fn held(dir: &VmDir) -> Result<Option<(NoteFile<Held>, bool)>> {
    let (state_dir, name) = place(dir)?;
    Ok(held_in(state_dir, name)?)
}

/// Confirm is about to remove the definition of a domain that has moved.
pub(in super::super) async fn before_removal(link: &Link, domain: &Domain, dir: &VmDir) {
    let kept = within(async {
        let (state_dir, name) = place(dir)?;
        keep_late_change(&link.client().await?, state_dir, name, domain).await
    });
    if let Err(error) = kept.await {
        Fallback::DefinitionNotCompared.report(&domain.name, format!("{error:#}"));
    }
}

/// Keeps libvirt from starting a domain that was sent, unless the agent has decided on it.
pub(super) async fn bar(client: &Client, domain: &Domain, dir: &VmDir) -> Result<()> {
    let (file, migration) = lock(dir).await?;
    if io::read_to_string(&file)? == migration || !note::is_sent(dir, &dir.read_status()?.standing)
    {
        return Ok(());
    }
    set_bar(client, domain, dir).await
}

/// The bar is durable when this returns.
async fn set_bar(client: &Client, domain: &Domain, dir: &VmDir) -> Result<()> {
    if change_bar(client, domain, dir, true, bar::set_moved).await? {
        info!(domain = domain.name, "it is handed over, so libvirt will not start it here");
    }
    Ok(())
}

/// Bars a definition or lifts its bar, durably. False if there was nothing to change.
pub(super) async fn change_bar(
    client: &Client,
    domain: &Domain,
    dir: &VmDir,
    is_barred: bool,
    change: impl FnOnce(&str) -> String,
) -> Result<bool> {
    // The agent lifts only the bars of definitions that it holds.
    if held(dir)?.is_none() || !client.call(call::is_persistent(domain)).await? {
        return Ok(false);
    }
    let is_due = bar::is_in(&client.call(call::definition(domain)).await?) != is_barred;
    if is_due {
        let (state_dir, name) = place(dir)?;
        redefine(client, state_dir, name, domain, change).await?;
    }
    sync_definitions().await?;
    Ok(is_due)
}

/// The bar that the agent sets for one migration, before the target may run. Clones share it.
#[derive(Clone, Debug)]
pub(in super::super) struct Bar {
    link: Link,
    domain: Domain,
    dir: VmDir,
    /// Set once the bar is durable, or is no longer wanted.
    is_settled: Arc<OnceCell<()>>,
}

impl Bar {
    pub(in super::super) fn new(link: &Link, domain: &Domain, dir: &VmDir) -> Self {
        let (link, domain, dir) = (link.clone(), domain.clone(), dir.clone());
        Self { link, domain, dir, is_settled: Arc::default() }
    }

    /// Bars the definition, unless that is done. A domain whose QEMU has ended may be unknown to
    /// libvirt by now, and its target goes on, so that is no failure.
    pub(in super::super) async fn set(&self) -> Result<()> {
        let Self { link, domain, dir, is_settled } = self;
        let bar = || within(async { set_bar(&link.client().await?, domain, dir).await });
        match is_settled.get_or_try_init(bar).await {
            Err(error) if is_alive(domain) => Err(error.context("cannot bar its definition")),
            _ => Ok(()),
        }
    }

    /// Like [`Self::set`], where a later attempt follows a failure.
    pub(in super::super) async fn try_set(&self) {
        if let Err(error) = self.set().await {
            Fallback::NotBarred.report(&self.domain.name, format!("{error:#}"));
        }
    }

    /// Waits for a bar that is under way, and allows no later one, which nobody would lift.
    pub(in super::super) async fn forgo(&self) {
        self.is_settled.get_or_init(|| async {}).await;
    }
}

/// Gives the definition of a domain that has stayed back to its operator. The next agent finds
/// nothing held, so it undoes no later change.
pub(super) async fn give_back(client: &Client, domain: &Domain, dir: &VmDir) -> Result<()> {
    // A protected domain has no autostart.
    let Some((file, has_autostart)) = held(dir)?.filter(|_| !dir.was_protected()) else {
        return Ok(());
    };
    if client.call(call::is_persistent(domain)).await? {
        let xml = client.call(call::definition(domain)).await?;
        if bar::is_in(&xml) {
            let (state_dir, name) = place(dir)?;
            redefine(client, state_dir, name, domain, |xml| bar::set(xml, false)).await?;
        }
        if has_autostart {
            set_autostart(client, domain, true).await?;
        }
    }
    Ok(file.remove().map(drop)?)
}
