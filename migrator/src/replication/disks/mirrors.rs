//! The primary's side: passes the guest's writes on, each with its epoch.

use std::io;

use rackferry_migrator_protocol::frame::{DiskData, DiskWrite, FromSource};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{CopyWriter, FIRST_EPOCH, PART_BYTES};
use crate::limits::{BACKUP_SILENCE, KEPT_WRITE_BYTES, WRITE_STALL};
use crate::nbd::Server;
use crate::qmp::Qmp;
use crate::replication::error::{ReplicationError, Result, cannot, silent};
use crate::replication::progress::Progress;
use crate::sender::emit::Order;
use crate::socket::StreamSocket;

/// Outside of pauses a write waits while so many bytes wait for the link.
const QUEUED_BYTES: u64 = 1 << 20;
/// More than [`KEPT_WRITE_BYTES`] can be made of.
const QUEUED_WRITES: usize = 1 << 15;
const MIRROR: &str = "mirror a disk";

/// The writes that the backup keeps in memory.
#[derive(Debug, Default)]
struct Backlog {
    epoch: u64,
    /// Bytes of this epoch.
    open: usize,
    /// Bytes of earlier epochs since the last checkpoint.
    closed: usize,
    /// Bytes of all writes that were taken, and of those that were passed to the sender.
    taken: u64,
    passed: u64,
    /// `taken` at the last pause.
    cut: u64,
    /// A pause waits for the writes in flight, so they wait neither for the link nor for its
    /// checkpoint.
    drains: bool,
}

impl Backlog {
    fn has_room(&self) -> bool {
        let queued = self.taken - self.passed;
        match self.drains {
            true => queued < KEPT_WRITE_BYTES as u64,
            false => queued < QUEUED_BYTES && self.open + self.closed < KEPT_WRITE_BYTES,
        }
    }
}

/// Dropping it makes the mirrors fail, which the guest does not notice.
pub struct Mirrors {
    backlog: watch::Sender<Backlog>,
    servers: JoinSet<io::Result<()>>,
    /// Set before a server closes its connection, which is how a write of QEMU fails.
    closing: CancellationToken,
    copied: CancellationToken,
    _forwarder: AbortOnDropHandle<()>,
}

impl Mirrors {
    /// Writes go to `copy`, if there is one, until [`Mirrors::end_first_copy`].
    pub async fn start(
        qmp: &Qmp,
        socket: &StreamSocket,
        orders: mpsc::Sender<Order>,
        progress: &Progress,
        mut copy: Option<CopyWriter>,
    ) -> Result<Self> {
        qmp.end_mirrors().await?;
        let disks = qmp.writable_disks().await?;
        let sizes = FromSource::Disks(disks.iter().map(|disk| disk.bytes).collect());
        orders.send(Order::Frame(sizes)).await.map_err(lost).map_err(cannot(MIRROR))?;
        if let Some(copy) = &mut copy {
            let opened = progress.watch(BACKUP_SILENCE, copy.open()).await;
            opened.ok_or_else(silent)?.map_err(cannot(MIRROR))?;
        }
        let backlog = watch::Sender::new(Backlog { epoch: FIRST_EPOCH, ..Backlog::default() });
        let (queue, queued) = mpsc::channel(QUEUED_WRITES);
        let copied = CancellationToken::new();
        let forwarder = Forwarder { queued, backlog: backlog.clone(), copied: copied.clone() };
        let forwarder = AbortOnDropHandle::new(tokio::spawn(forwarder.run(copy, orders)));
        let mut servers = JoinSet::new();
        let closing = CancellationToken::new();
        for (number, disk) in (0..).zip(&disks) {
            let listener = socket.listen().map_err(cannot(MIRROR))?;
            let bytes = disk.bytes;
            let backlog = backlog.clone();
            let queue = queue.clone();
            let progress = progress.clone();
            let closing = closing.clone();
            servers.spawn(async move {
                let (stream, _) = listener.accept().await?;
                drop(listener);
                let mut server = Server::greet(stream, bytes).await?;
                // Dropped before the server.
                let _closing = closing.drop_guard();
                serve(&mut server, number, backlog, queue, progress).await
            });
            let started = qmp.mirror(number, disk, &socket.qemu_path).await;
            socket.remove();
            started?;
        }
        Ok(Self { backlog, servers, closing, copied, _forwarder: forwarder })
    }

    /// Ends the carried stream behind the writes that are queued now.
    pub fn end_first_copy(&self) {
        self.copied.cancel();
    }

    /// Whether all disks are copied. An error if a write may have been missed.
    pub async fn are_ready(&mut self, qmp: &Qmp) -> Result<bool> {
        let ready = qmp.mirrors_ready().await?;
        // A job stays ready for a while after a failed write, and a task ends after its connection.
        if self.closing.is_cancelled() {
            ensure_none_ended(self.servers.join_next().await)?;
        }
        self.check()?;
        if ready.len() != self.servers.len() {
            return Err(ReplicationError::Changed("disk mirrors"));
        }
        Ok(!ready.contains(&false))
    }

    /// An error if a mirror's connection has ended.
    pub fn check(&mut self) -> Result<()> {
        ensure_none_ended(self.servers.try_join_next())
    }

    /// Whether the guest has written since the last pause.
    pub fn has_writes(&self) -> bool {
        let backlog = self.backlog.borrow();
        backlog.taken > backlog.cut
    }

