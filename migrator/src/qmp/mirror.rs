//! QMP commands that mirror disks to an NBD server, and export them from an incoming QEMU.

use std::os::fd::OwnedFd;
use std::path::Path;

use qapi::Empty;
use serde::Deserialize;
use serde_json::json;

use super::command::{GetFd, json_command, plain_command};
use super::{DEFAULT_TIMEOUT, Qmp, QmpError};

const SOCKET: &str = "rackferry-nbd";
/// The names of our jobs and of their targets begin with this.
const MIRROR: &str = "rackferry-mirror-";

plain_command!(NbdServerStop, "nbd-server-stop", Empty);
json_command!(QueryBlock, "query-block", Vec<Drive>);
json_command!(QueryNodes, "query-named-block-nodes", Vec<Node>);
json_command!(QueryJobs, "query-block-jobs", Vec<Job>);
json_command!(AddNode, "blockdev-add", Empty);
json_command!(DeleteNode, "blockdev-del", Empty);
json_command!(Mirror, "blockdev-mirror", Empty);
json_command!(CancelJob, "block-job-cancel", Empty);
json_command!(StartServer, "nbd-server-start", Empty);
json_command!(AddExport, "block-export-add", Empty);

#[derive(Debug, Deserialize)]
pub(super) struct Drive {
    qdev: Option<String>,
    inserted: Option<Node>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Node {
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
pub(super) struct Job {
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
        let drives = self.execute(QueryBlock(json!({}))).await?;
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
        self.execute(AddNode(json!({"driver": "nbd", "node-name": name, "server": server})))
            .await?;
        let job = json!({
            "job-id": name, "device": disk.node, "target": name,
            "sync": "full", "copy-mode": "write-blocking",
        });
        self.execute(Mirror(job)).await.map(drop)
    }

    /// For each mirror that still runs: whether it has copied its whole disk.
    pub async fn mirrors_ready(&self) -> Result<Vec<bool>, QmpError> {
        Ok(self.mirror_jobs().await?.map(|job| job.ready).collect())
    }

    async fn mirror_jobs(&self) -> Result<impl Iterator<Item = Job>, QmpError> {
        let jobs = self.execute(QueryJobs(json!({}))).await?;
        Ok(jobs.into_iter().filter(|job| job.device.starts_with(MIRROR)))
    }

    /// Removes all mirrors, also those that a killed agent has left.
    pub async fn end_mirrors(&self) -> Result<(), QmpError> {
        for Job { device, .. } in self.mirror_jobs().await? {
            match self.execute(CancelJob(json!({"device": device, "force": true}))).await {
                // The job is ending by itself.
                Ok(_) | Err(QmpError::Refused { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let ended =
            |qmp: Qmp| async move { Ok(qmp.mirrors_ready().await?.is_empty().then_some(())) };
        self.wait_until("the end of disk mirrors", DEFAULT_TIMEOUT, ended).await?;
        for Node { node_name, .. } in self.execute(QueryNodes(json!({"flat": true}))).await? {
            if node_name.starts_with(MIRROR) {
                self.execute(DeleteNode(json!({"node-name": node_name}))).await?;
            }
        }
        Ok(())
    }

    /// Serves disks for writing by NBD. The name of each is its position.
    pub async fn export(&self, disks: &[WritableDisk], listener: OwnedFd) -> Result<(), QmpError> {
        self.execute_with(GetFd(json!({"fdname": SOCKET})), Some(listener)).await?;
        self.execute(StartServer(json!({"addr": {"type": "fd", "data": {"str": SOCKET}}}))).await?;
        for (number, disk) in disks.iter().enumerate() {
            let export = json!({
                "type": "nbd", "id": format!("rackferry-export-{number}"),
                "name": number.to_string(), "node-name": disk.node, "writable": true,
            });
            self.execute(AddExport(export)).await?;
        }
        Ok(())
    }

    pub async fn end_exports(&self) -> Result<(), QmpError> {
        self.execute(NbdServerStop {}).await.map(drop)
    }
}
