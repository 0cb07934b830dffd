//! QMP commands that mirror disks to an NBD server, and export them from an incoming QEMU.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use qapi::qmp::{
    BlockExportOptions, BlockExportOptionsBase, BlockExportOptionsNbd, BlockExportOptionsNbdBase,
    BlockJobChangeOptions, BlockJobChangeOptionsMirror, BlockdevDiscardOptions, BlockdevOnError,
    BlockdevOptions, BlockdevOptionsBase, BlockdevOptionsCor, BlockdevOptionsGenericFormat,
    BlockdevOptionsNbd, BlockdevRef, MirrorCopyMode, MirrorSyncMode, SocketAddress,
    UnixSocketAddress, block_export_add, block_job_cancel, block_job_change, blockdev_add,
    blockdev_del, blockdev_mirror, job_dismiss, nbd_server_start, nbd_server_stop, query_block,
    query_block_jobs, query_iothreads, query_version,
};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::give::given_socket;
use super::{Command, DEFAULT_TIMEOUT, QemuVersion, Qmp, QmpError, RunState};

const SOCKET: &str = "rackferry-nbd";
/// The names of our jobs and of their nodes begin with this.
const MIRROR: &str = "rackferry-mirror-";
const FILTER: &str = "rackferry-mirror-open-";
/// A copy takes as long as it takes; its caller watches the connection.
const COPIED_WITHIN: Duration = Duration::from_secs(365 * 24 * 60 * 60);

#[derive(Debug, Deserialize)]
struct Drive {
    qdev: Option<String>,
    inserted: Option<Node>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Node {
    node_name: String,
    drv: String,
    /// The node that a mirror puts on top of a disk has that of the disk.
    file: String,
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
    #[serde(default)]
    len: u64,
    #[serde(default)]
    offset: u64,
    status: String,
    error: Option<String>,
    #[serde(rename = "io-status")]
    io_status: Option<String>,
    /// Only mirrors of QEMU 8.2 or later have it.
    #[serde(rename = "actively-synced")]
    is_synchronous: Option<bool>,
}

impl Job {
    fn failure(&self) -> Option<String> {
        match self.io_status.as_deref() {
            None | Some("ok") => self.error.clone(),
            Some("nospace") => Some("No space left on device".to_owned()),
            Some(_) => Some("Input/output error".to_owned()),
        }
    }

    fn has_ended(&self) -> bool {
        self.status == "concluded"
    }
}

/// Fails unless there are `count` jobs, none of which has failed.
fn intact(jobs: Vec<Job>, count: usize) -> Result<Vec<Job>, QmpError> {
    let missing = || (jobs.len() != count).then(|| "its job is gone".to_owned());
    match jobs.iter().find_map(Job::failure).or_else(missing) {
        Some(why) => Err(QmpError::Mirror { why }),
        None => Ok(jobs),
    }
}

/// A disk that the guest can write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WritableDisk {
    /// The guest's device.
    pub device: String,
    pub bytes: u64,
    pub node: String,
    /// Its internal snapshots, which a mirror does not copy.
    pub snapshots: Vec<String>,
}

impl Qmp {
    /// The disks that the guest can write, in an order that is the same for every QEMU with these devices.
    pub async fn writable_disks(&self) -> Result<Vec<WritableDisk>, QmpError> {
        let writable = |Drive { qdev, inserted }| {
            let Node { node_name: node, image, .. } = inserted.filter(|node| !node.ro)?;
            let snapshots = image.snapshots.into_iter().map(|it| it.name).collect();
            Some(WritableDisk { device: qdev?, bytes: image.virtual_size, node, snapshots })
        };
        let drives: Vec<Drive> = self.call(query_block {}).await?;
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
        self.execute(add_target(number.into(), socket, None, None)).await?;
        self.execute(job(number.into(), &disk.node)).await
    }

    /// Mirrors these nodes to the [exports](Self::export) of another QEMU. The jobs keep their
    /// results until [`Self::end_mirrors`]. With each node comes whether its image is raw.
    pub async fn mirror_to_exports(
        &self,
        nodes: &[(String, bool)],
        socket: &Path,
    ) -> Result<(), QmpError> {
        for (number, (node, is_raw)) in nodes.iter().enumerate() {
            // QEMU would scan other formats for allocated clusters, and miss writes meanwhile.
            let discard = is_raw.then_some(BlockdevDiscardOptions::unmap);
            self.execute(add_target(number, socket, Some(number.to_string()), discard)).await?;
            let mut job = blockdev_mirror { auto_dismiss: Some(false), ..job(number, node) };
            if self.can_synchronize_mirrors() {
                job.copy_mode = Some(MirrorCopyMode::background);
            }
            self.execute(job).await?;
        }
        Ok(())
    }

