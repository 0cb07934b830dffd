//! A primary and its backup, connected over loopback.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rackferry_dedup_index::{DomainId, DomainKey, Holder};
use rackferry_migrator::conn::{self, Framed};
use rackferry_migrator::memory::{GuestMemory, ProcessMemory};
use rackferry_migrator::pace::Pace;
use rackferry_migrator::qemu::ArrivingQemu;
use rackferry_migrator::rack::{Rack, Scope};
use rackferry_migrator::receiver::{Placed, Receiver};
use rackferry_migrator::replication::{
    Backup, Epoch, Outcome, Primary, Replicas, ReplicationError, Settings,
};
use rackferry_migrator::sender::Route;
use rackferry_migrator::sender::pump::Claiming;
use rackferry_migrator::socket::StreamSocket;
use rackferry_migrator_protocol::frame::{Hello, Role};
use rackferry_model::Compress;
use rackferry_text::causes;
use rackferry_tls::Admission;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::qemu::{Contents, Machine, NOBODY, Qemu};

/// Two hosts, each alone in its rack.
pub struct Hosts {
    racks: [Arc<Rack>; 2],
    sessions: AtomicU64,
    pub pace: Arc<Pace>,
    pub settings: Settings,
}

pub struct Standby {
    pub qemu: Qemu,
    stop: oneshot::Sender<()>,
    following: JoinHandle<Backup>,
}

impl Hosts {
    pub fn new() -> Self {
        let rack = |host| Arc::new(Rack::new(host, &DomainKey([7; 32]), 64 << 20, 64 << 20, None));
        let (sessions, pace, settings) = Default::default();
        Self { racks: [1, 2].map(rack), sessions, pace, settings }
    }

    /// Replicates `vm` to a new QEMU.
    pub async fn protect(&self, vm: &Qemu, backup: &Machine) -> Result<(Primary, Standby), String> {
        let ((near, far), rack) = (connection().await, self.racks[0].clone());
        let session = 1 + self.sessions.fetch_add(1, Ordering::Relaxed);
        let standby = Box::pin(self.stand_by(backup, far, session)).await;
        let (claimant, pace) = (Holder { host: 2, session }, self.pace.clone());
        let claiming = Some(Claiming {
            rack: rack.clone(),
            domain: DomainId::SITE,
            scope: Scope::Rack,
            crossing: 1,
            claimant,
        });
        let (compress, similar, lane) = (Compress::Off, None, None);
        let route = Route { rack, pace, claiming, compress, asks: false, similar, lane };
        let socket = StreamSocket { uid: Some(NOBODY), ..StreamSocket::shared(vm.path("mirror")) };
        let (pid, pidfd) = vm.process();
        let primary =
            Primary::start(vm.qmp.clone(), pid, pidfd, &socket, near, route, self.settings);
        Ok((Box::pin(primary).await.map_err(|error| causes(&error))?, standby))
    }

    async fn stand_by(&self, machine: &Machine, framed: Framed, session: u64) -> Standby {
        let qemu = machine.clone().with("-S -incoming defer").start().await;
        let (qmp, socket) = (qemu.qmp.clone(), StreamSocket::shared(qemu.path("incoming")));
        qmp.prepare_target().await.unwrap();
        qmp.incoming(&socket.path).await.unwrap();
        let (log, let_run, is_off, is_paused) = Default::default();
        let vm =
            Arc::new(ArrivingQemu { qmp: qmp.clone(), socket, log, let_run, is_off, is_paused });
        let ((pid, pidfd), rack) = (qemu.process(), self.racks[1].clone());
        let memory =
            Arc::new(GuestMemory::Process(ProcessMemory::open(pid, pidfd, qemu.bytes).unwrap()));
        let placed = Placed { id: rack.store.add_memory(memory.clone()), memory };
        let receiver = Receiver::start(framed, Default::default(), rack, session, Some(placed));
        let disks = Replicas::export(qmp, &qemu.path("nbd")).await.unwrap();
        let mut backup =
            Backup::start(vm, disks, receiver, self.settings.first_copy).await.unwrap();
        let (stop, stopped) = oneshot::channel();
        let following = tokio::spawn(async move {
            if let Err(error) = backup.follow(async { stopped.await.unwrap_or(()) }).await {
                eprintln!("backup {session}: {}", causes(&error));
            }
            backup
        });
        Standby { qemu, stop, following }
    }
}

impl Standby {
    /// Stops reading, and keeps the connection.
    pub async fn freeze(self) -> (Qemu, Backup) {
        drop(self.stop);
        (self.qemu, self.following.await.unwrap())
    }

    pub async fn load(self) -> Result<(Qemu, u64), ReplicationError> {
        let (qemu, backup) = self.freeze().await;
        Ok((qemu, backup.load().await?))
    }
}

/// Takes a checkpoint, and checks that the backup has what the VM had in the pause.
pub async fn checkpoint(primary: &mut Primary, vm: &Qemu, standby: &Standby) -> (Epoch, Contents) {
    let mut contents = Contents::default();
    let epoch = complete(primary.epoch(vm.copy(&mut contents)).await);
    assert_eq!(standby.qemu.differences(&contents).await, (0, 0), "{epoch:?}");
    (epoch, contents)
}

pub fn complete(outcome: Result<Outcome, ReplicationError>) -> Epoch {
    match outcome {
        Ok(Outcome::Checkpoint(epoch)) => epoch,
        other => panic!("no checkpoint: {other:?}"),
    }
}

async fn connection() -> (Framed, Framed) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let far = async {
        let (stream, _, ticket) = Admission::default().accept(&listener).await;
        let (_, _peer, mut framed) = conn::greeting(stream, None, ticket).await.unwrap();
        conn::accept(&mut framed.1, 2).await.unwrap();
        framed
    };
    let hello = Hello { host_id: 1, role: Role::Neighbour };
    let (near, far) = tokio::join!(conn::dial(&addr, "backup", &hello, None), far);
    (near.unwrap(), far)
}
