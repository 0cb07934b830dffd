//! Backups of a running coordinator, read at one log entry and sent in parts.

use rackferry_proto::v1::BackupClusterResponse;
use tonic::Status;

use super::Services;
use crate::{clock, raft::backup};

/// A part of a backup, in bytes.
const PART: usize = 1 << 20;

/// Parts of a backup, for a client.
pub type Parts = tokio_stream::Iter<std::vec::IntoIter<Result<BackupClusterResponse, Status>>>;

impl Services {
    /// What is applied by now, in parts.
    pub async fn make_backup(&self) -> Result<Parts, Status> {
        let kept = self.applied.kept();
        let cluster = self.identity.name().to_owned();
        let taken = clock::unix_ms();
        let made = tokio::task::spawn_blocking(move || backup::write(kept, &cluster, taken));
        let bytes = made
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(|error| Status::internal(error.to_string()))?;
        tracing::info!(bytes = bytes.len(), "a backup is made");
        let part = |part: &[u8]| Ok(BackupClusterResponse { part: part.to_vec() });
        let parts: Vec<_> = bytes.chunks(PART).map(part).collect();
        Ok(tokio_stream::iter(parts))
    }
}
