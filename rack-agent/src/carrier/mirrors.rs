//! Checks the disks that a manager's libvirt copies for [missed](crate::migration::disks::missed)
//! writes. The carrier has no connection to libvirt, so it finds them in QEMU's arguments.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tokio::sync::Mutex;

use crate::host::process::{Arguments, Process};
use crate::host::storage::{Storage, open_files};
use crate::metrics::Fallback;
use crate::migration::disks::missed::{CHECKED_WITHIN, CheckError, MirroredImage, Writes};
use crate::vm::foreign::ForeignQemu;

/// libvirt names an export after its device.
const EXPORT: &str = "drive-";

pub(super) struct Mirrors {
    pub writes: Writes,
    storage: Storage,
    /// By export. None if there is nothing to check.
    known: Mutex<BTreeMap<String, Option<MirroredImage>>>,
}

impl Mirrors {
    pub fn new(storage: Storage) -> Self {
        Self { writes: Writes::new(storage.clone()), storage, known: Mutex::default() }
    }

    /// Those whose mirrors have connected, and that were not checked yet.
    pub async fn find(&self, qemu: &ForeignQemu) -> Vec<MirroredImage> {
        let mut known = self.known.lock().await;
        for export in self.writes.exports() {
            if export.starts_with(EXPORT) && !known.contains_key(&export) {
                let found = self.image(qemu.pid(), &export).await.unwrap_or_else(|why| {
                    Fallback::CarriedDiskUnchecked.report(&qemu.name, format!("{export}: {why:#}"));
                    None
                });
                known.insert(export, found);
            }
        }
        known.values().flatten().cloned().collect()
    }

    /// Fails only for a missed write: an unreadable image must not block the manager.
    pub async fn check(&self, qemu: &ForeignQemu) -> Result<(), String> {
        for error in self.writes.check(&self.find(qemu).await, CHECKED_WITHIN).await {
            match error {
                CheckError::Missed(..) => return Err(error.to_string()),
                CheckError::Unread(..) => Fallback::CarriedDiskUnchecked.report(&qemu.name, error),
            }
        }
        self.known.lock().await.values_mut().for_each(|image| *image = None);
        Ok(())
    }

    async fn image(&self, pid: u32, export: &str) -> Result<Option<MirroredImage>> {
        let process = Process::of(pid);
        let read = move |_: &Path| -> io::Result<_> {
            Ok((Process::of(pid).arguments()?, open_files::of_process(pid)?))
        };
        let (arguments, open) = self.storage.ask(process.folder(), read).await?;
        // QEMU may run in a container.
        let in_its_root = |name: String| process.reach(name.as_ref());
        let mut chain = chain(&arguments, export)?.into_iter().map(in_its_root);
        let Some(top) = chain.next() else { return Ok(None) };
        let key = self.storage.key(&top).await?;
        let is_written = open.iter().any(|file| file.is_written && Some(file.key) == key);
        ensure!(is_written, "QEMU no longer writes to the image that it was started with");
        Ok(Some(MirroredImage::new(export.to_owned(), top, chain.collect())))
    }
}

/// The qcow2 image behind an export, and its bases; nothing for a raw disk.
fn chain(arguments: &Arguments, export: &str) -> Result<Vec<String>> {
    let objects: Vec<Value> =
        arguments.iter().filter_map(|it| serde_json::from_slice(it).ok()).collect();
    let with = |key: &str, name: &str| {
        objects.iter().find(|it| it[key] == name).with_context(|| format!("{name} was hot-plugged"))
    };
    let node = |name: &Value| with("node-name", name.as_str().unwrap_or("its image"));
    let mut next = &with("id", export.trim_start_matches(EXPORT))?["drive"];
    let mut images = Vec::new();
    // QEMU does not start with a cycle, but it can overwrite its arguments.
    for _ in &objects {
        let layer = node(next)?;
        let file = match layer["driver"].as_str() {
            Some("copy-on-read" | "throttle") => {
                next = &layer["file"];
                continue;
            }
            Some("file" | "host_device" | "raw" | "luks") if images.is_empty() => {
                return Ok(images);
            }
            Some("file" | "host_device") => layer,
            Some("qcow2" | "raw" | "luks") if layer["offset"].is_null() => node(&layer["file"])?,
            _ => break,
        };
        let Some(name) = file["filename"].as_str() else { break };
        images.push(name.to_owned());
        next = &layer["backing"];
        if next.is_null() {
            return Ok(images);
        }
    }
    bail!("{next} is neither a raw nor a qcow2 file")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARGUMENTS: &str = r#"qemu -smp 2
        -blockdev {"driver":"file","filename":"/base","node-name":"s2"}
        -blockdev {"driver":"file","filename":"/top","node-name":"s1"}
        -blockdev {"driver":"qcow2","node-name":"f1","file":"s1","backing":"s2"}
        -blockdev {"driver":"copy-on-read","node-name":"c","file":"f1"}
        -device {"driver":"virtio-blk-pci","drive":"c","id":"virtio-disk0"}"#;

    #[test]
    fn the_arguments_give_a_chain_or_a_reason() {
        let with = |old, new| {
            let arguments = ARGUMENTS.replace(old, new).split_whitespace().collect();
            let chain = chain(&arguments, "drive-virtio-disk0");
            chain.map_or_else(|why| why.to_string(), |images| images.join(" "))
        };
        assert_eq!(with("", ""), "/top /base");
        assert_eq!(with(r#""backing":"s2""#, r#""backing":null"#), "/top");
        assert_eq!(with("disk0", "disk1"), "virtio-disk0 was hot-plugged");
        assert_eq!(with("qcow2", "raw"), "");
        assert!(with("qcow2", "vmdk").contains("neither"));
        assert!(with(r#""file":"f1""#, r#""file":"c""#).contains("neither"));
    }
}
