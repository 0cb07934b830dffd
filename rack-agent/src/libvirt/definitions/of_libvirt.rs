//! libvirt's own files of definitions and autostart, for what its calls do not tell or make durable.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::wire::{Domain, call};
use tempfile::NamedTempFile;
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

/// Bars a definition only in its file, which libvirt reads when it starts (decision 226). A
/// transient domain has none. Durable when this returns.
pub(in crate::libvirt) async fn bar_file(domain: &Domain) -> Result<()> {
    let file = file_of_libvirt(domain);
    let barred = spawn_blocking(move || add_bar(&file)).await?;
    barred.with_context(|| format!("cannot bar {}", file_of_libvirt(domain).display()))
}

fn add_bar(file: &Path) -> Result<()> {
    let folder = file.parent().context("it has no folder")?;
    let read = || unless_missing(fs::read_to_string(file));
    let mut found = read()?;
    while let Some(xml) = found.as_ref().filter(|xml| !bar::is_in(xml)) {
        // A guard may do this at the same time. libvirt reads only names that end in `.xml`.
        let mut new = NamedTempFile::with_prefix_in(".rackferry-", folder)?;
        new.write_all(bar::set(xml, true).as_bytes())?;
        new.as_file().sync_all()?;
        // libvirt may have replaced or removed its file during that flush.
        let now = read()?;
        if now == found {
            new.persist(file)?;
            return Ok(sync_dir(folder)?);
        }
        found = now;
    }
    Ok(())
}

/// Whether libvirt would find a bar at its next start.
pub(in crate::libvirt) async fn is_file_barred(domain: &Domain) -> Result<bool> {
    has_late_bar(domain, true).await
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_is_there_gets_a_bar_and_only_one() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("web.xml");
        add_bar(&file).unwrap();
        assert!(!file.exists());
        let xml = "<!-- libvirt's warning -->\n<domain>\n</domain>\n";
        let moved = bar::set_moved(xml);
        for (before, after) in [(xml, &bar::set(xml, true)), (&moved, &moved)] {
            fs::write(&file, before).unwrap();
            add_bar(&file).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), *after);
            assert_eq!(fs::read_dir(&folder).unwrap().count(), 1);
        }
    }

    #[test]
    fn an_agent_and_its_guard_may_write_the_bar_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("web.xml");
        for _ in 0..50 {
            fs::write(&file, "<domain>\n</domain>\n").unwrap();
            std::thread::scope(|both| {
                both.spawn(|| add_bar(&file).unwrap());
                add_bar(&file).unwrap();
            });
            assert!(bar::is_in(&fs::read_to_string(&file).unwrap()));
        }
    }
}
