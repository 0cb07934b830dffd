//! Definitions that migrations hold, by the rules of [`rackferry_agent_core::definition`].
//!
//! `definitions/NAME.json` in the state directory says what was done to a domain's definition here.
//! It is durable before that is done, and goes when the definition is
//! [restored](Definitions::restore) or [removed](Definitions::remove).

mod held;
mod of_libvirt;
mod removal;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::moves::Arrival;
use rackferry_libvirt::wire::{Domain, DomainState, Reason, call};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::boot_bar::{self, Cause};
use super::owners::Owners;
use super::redefinition::redefine;
use super::saved_xml::{self, LAST};
use super::superseded::Settings;
use super::{FILES_WITHIN, Libvirt, bar, pid, variables};
use crate::host::note::NoteFile;
use crate::host::storage::Storage;
use crate::metrics::Fallback;
use crate::vm::identity::Saved;
use held::{HELD, Leaves};
pub(super) use held::{Held, held_in};
pub use of_libvirt::set_autostart;
pub(super) use of_libvirt::{
    OF_LIBVIRT, autostarted, bar_file, defined, file_of_libvirt, has_late_bar, sync_definitions,
};
pub(super) use removal::keep_late_change;

/// libvirt knows within this that a QEMU has died.
const NOTICED_WITHIN: Duration = Duration::from_secs(5);
/// libvirt defines a domain within this, once it has probed its QEMU.
const DEFINED_WITHIN: Duration = Duration::from_secs(1);
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// What a domain starts by.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Definition {
    /// Its inactive XML.
    pub xml: String,
    /// Its UEFI variables; empty if none go along.
    pub variables: Vec<u8>,
}

/// The definitions that migrations hold on this host. Calls for one VM must not overlap.
#[derive(Debug)]
pub struct Definitions<'a> {
    libvirt: &'a Libvirt,
    state_dir: PathBuf,
    storage: &'a Storage,
}

impl<'a> Definitions<'a> {
    pub(crate) fn new(libvirt: &'a Libvirt, state_dir: &Path, storage: &'a Storage) -> Self {
        Self { libvirt, state_dir: state_dir.to_owned(), storage }
    }

    pub(super) fn state_dir(&self) -> &Path {
        &self.state_dir
    }

    /// The VMs whose definitions are held.
    pub(crate) fn held(&self) -> Vec<String> {
        HELD.names(&self.state_dir).unwrap_or_else(|error| {
            warn!(error = rackferry_text::causes(&error), "autostart of domains is not restored");
            Vec::new()
        })
    }

    /// Whether a migration holds the definition of this VM.
    #[must_use]
    pub fn is_held(&self, name: &str) -> bool {
        self.file(name).exists()
    }

    /// The domain of this VM, if its definition is held.
    pub(super) fn held_domain(&self, name: &str) -> Result<Option<Domain>> {
        self.read(name)?.map(|held| held.domain.domain()).transpose()
    }