    /// The VM is about to be paused.
    pub fn drain(&self) {
        self.backlog.send_modify(|backlog| backlog.drains = true);
    }

    /// The VM is paused at the end of this epoch.
    pub fn cut(&self, epoch: u64) {
        self.backlog.send_modify(|it| {
            let closed = it.closed + it.open;
            *it =
                Backlog { epoch: epoch + 1, open: 0, closed, cut: it.taken, drains: false, ..*it };
        });
    }

    /// Waits until a frame that is sent now follows all writes up to the last pause.
    pub async fn passed_on(&self) {
        // The sender is `self`, so it cannot be gone.
        let _ = self.backlog.subscribe().wait_for(|it| it.passed >= it.cut).await;
    }

    /// The backup has applied all writes up to the last pause.
    pub fn checkpointed(&self) {
        self.backlog.send_modify(|backlog| backlog.closed = 0);
    }

    pub async fn half_full(&self) {
        let is_half = |it: &Backlog| it.open + it.closed >= KEPT_WRITE_BYTES / 2;
        // The sender is `self`, so it cannot be gone.
        let _ = self.backlog.subscribe().wait_for(is_half).await;
    }
}

fn ensure_none_ended(server: Option<Result<io::Result<()>, JoinError>>) -> Result<()> {
    let Some(ended) = server else { return Ok(()) };
    ended.map_err(cannot(MIRROR))?.map_err(cannot(MIRROR))?;
    Err(ReplicationError::Changed("disk mirrors"))
}

async fn serve(
    server: &mut Server,
    disk: u16,
    backlog: watch::Sender<Backlog>,
    queue: mpsc::Sender<DiskWrite>,
    progress: Progress,
) -> io::Result<()> {
    let mut room = backlog.subscribe();
    while let Some((offset, data)) = server.next().await? {
        let has_room = async { room.wait_for(Backlog::has_room).await.map(|it| it.epoch) };
        let too_slow = || io::Error::other("the backup does not keep up with the writes");
        let epoch = progress.watch(WRITE_STALL, has_room).await.ok_or_else(too_slow)?;
        let epoch = epoch.map_err(io::Error::other)?;
        for (offset, data) in (offset..).step_by(PART_BYTES).zip(parts(data)) {
            backlog.send_modify(|backlog| {
                backlog.taken += data.cost() as u64;
                backlog.open += if epoch > FIRST_EPOCH { data.cost() } else { 0 };
            });
            queue.send(DiskWrite { epoch, disk, offset, data }).await.map_err(lost)?;
        }
        server.confirm().await?;
    }
    Ok(())
}

/// Passes the writes of all disks on, in their order.
struct Forwarder {
    queued: mpsc::Receiver<DiskWrite>,
    backlog: watch::Sender<Backlog>,
    copied: CancellationToken,
}

impl Forwarder {
    /// Ends with the connection, whose loss the link reports.
    async fn run(mut self, copy: Option<CopyWriter>, orders: mpsc::Sender<Order>) {
        if let Some(copy) = copy
            && self.carry(copy).await.is_err()
        {
            return;
        }
        while let Some(write) = self.queued.recv().await {
            let cost = write.data.cost() as u64;
            if orders.send(Order::Frame(FromSource::DiskWrite(write))).await.is_err() {
                return;
            }
            self.backlog.send_modify(|backlog| backlog.passed += cost);
        }
    }

    async fn carry(&mut self, mut copy: CopyWriter) -> io::Result<()> {
        while let Some(Some(write)) = self.copied.run_until_cancelled(self.queued.recv()).await {
            self.pass(&mut copy, &write).await?;
        }
        // No more than these: a busy guest may never leave the queue empty.
        for _ in 0..self.queued.len() {
            let Some(write) = self.queued.recv().await else { break };
            self.pass(&mut copy, &write).await?;
        }
        copy.close().await
    }

    async fn pass(&self, copy: &mut CopyWriter, write: &DiskWrite) -> io::Result<()> {
        copy.write(write).await?;
        self.backlog.send_modify(|backlog| backlog.passed += write.data.cost() as u64);
        Ok(())
    }
}

fn parts(data: DiskData) -> Vec<DiskData> {
    match data {
        DiskData::Bytes(bytes) if bytes.len() > PART_BYTES => {
            bytes.chunks(PART_BYTES).map(|part| DiskData::Bytes(part.to_vec())).collect()
        }
        small => vec![small],
    }
}

fn lost<T>(_: mpsc::error::SendError<T>) -> io::Error {
    io::Error::other("connection to the backup lost")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::qmp::tests::Monitor;

    #[tokio::test]
    async fn a_ready_job_proves_nothing_once_its_server_closes() {
        let (qmp, mut monitor) = Monitor::connected().await;
        let mut mirrors = Mirrors {
            backlog: watch::Sender::default(),
            servers: JoinSet::new(),
            closing: CancellationToken::new(),
            copied: CancellationToken::new(),
            _forwarder: AbortOnDropHandle::new(tokio::spawn(async {})),
        };
        mirrors.closing.cancel();
        mirrors.servers.spawn(async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            Err(io::Error::other("too slow"))
        });
        let jobs = r#"[{"device": "rackferry-mirror-0", "ready": true, "status": "ready"}]"#;
        let answer = monitor.answer("query-block-jobs", jobs);
        let (ready, ()) = tokio::join!(mirrors.are_ready(&qmp), answer);
        assert!(matches!(ready, Err(ReplicationError::Io { .. })), "{ready:?}");
    }
}
