//! QMP commands that limit a guest's writes to its disks.

use qapi::qmp::{BlockIOThrottle, block_set_io_throttle, query_block};
use rackferry_migrator_protocol::carried::CHUNK_BYTES;
use serde::Deserialize;

use super::{Command, Qmp, QmpError};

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
        for drive in self.call::<Vec<Drive>>(query_block {}).await? {
            let Drive { qdev: Some(id), inserted: Some(medium) } = drive else { continue };
            let is_disk = !medium.ro && !id.starts_with("/machine/system.flash");
            if medium.group.map_or(is_disk && bytes_per_second > 0, |group| group == GROUP) {
                self.execute(limit(id, bytes_per_second)).await?;
            }
        }
        Ok(())
    }
}

#[expect(deprecated, reason = "the old way to name the device must be set to `None`")]
fn limit(device: String, bytes_per_second: u64) -> Command {
    let signed = |rate: u64| rate.try_into().unwrap_or(i64::MAX);
    let limit = BlockIOThrottle {
        id: Some(device),
        group: Some(GROUP.into()),
        bps_wr: signed(bytes_per_second),
        iops_wr: signed(bytes_per_second.div_ceil(CHUNK_BYTES)),
        bps: 0,
        bps_rd: 0,
        iops: 0,
        iops_rd: 0,
        device: None,
        bps_max: None,
        bps_max_length: None,
        bps_rd_max: None,
        bps_rd_max_length: None,
        bps_wr_max: None,
        bps_wr_max_length: None,
        iops_max: None,
        iops_max_length: None,
        iops_rd_max: None,
        iops_rd_max_length: None,
        iops_wr_max: None,
        iops_wr_max_length: None,
        iops_size: None,
    };
    block_set_io_throttle(limit).into()
}