    /// Whether the definition of the domain with this name is held.
    pub(super) fn holds_domain(&self, domain: &str) -> Result<bool> {
        for name in HELD.names(&self.state_dir)? {
            if self.held_domain(&name)?.is_some_and(|held| held.name == domain) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether its autostart is only off while it is held.
    pub fn has_autostart(&self, name: &str) -> Result<bool> {
        Ok(self.read(name)?.is_some_and(|held| held.autostart))
    }

    /// Keeps a domain that is to leave from starting with this host. Gives whether it did. To be
    /// done before its migration locks it.
    pub async fn hold(&self, name: &str, domain: &Domain) -> Result<bool> {
        self.set_barred(name, false).await?;
        let client = self.libvirt.connect().await?;
        let is_defined = client.call(call::is_persistent(domain)).await?;
        let is_on = is_defined && client.call(call::autostart(domain)).await?;
        // The last attempt's, if it could not be restored yet.
        let earlier = self.read(name)?.filter(|held| held.domain == Saved::of(domain));
        let autostart = is_on || (is_defined && earlier.is_some_and(|held| held.autostart));
        let leaves = if is_defined { Leaves::Nothing } else { Leaves::AsItIs };
        self.write(name, &Held::new(domain, autostart, leaves)?).await?;
        if is_on {
            set_autostart(&client, domain, false).await.context("cannot turn its autostart off")?;
        }
        Ok(autostart)
    }

    /// Notes which definition of a held domain is sent, so that no later one is removed.
    pub async fn note_sent(&self, name: &str, domain: &Domain) -> Result<()> {
        let held = self.read(name)?.context("its definition is not held")?;
        self.write(name, &Held { defined: defined(domain), ..held }).await
    }

    /// What a domain is like now; none if libvirt does not know it.
    pub(super) async fn settings(&self, name: &str, domain: &Domain) -> Result<Option<Settings>> {
        let client = self.libvirt.connect().await?;
        Ok(Settings::read(&client, domain, self.has_autostart(name)?).await?)
    }

    /// Notes that another host may go on with a held domain that has these settings.
    pub(super) async fn note_copied(&self, name: &str, settings: &Settings) -> Result<()> {
        let held = self.read(name)?.context("its definition is not held")?;
        self.write(name, &Held { copied: Some(settings.digests()), ..held }).await
    }

    /// Saves what was changed since [`Self::note_copied`], because the domain is to be removed.
    pub(super) async fn keep_uncopied(&self, name: &str) -> Result<()> {
        let Some(Held { domain, copied: Some(copied), .. }) = self.read(name)? else {
            return Ok(());
        };
        match self.settings(name, &domain.domain()?).await? {
            Some(now) => now.keep_changes(&self.state_dir, name, &copied).await,
            None => Ok(()),
        }
    }

    /// Sets whether libvirt refuses to start a held domain. Durable when this returns.
    pub(crate) async fn set_barred(&self, name: &str, is_barred: bool) -> Result<()> {
        let Some(mut held) = self.read(name)? else { return Ok(()) };
        let domain = held.domain.domain()?;
        if !is_barred {
            boot_bar::lift(&domain.name, Cause::Pair).await?;
        }
        let client = self.libvirt.connect().await?;
        if client.state(&domain).await?.is_none()
            || !client.call(call::is_persistent(&domain)).await?
        {
            return Ok(());
        }
        let xml = client.call(call::definition(&domain)).await?;
        // A primary has its bar only in libvirt's file, which each definition replaces.
        let is_left_in_file = !is_barred && of_libvirt::is_file_barred(&domain).await?;
        if bar::is_in(&xml) == is_barred && !is_left_in_file {
            return Ok(());
        }
        if !std::mem::replace(&mut held.barred, true) {
            self.write(name, &held).await?;
        }
        redefine(&client, &self.state_dir, name, &domain, |xml| bar::set(xml, is_barred)).await?;
        sync_definitions().await
    }

    /// Holds a definition without changing it: an agent of an earlier version has begun its
    /// migration, or it has a bar that is to be lifted.
    pub(crate) async fn hold_late(&self, name: &str, domain: &Domain) -> Result<()> {
        self.write(name, &Held::new(domain, false, Leaves::Nothing)?).await
    }

    /// The definition of a domain that leaves; a copy stays here. Where libvirt chooses the
    /// firmware, only the `live` XML names the file of its variables.
    pub async fn read_out(&self, name: &str, domain: &Domain, live: &str) -> Result<Definition> {
        let xml = self.libvirt.connect().await?.call(call::definition(domain)).await?;
        self.keep_copy(name, &xml).await?;
        let local = super::off::variables_elsewhere(live).filter(|it| self.libvirt.is_local(it));
        let is_local = local.is_some();
        let variables = match variables::file(live).or(local) {
            Some(path) => {
                let domain = domain.clone();
                // Among disks, a small one could be taken for variables that were renamed.
                let read = move |path: &Path| match is_local {
                    true => variables::read(path),
                    false => variables::read_current(&domain, path),
                };
                let read = self.storage.ask_within(FILES_WITHIN, &path, read).await;
                read.with_context(|| format!("cannot read {}", path.display()))?
            }
            None => None,
        };
        Ok(Definition { xml, variables: variables.unwrap_or_default() })
    }

    /// Defines a domain that arrives, barred and without autostart. Durable when this returns.
    pub(crate) async fn accept(
        &self,
        name: &str,
        domain: &Domain,
        live: &str,
        autostart: bool,
        definition: Option<Definition>,
    ) -> Result<()> {
        let client = self.libvirt.connect().await?;
        let found = Arrival::clear(&client, domain).await?;
        ensure!(
            matches!(found, None | Some(DomainState::Off(_))),
            "a domain of its UUID is active"
        );
        if let Some(obstacle) =
            variables::in_the_way(self.libvirt, self.storage, &client, live).await?
        {
            bail!(obstacle);
        }
        if let Some(path) = variables::file(live) {
            // QEMU overwrites the file even if no variables come ahead.
            let new = definition.as_ref().map(|it| it.variables.clone()).unwrap_or_default();
            let keep = move |path: &Path| super::off::keep_variables(path, &new);
            let kept = self.storage.ask_within(FILES_WITHIN, &path, keep).await;
            kept.with_context(|| format!("cannot keep what {} has", path.display()))?;
        }
        let Some(Definition { xml, variables }) = definition else {
            self.write(name, &Held::new(domain, autostart, Leaves::AsItIs)?).await?;
            return self.libvirt.bar_from_next_boot(&domain.name).await;
        };
        let defines = rackferry_libvirt::identity::domain(&xml)?;
        ensure!(defines == *domain, "the definition is of another domain, {}", defines.name);
        let leaves = match self.read(name)?.filter(|held| held.domain == Saved::of(domain)) {
            // What an earlier migration has left here is no definition of this host.
            Some(held) if held.leaves != Leaves::AsItIs => held.leaves,
            _ if found.is_none() => Leaves::Nothing,
            _ => Leaves::Earlier {
                xml: client.call(call::definition(domain)).await?,
                autostart: client.call(call::autostart(domain)).await?,
            },
        };
        self.keep_copy(name, &xml).await?;
        let held = Held { barred: true, ..Held::new(domain, autostart, leaves)? };
        self.write(name, &held).await?;
        // The coordinators can restart it by the definition that its former host has saved.
        self.libvirt.bar_from_next_boot(&domain.name).await?;
        saved_xml::keep_replaced(&self.state_dir, name, &file_of_libvirt(domain)).await?;
        client.call(call::define(&bar::set_arriving(&xml))).await.context("cannot define it")?;
        set_autostart(&client, domain, false).await?;
        self.write(name, &Held { defined: defined(domain), ..held }).await?;
        if let Some(path) = variables::file(live).filter(|_| !variables.is_empty()) {
            let write = move |path: &Path| variables::write_unless_shared(path, &variables);
            let written = self.storage.ask_within(FILES_WITHIN, &path, write).await;
            written.with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    /// Waits for a definition whose [acceptance](Definitions::accept) was interrupted. libvirt
    /// completes the call without its caller, and may first probe QEMU for seconds.
    pub(crate) async fn await_accepted(&self, name: &str) -> Result<()> {
        if self.read(name)?.is_some_and(|it| it.defined.is_none() && it.leaves != Leaves::AsItIs) {
            // This waits for the same probe. It fails on a host without a default QEMU.
            if let Err(error) = self.libvirt.connect().await?.call(call::qemu_version()).await {
                let why = format!("libvirt may still define the domain here: {error}");
                Fallback::DefinitionStays.report(name, why);
            }
            sleep(DEFINED_WITHIN).await;
        }
        Ok(())
    }

    /// Saves who owns the files of a held domain that has a QEMU here, except for those that are
    /// `copied`.
    pub async fn save_owners(&self, name: &str, copied: Vec<PathBuf>) -> Result<()> {
        self.save_owners_of(name, copied, false).await
    }

    /// Like [`Self::save_owners`], also for a backup.
    pub async fn save_owners_of(
        &self,
        name: &str,
        copied: Vec<PathBuf>,
        is_backup: bool,
    ) -> Result<()> {
        let mut held = self.read(name)?.context("its definition is not held")?;
        let pid = pid(&held.domain.domain()?).context("libvirt names no process of it")?;
        let listed = Owners::of(pid, copied, is_backup, self.storage).await;
        held.owners = listed.context("cannot list the files of its QEMU")?;
        if held.owners.is_empty() { Ok(()) } else { self.write(name, &held).await }
    }

    /// What [`Definitions::save_owners`] has saved.
    pub fn owners(&self, name: &str) -> Result<Owners> {
        Ok(self.read(name)?.map(|held| held.owners).unwrap_or_default())
    }

    /// An operator has ended a source's QEMU, or its record: the target may go on, and needs the
    /// shared files. The definition is the operator's again.
    pub(crate) async fn restore_owners(&self, name: &str) -> Result<()> {
        if let Err(error) = self.set_barred(name, false).await {
            Fallback::DefinitionStays.report(name, format!("its bar is not lifted: {error:#}"));
        }
        let Some(held) = self.read(name)?.filter(|held| !held.owners.is_empty()) else {
            return Ok(());
        };
        ended(&self.libvirt.connect().await?, &held.domain.domain()?).await?;
        held.owners.restore(name, self.storage).await;
        Ok(())
    }

    /// libvirt has ended the domain's QEMU as migrated: the owners of its files are as they should
    /// be.
    pub(crate) async fn forget_owners(&self, name: &str) -> Result<()> {
        match self.read(name)? {
            Some(held) if !held.owners.is_empty() => {
                self.write(name, &Held { owners: Owners::default(), ..held }).await
            }
            _ => Ok(()),
        }
    }

    /// The VM belongs here: gives its domain its autostart. If this host has booted without that,
    /// the domain is to be started now.
    pub(crate) async fn restore(&self, name: &str) -> Result<()> {
        self.set_barred(name, false).await?;
        let Some(held) = self.read(name)? else { return Ok(()) };
        let domain = held.domain.domain()?;
        if held.autostart || matches!(held.leaves, Leaves::Earlier { autostart: true, .. }) {
            let client = self.libvirt.connect().await?;
            let standing = client.state(&domain).await?;
            if standing.is_some() && client.call(call::is_persistent(&domain)).await? {
                set_autostart(&client, &domain, true).await?;
            }
            if matches!(standing, Some(DomainState::Off(_))) && held.has_missed_autostart()? {
                // Once: it may take long, and fail as it would have at the boot.
                self.release(name).await?;
                self.libvirt.missed.add(name, domain);
            }
        }
        self.release(name).await
    }

    /// Saves a copy of a definition that leaves or comes.
    pub(crate) async fn keep_copy(&self, name: &str, xml: &str) -> Result<()> {
        Ok(self.copy(name).save(&bar::set(xml, false)).await?)
    }

    fn copy(&self, name: &str) -> NoteFile<String> {
        LAST.of(&self.state_dir, name)
    }

    fn file(&self, name: &str) -> NoteFile<Held> {
        HELD.of(&self.state_dir, name)
    }

    fn read(&self, name: &str) -> Result<Option<Held>> {
        Ok(self.file(name).read()?)
    }

    async fn write(&self, name: &str, held: &Held) -> Result<()> {
        Ok(self.file(name).save(held).await?)
    }

    /// Forgets what a migration has done to a definition.
    pub(crate) async fn release(&self, name: &str) -> Result<()> {
        let file = self.file(name);
        // The agent lifts the bar later if it cannot read here whose it is.
        if let Ok(Some(domain)) = self.held_domain(name) {
            boot_bar::lift(&domain.name, Cause::Pair).await?;
        }
        file.discard().await?;
        Ok(())
    }
}

/// What a domain does once libvirt has noticed the end of its QEMU.
async fn ended(client: &Client, domain: &Domain) -> Result<Option<DomainState>> {
    let deadline = Instant::now() + NOTICED_WITHIN;
    loop {
        match client.state(domain).await? {
            off @ (None | Some(DomainState::Off(_))) => return Ok(off),
            _ if Instant::now() < deadline => sleep(LOOK_AGAIN).await,
            Some(DomainState::Paused(Reason::Migration)) => bail!("libvirt has not ended it yet"),
            started => return Ok(started),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// docs/recover.md sends operators to that file.
    #[tokio::test]
    async fn the_logged_copy_of_a_definition_has_no_bar() {
        let (temp, xml) = (tempfile::tempdir().unwrap(), "<domain>1</domain>");
        let (libvirt, storage) = (Libvirt::default(), Storage::default());
        let definitions = Definitions::new(&libvirt, temp.path(), &storage);
        definitions.keep_copy("web", &bar::set_arriving(xml)).await.unwrap();
        let file = temp.path().join("definitions/web.xml");
        assert_eq!(definitions.copy("web").path(), file.as_path());
        assert_eq!(fs::read_to_string(file).unwrap(), xml);
    }
}
