//! The primary's side: passes the guest's writes on, each with its epoch.

use std::io;

use rackferry_migrator_protocol::frame::{DiskData, DiskWrite, FromSource};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::FIRST_EPOCH;
use super::nbd::Server;
use crate::limits::{KEPT_WRITE_BYTES, WRITE_STALL};
use crate::qmp::Qmp;
use crate::replication::error::{ReplicationError, Result, cannot};
use crate::sender::emit::Order;
use crate::socket::StreamSocket;

/// Of one frame.
const PART_BYTES: usize = 256 << 10;
const MIRROR: &str = "mirror a disk";

/// The writes that the backup keeps in memory.
#[derive(Debug, Default)]
struct Backlog {
    epoch: u64,
    /// Bytes of this epoch.
    open: usize,
    /// Bytes of earlier epochs since the last checkpoint.
    closed: usize,
    /// Since when a pause waits for the writes in flight. They must not wait for its checkpoint,
    /// and share one deadline.
    drains: Option<Instant>,
}

impl Backlog {
    fn has_room(&self) -> bool {
        self.drains.is_some() || self.open + self.closed < KEPT_WRITE_BYTES
    }
}

/// Dropping it makes the mirrors fail, which the guest does not notice.
pub struct Mirrors {
    backlog: watch::Sender<Backlog>,
    servers: JoinSet<io::Result<()>>,
}

impl Mirrors {
    pub async fn start(
        qmp: &Qmp,
        socket: &StreamSocket,
        orders: mpsc::Sender<Order>,
    ) -> Result<Self> {
        qmp.end_mirrors().await?;
        let disks = qmp.writable_disks().await?;
        let sizes = FromSource::Disks(disks.iter().map(|disk| disk.bytes).collect());
        send(&orders, sizes).await.map_err(cannot(MIRROR))?;
        let backlog = watch::Sender::new(Backlog { epoch: FIRST_EPOCH, ..Backlog::default() });
        let mut servers = JoinSet::new();
        for (number, disk) in (0..).zip(&disks) {
            let listener = socket.listen().map_err(cannot(MIRROR))?;
            let (bytes, backlog, orders) = (disk.bytes, backlog.clone(), orders.clone());
            servers.spawn(async move {
                let (stream, _) = listener.accept().await?;
                drop(listener);
                serve(Server::greet(stream, bytes).await?, number, backlog, orders).await
            });
            let started = qmp.mirror(number, disk, &socket.qemu_path).await;
            socket.remove();
            started?;
        }
        Ok(Self { backlog, servers })
    }

    /// Whether all disks are copied. An error if a write may have been missed.
    pub async fn are_ready(&mut self, qmp: &Qmp) -> Result<bool> {
        let ready = qmp.mirrors_ready().await?;
        self.check()?;
        if ready.len() != self.servers.len() {
            return Err(ReplicationError::Changed("disk mirrors"));
        }
        Ok(!ready.contains(&false))
    }

    /// An error if a mirror's connection has ended.
    pub fn check(&mut self) -> Result<()> {
        let Some(ended) = self.servers.try_join_next() else { return Ok(()) };
        ended.map_err(cannot(MIRROR))?.map_err(cannot(MIRROR))?;
        Err(ReplicationError::Changed("disk mirrors"))
    }

    /// The VM is about to be paused.
    pub fn drain(&self) {
        self.backlog.send_modify(|backlog| backlog.drains = Some(Instant::now()));
    }

    /// The VM is paused at the end of this epoch.
    pub fn cut(&self, epoch: u64) {
        self.backlog.send_modify(|it| {
            *it = Backlog { epoch: epoch + 1, open: 0, closed: it.closed + it.open, drains: None };
        });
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

async fn serve(
    mut server: Server,
    disk: u16,
    backlog: watch::Sender<Backlog>,
    orders: mpsc::Sender<Order>,
) -> io::Result<()> {
    let mut room = backlog.subscribe();
    while let Some((offset, data)) = server.next().await? {
        let deadline = room.borrow().drains.unwrap_or_else(Instant::now) + WRITE_STALL;
        let pass_on = async {
            let epoch = room.wait_for(Backlog::has_room).await.map_err(io::Error::other)?.epoch;
            for (offset, data) in (offset..).step_by(PART_BYTES).zip(parts(data)) {
                if epoch > FIRST_EPOCH {
                    backlog.send_modify(|backlog| backlog.open += data.cost());
                }
                send(&orders, FromSource::DiskWrite(DiskWrite { epoch, disk, offset, data }))
                    .await?;
            }
            io::Result::Ok(())
        };
        let too_slow = |_| io::Error::other("the backup does not keep up with the writes");
        timeout_at(deadline, pass_on).await.map_err(too_slow)??;
        server.confirm().await?;
    }
    Ok(())
}

fn parts(data: DiskData) -> Vec<DiskData> {
    match data {
        DiskData::Bytes(bytes) if bytes.len() > PART_BYTES => {
            bytes.chunks(PART_BYTES).map(|part| DiskData::Bytes(part.to_vec())).collect()
        }
        small => vec![small],
    }
}

async fn send(orders: &mpsc::Sender<Order>, frame: FromSource) -> io::Result<()> {
    let sent = orders.send(Order::Frame(frame)).await;
    sent.map_err(|_| io::Error::other("connection to the backup lost"))
}
