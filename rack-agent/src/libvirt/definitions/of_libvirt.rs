//! libvirt's own files of definitions and autostart, for what its calls do not tell or make durable.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::wire::{Domain, call};
use tokio::task::spawn_blocking;

use crate::host::files::unless_missing;
use crate::libvirt::bar;
use crate::vm::state_dir::sync_dir;

/// Where libvirt keeps definitions, and in `autostart` the links to those that start with the host.
pub(in crate::libvirt) const OF_LIBVIRT: &str = "/etc/libvirt/qemu";
/// libvirt creates this file when it starts the domains with autostart.
const AUTOSTARTED: &str = "/run/libvirt/qemu/autostarted";

/// Whether libvirt's file of a running domain has a bar that a guard may have set, or that of the
/// migration by which it `has_arrived`.
pub(in crate::libvirt) async fn has_late_bar(domain: &Domain, has_arrived: bool) -> Result<bool> {
    let file = file_of_libvirt(domain);
    let xml = spawn_blocking(move || unless_missing(fs::read_to_string(file))).await??;
    Ok(xml.is_some_and(|xml| bar::is_in(&xml) && (has_arrived || !bar::is_arriving(&xml))))
}

pub(in crate::libvirt) fn autostarted() -> Option<SystemTime> {
    fs::metadata(AUTOSTARTED).and_then(|about| about.modified()).ok()
}

pub(in crate::libvirt) fn file_of_libvirt(domain: &Domain) -> PathBuf {
    Path::new(OF_LIBVIRT).join(format!("{}.xml", domain.name))
}

/// When a domain was last defined; none if it is not.
pub(in crate::libvirt) fn defined(domain: &Domain) -> Option<SystemTime> {
    fs::metadata(file_of_libvirt(domain)).and_then(|about| about.modified()).ok()
}

/// Durable when this returns, with the domain's definition.
pub async fn set_autostart(client: &Client, domain: &Domain, on: bool) -> Result<()> {
    client.call(call::set_autostart(domain, on)).await?;
    sync_definitions().await
}

/// libvirt syncs neither of its folders.
pub(in crate::libvirt) async fn sync_definitions() -> Result<()> {
    let folders = [Path::new(OF_LIBVIRT).join("autostart"), PathBuf::from(OF_LIBVIRT)];
    let sync_all =
        move || folders.iter().filter(|one| one.exists()).try_for_each(|one| sync_dir(one));
    spawn_blocking(sync_all).await?.context("cannot sync definitions")
}