    /// Waits until so many mirrors have copied their whole disks. Cancel safe.
    pub async fn wait_mirrored(&self, count: usize) -> Result<(), QmpError> {
        self.wait_for_jobs(count, COPIED_WITHIN, |job| job.ready || job.has_ended()).await
    }

    /// Whether a mirror that has begun in the background can be made synchronous.
    fn can_synchronize_mirrors(&self) -> bool {
        self.version().at_least(8, 2)
    }

    /// Makes the guest's writes wait for the targets, and waits until those have caught up.
    pub async fn synchronize_mirrors(&self, count: usize) -> Result<(), QmpError> {
        if self.can_synchronize_mirrors() {
            for Job { device, .. } in intact(self.mirror_jobs().await?.collect(), count)? {
                let mirror =
                    BlockJobChangeOptionsMirror { copy_mode: MirrorCopyMode::write_blocking };
                let change = BlockJobChangeOptions::mirror { id: device, mirror };
                self.execute(block_job_change(change)).await?;
            }
        }
        let is_done = |job: &Job| job.is_synchronous.unwrap_or(job.ready) || job.has_ended();
        self.wait_for_jobs(count, COPIED_WITHIN, is_done).await
    }

    /// Bytes that the mirrors have yet to copy.
    pub async fn mirror_backlog(&self) -> Result<u64, QmpError> {
        Ok(self.mirror_jobs().await?.map(|job| job.len.saturating_sub(job.offset)).sum())
    }

    /// Ends the mirrors of a stopped VM. Success proves that their targets have flushed every write;
    /// a job that is only ready may not have noticed a failed write yet.
    pub async fn finish_mirrors(&self, count: usize) -> Result<(), QmpError> {
        for Job { device, .. } in intact(self.mirror_jobs().await?.collect(), count)? {
            // QEMU refuses this for a job that somebody else has ended.
            self.execute(block_job_cancel { device, force: None }).await?;
        }
        self.wait_for_jobs(count, self.timeout, Job::has_ended).await
    }

    async fn wait_for_jobs(
        &self,
        count: usize,
        limit: Duration,
        is_done: fn(&Job) -> bool,
    ) -> Result<(), QmpError> {
        let done = |qmp: Qmp| async move {
            let jobs = intact(qmp.mirror_jobs().await?.collect(), count)?;
            Ok(jobs.iter().all(is_done).then_some(()))
        };
        self.wait_until("disk mirrors", limit, done).await
    }

    /// For each mirror that still runs: whether it has copied its whole disk.
    pub async fn mirrors_ready(&self) -> Result<Vec<bool>, QmpError> {
        let jobs = self.mirror_jobs().await?;
        Ok(jobs.filter(|job| job.failure().is_none()).map(|job| job.ready).collect())
    }

    async fn mirror_jobs(&self) -> Result<impl Iterator<Item = Job>, QmpError> {
        let jobs: Vec<Job> = self.call(query_block_jobs {}).await?;
        Ok(jobs.into_iter().filter(|job| job.device.starts_with(MIRROR)))
    }

    /// Removes all mirrors, also those that a killed agent has left. **Pauses the guest
    /// meanwhile**: QEMU writes to freed memory if a mirror ends during a synchronous write
    /// (decision 95). Their connections must be closed, or the pause waits for them.
    pub async fn end_mirrors(&self) -> Result<(), QmpError> {
        let is_active = self.mirror_jobs().await?.any(|job| !job.has_ended());
        if is_active {
            self.keep_images_open().await?;
        }
        if !is_active || self.run_state().await? != RunState::Running {
            return self.remove_mirrors().await;
        }
        let removed = async {
            self.stop().await?;
            self.remove_mirrors().await
        };
        let removed = removed.await;
        // That may take long enough for somebody to migrate the paused VM.
        if self.run_state().await.inspect_err(|_| self.resume_later())?.is_migration() {
            return removed;
        }
        removed.and(self.cont().await)
    }

