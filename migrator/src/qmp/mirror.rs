//! QMP commands that mirror disks to an NBD server, and export them from an incoming QEMU.

use std::os::fd::OwnedFd;
use std::path::Path;

use serde::Deserialize;
use serde_json::json;

use super::{DEFAULT_TIMEOUT, Qmp, QmpError};

const SOCKET: &str = "rackferry-nbd";
/// The names of our jobs and of their targets begin with this.
const MIRROR: &str = "rackferry-mirror-";

#[derive(Debug, Deserialize)]
struct Drive {
    qdev: Option<String>,
    inserted: Option<Node>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Node {
    node_name: String,
    ro: bool,
    image: Image,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Image {
    virtual_size: u64,
    #[serde(default)]
    snapshots: Vec<Snapshot>,
}

#[derive(Debug, Deserialize)]
struct Snapshot {
    name: String,
}

#[derive(Debug, Deserialize)]
struct Job {
    device: String,
    ready: bool,
}

/// A disk that the guest can write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WritableDisk {
    /// The guest's device.
    pub device: String,
    pub bytes: u64,
    pub node: String,
    /// Internal ones, which a mirror does not copy.
    pub snapshots: Vec<String>,
}

impl Qmp {
    /// In an order that is the same for every QEMU with these devices.
    pub async fn writable_disks(&self) -> Result<Vec<WritableDisk>, QmpError> {
        let writable = |Drive { qdev, inserted }| {
            let Node { node_name: node, image, .. } = inserted.filter(|node| !node.ro)?;
            let snapshots = image.snapshots.into_iter().map(|it| it.name).collect();
            Some(WritableDisk { device: qdev?, bytes: image.virtual_size, node, snapshots })
        };
        let drives: Vec<Drive> = self.query("query-block").await?;
        let mut disks: Vec<_> = drives.into_iter().filter_map(writable).collect();
        disks.sort();
        Ok(disks)
    }

    /// Copies a disk to the NBD server at `socket`. A write of the guest ends when both have it.
    pub async fn mirror(
        &self,
        number: u16,
        disk: &WritableDisk,
        socket: &Path,
    ) -> Result<(), QmpError> {
        let name = format!("{MIRROR}{number}");
        // Not a descriptor: after an error QEMU would reconnect to whatever has its number then.
        let server = json!({"type": "unix", "path": socket.to_string_lossy()});
        self.execute("blockdev-add", json!({"driver": "nbd", "node-name": name, "server": server}))
            .await?;
        let job = json!({
            "job-id": name, "device": disk.node, "target": name,
            "sync": "full", "copy-mode": "write-blocking",
        });
        self.execute("blockdev-mirror", job).await
    }

    /// For each mirror that still runs: whether it has copied its whole disk.
    pub async fn mirrors_ready(&self) -> Result<Vec<bool>, QmpError> {
        Ok(self.mirror_jobs().await?.map(|job| job.ready).collect())
    }

    async fn mirror_jobs(&self) -> Result<impl Iterator<Item = Job>, QmpError> {
        let jobs: Vec<Job> = self.query("query-block-jobs").await?;
        Ok(jobs.into_iter().filter(|job| job.device.starts_with(MIRROR)))
    }

    /// Removes all mirrors, also those that a killed agent has left.
    pub async fn end_mirrors(&self) -> Result<(), QmpError> {
        for Job { device, .. } in self.mirror_jobs().await? {
            match self.execute("block-job-cancel", json!({"device": device, "force": true})).await {
                // The job is ending by itself.
                Ok(()) | Err(QmpError::Refused { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let ended =
            |qmp: Qmp| async move { Ok(qmp.mirrors_ready().await?.is_empty().then_some(())) };
        self.wait_until("the end of disk mirrors", DEFAULT_TIMEOUT, ended).await?;
        let nodes: Vec<Node> = self.call("query-named-block-nodes", json!({"flat": true})).await?;
        for Node { node_name, .. } in nodes {
            if node_name.starts_with(MIRROR) {
                self.execute("blockdev-del", json!({"node-name": node_name})).await?;
            }
        }
        Ok(())
    }

    /// Serves disks for writing by NBD. The name of each is its position.
    pub async fn export(&self, disks: &[WritableDisk], listener: OwnedFd) -> Result<(), QmpError> {
        self.give(SOCKET, listener).await?;
        self.execute("nbd-server-start", json!({"addr": {"type": "fd", "data": {"str": SOCKET}}}))
            .await?;
        for (number, disk) in disks.iter().enumerate() {
            let export = json!({
                "type": "nbd", "id": format!("rackferry-export-{number}"),
                "name": number.to_string(), "node-name": disk.node, "writable": true,
            });
            self.execute("block-export-add", export).await?;
        }
        Ok(())
    }

    pub async fn end_exports(&self) -> Result<(), QmpError> {
        self.execute("nbd-server-stop", json!({})).await
    }
}
