//! QMP commands that limit a guest's writes to its disks.

use rackferry_migrator_protocol::carried::CHUNK_BYTES;
use serde::Deserialize;
use serde_json::json;

use super::{Qmp, QmpError};

/// Tells our limit from the operator's.
const GROUP: &str = "rackferry-copy";

#[derive(Deserialize)]
struct Drive {
    qdev: Option<String>,
    inserted: Option<Medium>,
}

#[derive(Deserialize)]
struct Medium {
    ro: bool,
    group: Option<String>,
}

impl Qmp {
    /// Sets one limit for all disks that have none of their own; 0 removes it. A short write counts
    /// as the chunk that a mirror copies for it.
    pub async fn limit_writes(&self, bytes_per_second: u64) -> Result<(), QmpError> {
        for drive in self.query::<Vec<Drive>>("query-block").await? {
            let Drive { qdev: Some(id), inserted: Some(medium) } = drive else { continue };
            let is_disk = !medium.ro && !id.starts_with("/machine/system.flash");
            if medium.group.map_or(is_disk && bytes_per_second > 0, |group| group == GROUP) {
                let limit = json!({
                    "id": id, "group": GROUP, "bps": 0, "bps_rd": 0, "iops": 0, "iops_rd": 0,
                    "bps_wr": bytes_per_second, "iops_wr": bytes_per_second.div_ceil(CHUNK_BYTES),
                });
                self.execute("block_set_io_throttle", limit).await?;
            }
        }
        Ok(())
    }
}
