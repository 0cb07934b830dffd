//! Keeps what was changed on a domain that another host has taken over without that change
//! (decision 207).

use std::path::Path;

use anyhow::Result;
use rackferry_libvirt::client::{Client, Error};
use rackferry_libvirt::wire::{Domain, call};
use serde::{Deserialize, Serialize};

use super::{bar, has_died, pid, saved_xml};

/// The guest changes these lines, and its checkpoints have what they say.
const VOLATILE: [&str; 2] = ["<currentMemory", "<clock"];

// These follow the XML in a saved file, which `virsh define` still takes.
const AUTOSTART: &str = "<!-- It had autostart. -->\n";
const TRANSIENT: &str = "<!-- It was transient. -->\n";
const SNAPSHOTS: &str =
    "<!-- It had snapshots. The file NAME.snapshots-HASH in this folder describes them. -->\n";
const LIVE: &str = "<!-- It ran like this, which may differ from its definition. -->\n";

/// All that an operator can change of a domain through libvirt.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    /// Its definition, without any bar.
    pub xml: String,
    pub autostart: bool,
    pub is_transient: bool,
    pub has_snapshots: bool,
    /// None without a QEMU.
    live: Option<String>,
}

/// Identifies the [`Settings`] that another host has got.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Digests {
    definition: String,
    live: Option<String>,
}

impl Settings {
    /// None if libvirt does not know the domain. `is_autostart_held`: the agent has turned that off.
    pub(super) async fn read(
        client: &Client,
        domain: &Domain,
        is_autostart_held: bool,
    ) -> Result<Option<Self>, Error> {
        let read = async {
            let live = client.call(call::migratable_xml(domain)).await?;
            // If its QEMU has ended by now, libvirt may have answered with the definition.
            let live = (pid(domain).is_some() && !has_died(domain)).then_some(live);
            Ok::<_, Error>(Self {
                xml: bar::set(&client.call(call::definition(domain)).await?, false),
                autostart: is_autostart_held || client.call(call::autostart(domain)).await?,
                is_transient: !client.call(call::is_persistent(domain)).await?,
                has_snapshots: client.call(call::snapshots(domain)).await? > 0,
                live,
            })
        };
        match read.await {
            Err(error) if error.is_no_domain() => Ok(None),
            read => read.map(Some),
        }
    }

    /// The definition, and in comments what XML does not show.
    pub(super) fn text(&self) -> String {
        let remarks = [
            (self.autostart, AUTOSTART),
            (self.is_transient, TRANSIENT),
            (self.has_snapshots, SNAPSHOTS),
        ];
        let remarks = remarks.into_iter().filter(|(holds, _)| *holds);
        remarks.fold(self.xml.clone(), |text, (_, remark)| text + remark)
    }

    pub(super) fn digests(&self) -> Digests {
        let digest = |text: String| blake3::hash(text.as_bytes()).to_string();
        // libvirt makes the definition of a transient domain from what it runs with.
        let definition = if self.is_transient { steady(&self.text()) } else { self.text() };
        Digests {
            definition: digest(definition),
            live: self.live.as_deref().map(steady).map(digest),
        }
    }

    /// Saves each part that the other host lacks, for `doctor` to name. May be repeated.
    pub(super) async fn keep_changes(
        &self,
        state_dir: &Path,
        name: &str,
        copied: &Digests,
    ) -> Result<()> {
        let now = self.digests();
        if now.definition != copied.definition {
            saved_xml::keep_change(state_dir, name, &self.text()).await?;
        }
        // What only a QEMU had ends with it, as it does without a backup.
        if let Some(live) = self.live.as_ref().filter(|_| now.live != copied.live) {
            saved_xml::keep_change(state_dir, name, &format!("{live}{LIVE}")).await?;
        }
        Ok(())
    }
}

/// The XML of a running domain without what its guest changes.
pub(super) fn steady(xml: &str) -> String {
    xml.lines().filter(|line| !VOLATILE.iter().any(|tag| line.trim().starts_with(tag))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_kind_of_change_is_kept_and_nothing_else() {
        let xml = |more: &str| format!("<domain>\n{more}</domain>\n");
        let copied = Settings { xml: xml(""), live: Some(xml("")), ..Settings::default() };
        let same = || copied.clone();
        let (title, balloon) = (xml("<title/>\n"), xml("  <currentMemory/>\n"));
        for (now, expected) in [
            (same(), None),
            (Settings { live: None, ..same() }, None),
            (Settings { live: Some(balloon.clone()), ..same() }, None),
            (Settings { xml: balloon.clone(), ..same() }, Some(balloon.clone())),
            (Settings { xml: title.clone(), live: None, ..same() }, Some(title.clone())),
            (Settings { live: Some(title.clone()), ..same() }, Some(title.clone() + LIVE)),
            (Settings { autostart: true, ..same() }, Some(xml("") + AUTOSTART)),
            (Settings { is_transient: true, ..same() }, Some(xml("") + TRANSIENT)),
            (Settings { has_snapshots: true, ..same() }, Some(xml("") + SNAPSHOTS)),
        ] {
            let temp = tempfile::tempdir().unwrap();
            now.keep_changes(temp.path(), "web", &copied.digests()).await.unwrap();
            let named = saved_xml::late_changes(temp.path()).unwrap().len();
            let kept = saved_xml::LAST.read_all(temp.path()).unwrap();
            let kept = Vec::from_iter(kept.into_iter().map(|(_, text)| text));
            assert_eq!(named, kept.len(), "{now:?}");
            assert_eq!(kept, Vec::from_iter(expected), "{now:?}");
        }
    }
}
