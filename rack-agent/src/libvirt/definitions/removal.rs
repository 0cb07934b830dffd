//! How a definition goes once its VM is on the other host. What somebody else has made of it is kept.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result, bail};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::wire::{Domain, DomainState, call};
use tracing::{info, warn};

use super::held::{HELD, Leaves};
use super::{Definitions, defined, ended, file_of_libvirt, set_autostart, sync_definitions};
use crate::host::files::with_suffix;
use crate::host::storage::folder;
use crate::host::storage::shared::OF_PRIMARY;
use crate::libvirt::redefinition::keeping_changes;
use crate::libvirt::saved_xml::{self, LAST};
use crate::libvirt::{FILES_WITHIN, bar};
use crate::metrics::Fallback;
use crate::vm::identity::uuid;

/// Where libvirt keeps the memory that `virsh managedsave` has saved.
const SAVED_MEMORY: &str = "/var/lib/libvirt/qemu/save";

impl Definitions<'_> {
    /// The VM is on the other host, and its QEMU here has ended: removes its definition, and gives
    /// its files back to the other host's QEMU.
    pub(crate) async fn remove(&self, name: &str) -> Result<()> {
        let Some(held) = self.read(name)? else { return Ok(()) };
        let domain = held.domain.domain()?;
        let client = self.libvirt.connect().await?;
        let standing = ended(&client, &domain).await?;
        if !matches!(standing, None | Some(DomainState::Off(_))) {
            // The coordinator finds the second copy when this one is listed.
            return self.leave(name, "somebody has started the domain here").await;
        }
        held.owners.restore(name, self.storage).await;
        if held.defined.zip(defined(&domain)).is_some_and(|(then, now)| then != now) {
            if standing.is_none() || !bar::is_moved(&client.call(call::definition(&domain)).await?)
            {
                // By `virsh migrate --undefinesource`, perhaps: it may be the last one.
                return self.leave(name, "somebody has defined the domain here").await;
            }
            keep_late_change(&client, &self.state_dir, name, &domain).await?;
        }
        self.keep_uncopied(name).await?;
        if held.barred && held.defined.is_none() {
            // No time shows whether somebody has defined it since an acceptance was interrupted.
            saved_xml::keep_replaced(&self.state_dir, name, &file_of_libvirt(&domain)).await?;
        }
        match held.leaves {
            Leaves::AsItIs => {}
            Leaves::Nothing => {
                if standing.is_some() && client.call(call::has_saved_memory(&domain)).await? {
                    self.set_memory_aside(name, &domain).await?;
                }
                self.undefine(name, &client, &domain, standing.is_some()).await?;
            }
            Leaves::Earlier { xml, autostart } => {
                client.call(call::define(&xml)).await?;
                set_autostart(&client, &domain, autostart).await?;
            }
        }
        self.release(name).await
    }

    /// Renames what `virsh managedsave` has saved. libvirt would refuse to undefine the domain, and
    /// would start it by the XML in that file, which has no bar.
    async fn set_memory_aside(&self, name: &str, domain: &Domain) -> Result<()> {
        let path = Path::new(SAVED_MEMORY).join(format!("{}.save", domain.name));
        let rename = |path: &Path| -> io::Result<Option<PathBuf>> {
            let (parent, file) = folder::of(path)?;
            // libvirt remembers a file that an earlier attempt has renamed.
            if folder::is_free(&parent, file)? {
                return Ok(None);
            }
            let kept = folder::free_name(&parent, &with_suffix(file, OF_PRIMARY))?;
            folder::rename(&parent, file, &kept)?;
            parent.sync_all()?;
            Ok(Some(path.with_file_name(kept)))
        };
        let kept = self.storage.ask_within(FILES_WITHIN, &path, rename).await;
        if let Some(kept) = kept.with_context(|| format!("cannot rename {}", path.display()))? {
            warn!(vm = name, file = %kept.display(), "its outdated saved memory is set aside");
        }
        Ok(())
    }

    /// Nothing would lift the bar of a definition that is no longer held.
    async fn leave(&self, name: &str, why: &str) -> Result<()> {
        self.set_barred(name, false).await?;
        Fallback::DefinitionStays.report(name, why);
        self.release(name).await
    }

    /// Removes a definition for good; `is`: libvirt still knows it.
    pub(crate) async fn undefine(
        &self,
        name: &str,
        client: &Client,
        domain: &Domain,
        is: bool,
    ) -> Result<()> {
        let remove = async {
            let xml = client.call(call::definition(domain)).await?;
            self.keep_copy(name, &xml).await?;
            let undefine =
                match saved_xml::keep_snapshots(&self.state_dir, name, client, domain).await? {
                    true => call::snapshot::undefine(domain),
                    false => call::undefine(domain),
                };
            client.call(undefine).await.context("cannot undefine it")
        };
        if is {
            keeping_changes(&self.state_dir, name, domain, remove).await?;
            // It is the last one if an operator has undefined the domain on the other host.
            let copy = self.copy(name);
            info!(vm = name, file = %copy.path().display(), "its definition is removed and saved");
        }
        // Confirm does not report that it could not delete the file, by which the domain comes back
        // with libvirt's next start.
        let file = file_of_libvirt(domain);
        match fs::read_to_string(&file) {
            Ok(xml) if xml.contains(&format!("<uuid>{}</uuid>", uuid(domain))) => {
                bail!("libvirt could not delete its definition: remove {}", file.display())
            }
            _ => sync_definitions().await,
        }
    }
}

/// Saves a source's definition that differs from the one that was sent. Its domain has moved, so the
/// migration cannot begin again, and the change would be removed with the definition.
pub(in crate::libvirt) async fn keep_late_change(
    client: &Client,
    state_dir: &Path,
    name: &str,
    domain: &Domain,
) -> Result<()> {
    let was_sent = HELD.of(state_dir, name).read()?.is_some_and(|held| held.defined.is_some());
    if !was_sent || !client.call(call::is_persistent(domain)).await? {
        return Ok(());
    }
    let xml = bar::set(&client.call(call::definition(domain)).await?, false);
    if LAST.of(state_dir, name).read()?.is_none_or(|sent| sent == xml) {
        return Ok(());
    }
    saved_xml::keep_change(state_dir, name, &xml).await
}