    async fn remove_mirrors(&self) -> Result<(), QmpError> {
        for Job { device, .. } in self.mirror_jobs().await? {
            match self.execute(block_job_cancel { device, force: Some(true) }).await {
                // The job is ending by itself.
                Ok(()) | Err(QmpError::Refused { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let ended = |qmp: Qmp| async move {
            let jobs: Vec<_> = qmp.mirror_jobs().await?.collect();
            Ok(jobs.iter().all(Job::has_ended).then_some(jobs))
        };
        for job in self.wait_until("the end of disk mirrors", DEFAULT_TIMEOUT, ended).await? {
            self.execute(job_dismiss { id: job.device }).await?;
        }
        self.delete_nodes(MIRROR).await
    }

    async fn delete_nodes(&self, prefix: &str) -> Result<(), QmpError> {
        for Node { node_name, .. } in self.block_nodes().await? {
            if node_name.starts_with(prefix) {
                self.execute(blockdev_del { node_name }).await?;
            }
        }
        Ok(())
    }

    /// libvirt's QEMU closes a raw image for a moment when its mirror ends, and aborts if it cannot
    /// open it again. A filter on the disk keeps it open (decision 95).
    async fn keep_images_open(&self) -> Result<(), QmpError> {
        if !self.can_add_filters().await? {
            return Ok(());
        }
        // The disks may have changed since an earlier attempt.
        self.delete_nodes(FILTER).await?;
        let mut tops: Vec<Node> = self.block_nodes().await?;
        tops.retain(|node| node.drv == "mirror_top");
        let drives: Vec<Drive> = self.call(query_block {}).await?;
        let mut disks = Vec::from_iter(drives.into_iter().filter_map(|drive| drive.inserted));
        // qcow2 keeps its file open by itself.
        disks
            .retain(|it| !it.ro && it.drv != "qcow2" && tops.iter().any(|top| top.file == it.file));
        for (number, disk) in disks.into_iter().enumerate() {
            match self.execute(add_filter(number, disk.node_name)).await {
                // A migration has closed the image already.
                Err(QmpError::Refused { .. }) if self.run_state().await?.is_migration() => {}
                added => added?,
            }
        }
        Ok(())
    }

    async fn can_add_filters(&self) -> Result<bool, QmpError> {
        #[derive(Deserialize)]
        struct Version {
            qemu: QemuVersion,
        }
        // The version that came with a monitor of libvirt may be a guess.
        let Version { qemu } = self.call(query_version {}).await?;
        let threads: Vec<IgnoredAny> = self.call(query_iothreads {}).await?;
        Ok(qemu.can_filter_mirrors(!threads.is_empty()))
    }

    /// Serves disks for writing by NBD. The name of each is its position.
    pub async fn export(&self, disks: &[WritableDisk], listener: OwnedFd) -> Result<(), QmpError> {
        self.give(SOCKET, listener).await?;
        let addr = given_socket(SOCKET);
        self.execute(nbd_server_start {
            addr,
            max_connections: None,
            tls_authz: None,
            tls_creds: None,
        })
        .await?;
        for (number, disk) in disks.iter().enumerate() {
            self.execute(add_export(number, &disk.node)).await?;
        }
        Ok(())
    }

    pub async fn end_exports(&self) -> Result<(), QmpError> {
        self.execute(nbd_server_stop {}).await
    }
}

/// Adds the node that the mirror with this number writes to.
fn add_target(
    number: usize,
    socket: &Path,
    export: Option<String>,
    discard: Option<BlockdevDiscardOptions>,
) -> Command {
    // Not a descriptor: after an error QEMU would reconnect to whatever has its number then.
    let path = socket.to_string_lossy().into_owned();
    let server = SocketAddress::unix(UnixSocketAddress { path, abstract_: None, tight: None });
    let nbd = BlockdevOptionsNbd {
        server,
        export,
        open_timeout: None,
        reconnect_delay: None,
        tls_creds: None,
        tls_hostname: None,
        x_dirty_bitmap: None,
    };
    let base = BlockdevOptionsBase { discard, ..named(format!("{MIRROR}{number}")) };
    blockdev_add(BlockdevOptions::nbd { base, nbd }).into()
}

/// Adds a filter that nobody reads through, and that QEMU counts as a writer of `node`.
fn add_filter(number: usize, node: String) -> Command {
    let name = format!("{FILTER}{number}");
    let base = BlockdevOptionsGenericFormat { file: BlockdevRef::reference(node) };
    let copy_on_read = BlockdevOptionsCor { base, bottom: None };
    blockdev_add(BlockdevOptions::copy_on_read { base: named(name), copy_on_read }).into()
}

fn named(name: String) -> BlockdevOptionsBase {
    BlockdevOptionsBase {
        node_name: Some(name),
        auto_read_only: None,
        cache: None,
        detect_zeroes: None,
        discard: None,
        force_share: None,
        read_only: None,
    }
}

/// The synchronous mirror with this number, which copies all of `node`.
fn job(number: usize, node: &str) -> blockdev_mirror {
    let name = format!("{MIRROR}{number}");
    blockdev_mirror {
        job_id: Some(name.clone()),
        device: node.into(),
        target: name,
        sync: MirrorSyncMode::full,
        copy_mode: Some(MirrorCopyMode::write_blocking),
        // The job must not end by itself: see `end_mirrors`.
        on_source_error: Some(BlockdevOnError::stop),
        on_target_error: Some(BlockdevOnError::stop),
        auto_dismiss: None,
        auto_finalize: None,
        buf_size: None,
        filter_node_name: None,
        granularity: None,
        replaces: None,
        speed: None,
    }
}

/// Serves `node` for writing, under its number.
fn add_export(number: usize, node: &str) -> Command {
    let base = BlockExportOptionsBase {
        id: format!("rackferry-export-{number}"),
        node_name: node.into(),
        writable: Some(true),
        fixed_iothread: None,
        iothread: None,
        writethrough: None,
    };
    let named = BlockExportOptionsNbdBase { name: Some(number.to_string()), description: None };
    let nbd = BlockExportOptionsNbd { base: named, allocation_depth: None, bitmaps: None };
    block_export_add(BlockExportOptions::nbd { base, nbd }).into()
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::sync::Arc;

    use parking_lot::Mutex;
    use serde_json::{Value, json};

    use super::*;
    use crate::qmp::tests::Monitor;

    #[tokio::test]
    async fn only_a_job_that_ends_without_an_error_proves_a_copy() {
        let job = |status: &str, error: Option<&str>| {
            json!([{"device": MIRROR, "ready": true, "status": status, "error": error}]).to_string()
        };
        let ends = [
            (job("concluded", None), true),
            (job("concluded", Some("No space left on device")), false),
            ("[]".to_owned(), false),
        ];
        for (end, is_whole) in ends {
            let (qmp, mut monitor) = Monitor::connected().await;
            let serve = async {
                monitor.answer("query-block-jobs", &job("ready", None)).await;
                monitor.answer("block-job-cancel", "{}").await;
                monitor.answer("query-block-jobs", &job("ready", None)).await;
                monitor.answer("query-block-jobs", &end).await;
            };
            assert_eq!(tokio::join!(qmp.finish_mirrors(1), serve).0.is_ok(), is_whole, "{end}");
        }
    }

    #[tokio::test]
    async fn mirrors_stay_and_the_guest_is_not_paused_if_a_raw_image_cannot_be_kept_open() {
        let node = |name: &str, drv: &str, file: &str| json!({"node-name": name, "drv": drv, "file": file, "ro": false, "image": {"virtual-size": 1}});
        let disks = [("qcow2", "a"), ("raw", "unmirrored"), ("raw", "c")];
        let disks = json!(disks.map(|(drv, file)| json!({"inserted": node(file, drv, file)})));
        let nodes = json!([node("#1", "mirror_top", "a"), node("#2", "mirror_top", "c")]);
        let sent = Arc::new(Mutex::new(Vec::new()));
        let record = sent.clone();
        let version = QemuVersion { major: 10, minor: 0, micro: 0 };
        let qmp = Qmp::through("recorder".into(), version, move |line, _| {
            let message: Value = serde_json::from_str(&line).unwrap();
            let answer = match message["execute"].as_str().unwrap() {
                "query-block-jobs" => {
                    json!({"return": [{"device": MIRROR, "ready": true, "status": "ready"}]})
                }
                "query-named-block-nodes" => json!({"return": nodes}),
                "query-block" => json!({"return": disks}),
                "query-iothreads" => json!({"return": []}),
                "query-version" => {
                    json!({"return": {"qemu": {"major": 10, "minor": 0, "micro": 0}}})
                }
                "query-status" => json!({"return": {"status": "running"}}),
                name => {
                    record.lock().push(format!("{name} {}", message["arguments"]["file"]));
                    json!({"error": {"class": "GenericError", "desc": "Failed to lock byte 102"}})
                }
            };
            ready(Ok(answer.to_string()))
        });
        qmp.end_mirrors().await.unwrap_err();
        assert_eq!(*sent.lock(), [r#"blockdev-add "c""#]);
    }

    #[tokio::test]
    async fn a_guest_resumes_although_its_state_was_unknown_when_its_mirrors_ended() {
        let (qmp, mut monitor) = Monitor::connected().await;
        let jobs = json!([{"device": MIRROR, "ready": true, "status": "ready"}]).to_string();
        let serve = async {
            monitor.answer("query-block-jobs", &jobs).await;
            // This one gets no filters.
            monitor
                .answer("query-version", r#"{"qemu": {"major": 8, "minor": 2, "micro": 2}}"#)
                .await;
            monitor.answer("query-iothreads", "[]").await;
            monitor.answer("query-status", r#"{"status": "running"}"#).await;
            monitor.answer("stop", "{}").await;
            monitor.answer("query-block-jobs", r#""no jobs""#).await;
            monitor.answer("query-status", r#""no state""#).await;
        };
        let (ended, ()) = tokio::join!(qmp.end_mirrors(), serve);
        ended.unwrap_err();
        // The monitor fails the test if the connection closes before these commands.
        drop(qmp);
        monitor.answer("query-status", r#"{"status": "paused"}"#).await;
        monitor.answer("cont", "{}").await;
    }
}
