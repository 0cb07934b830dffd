//! Bitmaps that were made since a domain's start. QEMU writes them to their images only at its end.

use std::time::Duration;

use anyhow::Result;
use rackferry_libvirt::status::Status;
use rackferry_migrator::qmp::Qmp;
use serde_json::json;

use super::Survey;
use crate::libvirt::{CopiedDisk, status_file};

const ANSWERED_WITHIN: Duration = Duration::from_secs(2);

impl Survey {
    /// Adds those bitmaps to what the copies leave behind. The question would taint a domain, so it is
    /// only put to one whose monitor was used before. Others get bitmaps only from libvirt's
    /// checkpoints.
    pub async fn add_new_bitmaps(&self, monitor: &Qmp, copied: &mut [CopiedDisk]) -> Result<()> {
        let status = status_file(&self.domain);
        if copied.is_empty()
            || !Status::parse(&std::fs::read_to_string(status)?)?.was_monitor_used()
        {
            return Ok(());
        }
        let bitmaps = monitor.within(ANSWERED_WITHIN).bitmaps().await?;
        for disk in copied {
            let path = disk.path.to_string_lossy();
            let quoted = json!(path).to_string();
            for found in bitmaps.iter().filter(|it| it.file == path || it.file.contains(&quoted)) {
                let bitmap = format!("bitmap {}", found.name);
                if !disk.left_behind.contains(&bitmap) {
                    disk.left_behind.push(bitmap);
                }
            }
        }
        Ok(())
    }
}
